"""The process has a second app, which is the current one. It has another broker, and does not use the package."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt

app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = Tour(app)
other = Celery("billing", broker="memory://")
other.set_default()
