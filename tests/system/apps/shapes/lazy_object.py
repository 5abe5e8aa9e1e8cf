"""The app is another library's proxy, and is created on first use."""

from celery import Celery
from django.utils.functional import SimpleLazyObject

from tests.system.apps.tour import SETTINGS, Tour, adopt

app = SimpleLazyObject(lambda: Celery("shop", config_source=SETTINGS))
adopt(app)
tour = Tour(app)
