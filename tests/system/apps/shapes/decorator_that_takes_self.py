"""The task is bound, but a decorator keeps ``self`` from the function, as in CommCare HQ."""

from functools import wraps

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt


class Serial(Tour):
    finds_positions_in = ()

    def decorate(self, function):
        @wraps(function)
        def run_with_lock(task, *args, **kwargs):
            return function(*args, **kwargs)

        return run_with_lock


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Serial(app, bind=True, typing=False)
