"""A Flask factory creates the app, and the tasks are shared ones that exist before it."""

from celery import Celery, Task, current_app, shared_task
from flask import Flask

from tests.system.apps.tour import SETTINGS, Tour, adopt


class SharedTasks(Tour):
    def define_task(self, function, **options):
        return shared_task(function, **options)


def create_app():
    flask_app = Flask("shop")

    class ContextTask(Task):
        def __call__(self, *args, **kwargs):
            with flask_app.app_context():
                return self.run(*args, **kwargs)

    celery = Celery("shop", task_cls=ContextTask, config_source=SETTINGS)
    celery.set_default()
    adopt(celery)
    return celery


tour = SharedTasks(current_app)
app = create_app()
