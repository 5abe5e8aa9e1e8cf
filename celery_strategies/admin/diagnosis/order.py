"""Tell an app with several queues that its jobs run in another order than on stock Celery, and how to keep that.

A stock worker takes the most urgent job of all its queues. Among equals, it follows Kombu's ``queue_order_strategy``.
"""

from __future__ import annotations

from collections.abc import Iterator

from celery import Celery

from celery_strategies import features
from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.broker.models import is_broadcast_queue
from celery_strategies.broker.queues import is_broadcast
from celery_strategies.checks.registry import Finding, register
from celery_strategies.checks.setup import get_named_queues
from celery_strategies.settings import Settings
from celery_strategies.settings.loader import find_configured


@register("fleet")
def check_order(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report each difference in the order that the app has not chosen by a setting, with the stock order's setting."""
    queues = _find_competing_queues(app, snapshot)
    if len(queues) < 2:
        return
    configured = find_configured(app.conf)
    stock_order = (app.conf.broker_transport_options or {}).get("queue_order_strategy")
    has_chosen = (
        configured & {"strategy", "ranks"}
        or features.get_queue_ranks(app)
        or any(worker.strategy != settings.strategy for worker in snapshot.workers)
    )
    if not has_chosen and stock_order != "priority":
        if stock_order == "sorted":
            ranks = {name: rank for rank, name in enumerate(sorted(queues), 1)}
            way = "by name"
            setting = f"strategies_ranks = {ranks}"
        else:
            way = "in turn"
            setting = 'strategies_strategy = "round_robin"'
        yield Finding.warning(
            "order",
            f"a worker with several queues empties the first before the next, where a stock worker takes them {way}",
            f'for the stock order, set {setting}. To keep this one, set strategies_strategy = "priority". '
            'With "least_busy", the queues share the slots and none starves',
        )
    if "priority_across_queues" not in configured and _uses_priorities(app, snapshot):
        yield Finding.warning(
            "order",
            "a job's priority counts only within its queue, where a stock worker takes the most urgent job of any",
            "for the stock order, set strategies_priority_across_queues = True. To keep this one, set it to False",
        )


def _find_competing_queues(app: Celery, snapshot: Snapshot) -> set[str]:
    """Return the queues that share a worker. Before any worker has started, return all that the app names."""
    if snapshot.workers:
        lists = [
            [name for name in worker.queues if not is_broadcast_queue(name)]
            for worker in snapshot.workers
        ]
        return {name for names in lists if len(names) > 1 for name in names}
    declared = app.amqp.queues
    names = get_named_queues(app)
    return {name for name in names if name not in declared or not is_broadcast(declared[name])}


def _uses_priorities(app: Celery, snapshot: Snapshot) -> bool:
    """Return whether Celery's settings, a task or a waiting job has a priority."""
    return bool(
        app.conf.task_default_priority
        or app.conf.task_queue_max_priority
        or "priority_steps" in (app.conf.broker_transport_options or {})
        or any(getattr(task, "priority", None) for task in app.tasks.values())
        or any(
            job_list.priority for queue in snapshot.queues.values() for job_list in queue.job_lists
        )
    )
