"""Messages have the old task protocol, in which the task's name and id are in the body, as in Superdesk."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt


class OldProtocol(Tour):
    has_full_headers = False
    # Only the body has the ETA, so a slot and ``inspect scheduled`` each decode a reminder. Stock Celery does so once.
    create_order = str


app = Celery("shop", config_source={**SETTINGS, "task_protocol": 1})
adopt(app)
tour = OldProtocol(app)
