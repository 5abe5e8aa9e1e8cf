"""Celery settings of the example project. Lowercase names, such as ``imports`` and ``strategies_ranks``, work too."""

import os

# Celery reads CELERY_IMPORTS only in workers. With this line, producers also add tenants and priorities to their jobs.
import celery_strategies  # noqa: F401
from proj.tenants import get_tenant

BROKER_URL = os.environ.get("REDIS_URL", "redis://localhost:6379/0")
CELERY_IMPORTS = ["celery_strategies", "proj.tasks"]

CELERY_ROUTES = {
    "proj.tasks.send_alert": "alerts",
    "proj.tasks.build_report": "reports",
    "proj.tasks.send_email": "emails",
    "proj.tasks.export_data": "exports",
    "proj.tasks.export_pages": "exports",
    "proj.tasks.post_entry": "ledger",
}

# How a worker picks the next queue: priority, round_robin, max_len, min_len or least_busy. `--strategy` overrides it.
CELERY_STRATEGIES_STRATEGY = "priority"

# The lowest rank goes first. Queues without a rank go last. In your app, rank only queues that can't flood.
CELERY_STRATEGIES_RANKS = {"alerts": 1, "reports": 2}

# Reports have the priorities 0 (most urgent), 1 (the default) and 2.
CELERY_STRATEGIES_PRIORITY_LEVELS = {"reports": 3}

# Customers take turns, by their weights. The function finds the customer of a job.
CELERY_STRATEGIES_FAIR_SHARE = get_tenant

# One worker at a time consumes the ledger, in order. The others stand by.
CELERY_STRATEGIES_SINGLE_ACTIVE_CONSUMER = ["ledger"]

# The ledger has one order for all customers. With fair share, each customer would have an order of its own.
CELERY_STRATEGIES_FAIR_SHARE_EXCLUDE = ["ledger"]

# On a Redis Cluster, the exports are spread over three partitions. The other queues stay in the default partition.
if "CLUSTER_URL" in os.environ:
    BROKER_URL = os.environ["CLUSTER_URL"]
    BROKER_TRANSPORT_OPTIONS = {"partitions": {"exports": ["a", "b", "c"]}}
