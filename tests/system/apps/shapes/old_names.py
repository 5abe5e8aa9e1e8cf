"""The settings have their old names, and no namespace, as in Open edX."""

from celery import Celery

from tests.system.apps.tour import URL, Tour, adopt, route


class Settings:
    BROKER_URL = CELERY_RESULT_BACKEND = URL
    CELERY_ROUTES = (route,)


app = Celery("shop")
app.config_from_object(Settings)
adopt(app)
tour = Tour(app)
