"""The dashboard's routes. Names are URL parameters and not path segments, because they may contain any character.

Start with ``status.py``, which has the overview.
"""

from celery_strategies.admin.web.views import control, job_actions, jobs, simulator, status, tenants

BLUEPRINTS = tuple(
    module.blueprint for module in (status, tenants, jobs, job_actions, control, simulator)
)
