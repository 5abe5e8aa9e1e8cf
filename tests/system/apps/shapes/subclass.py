"""A subclass of ``Celery`` has its own constructor, and edits the headers of each job, as in GOV.UK Notify."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt, count_call


class Shop(Celery):
    def __init__(self, settings):
        super().__init__("shop")
        self.conf.update(settings)

    def send_task(self, name, args=None, kwargs=None, **options):
        count_call(f"send_task for {name}")
        options["headers"] = options.get("headers") or {}
        options["headers"]["request_id"] = "1234"
        return super().send_task(name, args, kwargs, **options)


app = Shop(SETTINGS)
adopt(app)
tour = Tour(app)
