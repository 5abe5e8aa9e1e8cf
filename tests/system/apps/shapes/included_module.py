"""The README's app, with tasks that a spawned child can find: they are shared, and the app includes their module."""

from celery import Celery, current_app

from tests.system.apps.tour import SETTINGS, Tour, adopt


class SharedTasks(Tour):
    def define_task(self, function, **options):
        return app.task(function, **options)


app = Celery("shop", config_source=SETTINGS, include=[__name__])
adopt(app, lambda job: job.argument("customer"))
tour = SharedTasks(current_app)  # A spawned child runs its jobs in a copy of the app.
