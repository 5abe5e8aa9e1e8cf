"""The app's serializer takes over JSON's content type, and so decodes remote control too, as in Galaxy."""

import json

from celery import Celery
from kombu.serialization import register

from tests.system.apps.tour import SETTINGS, Order, Tour, adopt


def encode(body):
    """Write each order as an object with one field."""
    return json.dumps(body, default=lambda order: {"$order": order.encode()})


def decode(text):
    """Restore the orders."""
    return json.loads(
        text,
        object_hook=lambda found: Order.decode(found["$order"]) if "$order" in found else found,
    )


register("shop", encode, decode, "application/json")
app = Celery("shop", config_source={**SETTINGS, "task_serializer": "shop"})
adopt(app)
tour = Tour(app)
