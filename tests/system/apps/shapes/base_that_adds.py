"""The base class passes a request before the caller's arguments, as in PyPI's Warehouse."""

from celery import Celery, Task

from tests.system.apps.tour import SETTINGS, Tour, adopt


class RequestTask(Task):
    def __call__(self, *args, **kwargs):
        return self.run("request", *args, **kwargs)


class WithRequest(Tour):
    finds_positions_in = ()

    def decorate(self, function):
        def run(request, customer, order):
            return function(customer, order)

        vars(run).update(vars(function))
        return run


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = WithRequest(app, base=RequestTask, typing=False)
