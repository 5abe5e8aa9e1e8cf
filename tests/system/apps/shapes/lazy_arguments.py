"""The decoder returns objects that read the database when anything looks at them, as in Nautobot.

The app also has a private task, so workers search the arguments of jobs for its signatures.
"""

from functools import partial

from celery import Celery
from django.utils.functional import SimpleLazyObject
from kombu.utils.json import register_type

from tests.system.apps.tour import SETTINGS, Order, Tour, adopt


def decode_lazily(name):
    """Return a proxy for an order."""
    return SimpleLazyObject(partial(Order.decode, name))


register_type(Order, "order", lambda order: order.encode(), decode_lazily)
app = Celery("shop", config_source={**SETTINGS, "result_extended": True})
adopt(app)
tour = Tour(app)


@app.task(keep_failed=False)
def log_in(password):
    """Keep the password out of the failed jobs."""
