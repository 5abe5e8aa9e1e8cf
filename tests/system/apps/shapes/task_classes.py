"""Each task is a class, which is bound to ``current_app``. So the ``app`` of each task is a proxy."""

from celery import Celery, Task, current_app

from tests.system.apps.tour import SETTINGS, Tour, adopt


class TaskClasses(Tour):
    def define_task(self, function, **options):
        def run_for_customer(task, customer, order):
            return function(customer, order)

        def run(task, order):
            return function(order)

        method = run_for_customer if function.__code__.co_argcount == 2 else run
        task_class = type(options["name"], (Task,), {"run": method, **vars(function), **options})
        task_class.bind(current_app)
        self.app.tasks.register(task_class)
        return task_class


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = TaskClasses(app)
