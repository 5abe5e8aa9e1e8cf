"""Bring the pauses that apply in all queues to a partition that was added after they began."""

from __future__ import annotations

import logging
from contextlib import closing

from kombu import Connection

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import LimitId
from celery_strategies.broker.operations.limits import get_overrides
from celery_strategies.broker.operations.queries import get_time
from celery_strategies.cluster.partitions import DEFAULT_PARTITION, get_partition
from celery_strategies.cluster.stores import PartitionStore, open_partitions

logger = logging.getLogger(__name__)


def copy_pauses(connection: Connection) -> None:
    """Copy the pauses of tenants and tasks from the default partition to that of a worker, before it fetches.

    An error of Redis is only logged. ``doctor`` then reports the pauses that are missing.
    """
    partition = get_partition(connection)
    if partition == DEFAULT_PARTITION:  # Also on a single server.
        return
    try:
        with closing(open_partitions(connection)) as partitions:
            _copy(partitions.default, partitions.own)
    except REDIS_ERRORS as error:
        logger.warning(
            "Cannot copy the pauses of tenants and tasks to partition %s: %s", partition, error
        )


def _copy(source: PartitionStore, target: PartitionStore) -> None:
    """Add the pauses that *target* lacks."""
    pauses = _read(source)
    missing = pauses.keys() - _read(target).keys()
    for limit in missing:
        target.pause(limit, round(1000 * pauses[limit]))
    # A resume goes from the default partition to the others. It may have passed the target just before the copy.
    for limit in missing - _read(source).keys():
        target.resume(limit)


def _read(store: PartitionStore) -> dict[LimitId, float]:
    """Return the end of each pause that applies in all queues, as a Unix time."""
    return {
        limit: record.paused_until
        for limit, record in get_overrides(store, get_time(store)).items()
        if record.paused_until and (limit.paused_task or limit.scope == "overall")
    }
