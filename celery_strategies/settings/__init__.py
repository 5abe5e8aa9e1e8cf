"""The ``strategies_*`` settings: their definitions, validation and loading.

Start with ``Settings`` in ``models.py``. This package does not connect to Redis, so it can check a configuration before
a deployment.
"""

from celery_strategies.settings.loader import (
    load_settings,
    read_settings,
    read_settings_ignoring_conflicts,
)
from celery_strategies.settings.models import (
    ALL_TENANTS,
    CLUSTER_SCHEMES,
    CONSUMER_ATTRIBUTES,
    DEFAULT_PRIORITY_STEPS,
    MIN_HEARTBEAT_INTERVAL,
    POOLS,
    CheckName,
    LimitRule,
    LimitSettings,
    Settings,
    WorkerPlacement,
)
from celery_strategies.settings.validators import (
    get_period_ms,
    parse_concurrency,
    parse_limit_parts,
    parse_limit_rule,
    validate_name,
    validate_partition_name,
    validate_time_slice,
)
