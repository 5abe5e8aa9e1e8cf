"""A decorator replaces the methods of each task on the instance, as in Sentry's own server."""

from functools import wraps

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt, count_call


def measure(task, name):
    """Count the calls of one method."""
    method = getattr(task, name)

    @wraps(method)
    def measured(*args, **kwargs):
        count_call(f"{name} for {task.name}")
        return method(*args, **kwargs)

    setattr(task, name, measured)


class Measured(Tour):
    def define_task(self, function, **options):
        task = super().define_task(function, **options)
        for name in ("apply_async", "apply", "retry", "run"):
            measure(task, name)
        return task


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Measured(app)
