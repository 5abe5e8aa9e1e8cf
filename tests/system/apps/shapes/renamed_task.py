"""A task was renamed, and the registry has it under both names, as in Read the Docs. The web tier uses the old one."""

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt


class OldName(Tour):
    def sign(self, task, *args, **kwargs):
        return super().sign("proj.follow" if task == "follow" else task, *args, **kwargs)


app = Celery("shop", config_source=SETTINGS)
adopt(app)
tour = OldName(app)
app.tasks["proj.follow"] = app.tasks["follow"]
