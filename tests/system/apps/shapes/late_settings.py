"""The settings arrive after the tasks, and after something has read the defaults."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt

app = Celery("shop")
adopt(app)
tour = Tour(app)
app.finalize()
app.config_from_object(SETTINGS, force=True)
