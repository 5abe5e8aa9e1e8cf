"""The README's app."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt

app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Tour(app)
