"""The web tier has an app of its own, which knows no task and so publishes with ``send_task``."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt


class WebTier(Tour):
    finds_positions_in = ("worker",)

    def sign(self, task, *args, **kwargs):
        return web.signature(task, args, kwargs, immutable=True)


web = Celery("web", config_source=SETTINGS)
adopt(web)
app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = WebTier(app)
