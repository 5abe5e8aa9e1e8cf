"""Callers pass a database schema first, which the base class takes away."""

from celery import Celery, Task

from tests.system.apps.tour import SETTINGS, Tour, adopt


class SchemaTask(Task):
    def __call__(self, *args, **kwargs):
        self.schema, args = args[0], args[1:]
        return self.run(*args, **kwargs)


class InSchema(Tour):
    finds_positions_in = ()
    leading_arguments = ("eu",)


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = InSchema(app, base=SchemaTask, typing=False)
