"""Celery settings of the example project."""

import os

broker_url = os.environ.get("REDIS_URL", "redis://localhost:6379/0")

# CELERY_IMPORTS in Django and in old-style settings.
imports = ["celery_strategies", "proj.tasks"]

task_routes = {
    "proj.tasks.send_alert": "alerts",
    "proj.tasks.build_report": "reports",
    "proj.tasks.send_email": "emails",
    "proj.tasks.export_data": "exports",
    "proj.tasks.export_pages": "exports",
    "proj.tasks.post_entry": "ledger",
}

# How a worker picks the next queue: priority, round_robin, max_len, min_len, or least_busy, which setup() would
# choose. `--strategy` overrides it.
strategies_strategy = "priority"

# The lowest rank goes first. Queues without a rank go last.
strategies_ranks = {"alerts": 1, "reports": 2}

# Reports have the priorities 0 (most urgent), 1 (the default) and 2.
strategies_priority_levels = {"reports": 3}

# Customers take turns by jobs, so that the order is the same in every run. setup() would choose "time".
strategies_fair_share_by = "jobs"

# One worker at a time consumes the ledger, in order. The others stand by.
strategies_single_active_consumer = ["ledger"]

# On a Redis Cluster, the exports are spread over three partitions. The other queues stay in the default partition.
if "CLUSTER_URL" in os.environ:
    broker_url = os.environ["CLUSTER_URL"]
    broker_transport_options = {"partitions": {"exports": ["a", "b", "c"]}}
