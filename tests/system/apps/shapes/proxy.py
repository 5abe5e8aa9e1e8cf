"""The app is Celery's ``current_app``, as in Invenio."""

from celery import current_app as app

from tests.system.apps.tour import SETTINGS, Tour, adopt

app.config_from_object(SETTINGS)
adopt(app)
tour = Tour(app)
