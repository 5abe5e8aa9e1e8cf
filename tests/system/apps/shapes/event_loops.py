"""Jobs run asynchronous code, which publishes through ``sync_to_async``."""

import asyncio

from asgiref.sync import sync_to_async
from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt


class InEventLoops(Tour):
    def call_from_job(self, function):
        asyncio.run(sync_to_async(function)())


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = InEventLoops(app)
