"""The README's app."""

from celery import Celery

from tests.apps.tour import SETTINGS, Tour, adopt

app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Tour(app)
