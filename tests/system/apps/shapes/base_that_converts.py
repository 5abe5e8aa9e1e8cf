"""The base class replaces the customer's id with an object, and moves no argument, as in pretix."""

from types import SimpleNamespace

from celery import Celery, Task

from tests.system.apps.tour import SETTINGS, Tour, adopt


class CustomerTask(Task):
    def __call__(self, *args, **kwargs):
        if "customer" in kwargs:
            kwargs["customer"] = SimpleNamespace(id=kwargs["customer"])
        else:
            args = [SimpleNamespace(id=args[0]), *args[1:]]
        return super().__call__(*args, **kwargs)


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Tour(app, base=CustomerTask)
