"""Jobs publish from a pool of threads, to which they pass their context."""

from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt

executor = ThreadPoolExecutor(1)


class InThreads(Tour):
    def call_from_job(self, function):
        executor.submit(copy_context().run, function).result()


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = InThreads(app)
