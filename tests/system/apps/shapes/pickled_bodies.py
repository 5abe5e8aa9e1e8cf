"""Jobs and results are pickled."""

import os

from celery import Celery

from tests.system.apps.tour import SETTINGS, Tour, adopt

# Celery otherwise refuses pickle for root, as which tests may run.
os.environ["C_FORCE_ROOT"] = "1"
app = Celery("shop", config_source=SETTINGS)
app.conf.update(task_serializer="pickle", result_serializer="pickle")
app.conf.accept_content = ["pickle", "json"]
adopt(app)
tour = Tour(app)
