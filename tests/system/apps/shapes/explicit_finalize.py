"""The app is not the current one, and refuses to be used before it is finalized, as in PyPI's Warehouse."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt

app = Celery("shop", autofinalize=False, set_as_current=False)
adopt(app)
app.conf.update(SETTINGS)
tour = Tour(app)
app.finalize()
