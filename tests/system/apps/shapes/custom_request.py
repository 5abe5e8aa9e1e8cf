"""A custom request shows the task all headers of its message, which a retry then copies, as in Sentry's own server."""

from celery import Celery
from celery.worker.request import Request

from tests.system.apps.tour import SETTINGS, Tour, adopt


class RequestWithHeaders(Request):
    def __init__(self, message, **options):
        super().__init__(message, **options)
        self.request_dict["headers"] = {
            name: value for name, value in message.headers.items() if name != "retries"
        }


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Tour(app, Request=f"{__name__}:RequestWithHeaders")
