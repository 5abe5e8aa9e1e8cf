"""Tell an app that its jobs run in another order than on stock Celery, and how to keep that.

A stock worker takes the most urgent job of all its queues. Among equals, it follows Kombu's ``queue_order_strategy``.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import filterfalse, islice

from celery import Celery
from kombu import Queue

from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.broker.models import WorkerInfo, is_broadcast_queue
from celery_strategies.broker.queues import is_broadcast
from celery_strategies.consumer import features
from celery_strategies.settings import Settings
from celery_strategies.settings.loader import find_configured
from celery_strategies.strategies import get_strategy_name
from celery_strategies.worker.checks.order import check_queue_order, check_tenant_order
from celery_strategies.worker.checks.registry import Finding, register
from celery_strategies.worker.checks.setup import get_named_queues


@register("fleet")
def check_order(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report each difference in the order that the app has not chosen by a setting, with its cure."""
    workers = _list_workers(app, settings, snapshot)
    findings = (
        finding
        for worker in workers
        if worker.strategy == "priority" and not worker.has_own_strategy
        for finding in check_queue_order(app, worker.queues, worker.ranks)
    )
    yield from islice(findings, 1)  # They all have the same cure.
    names = dict.fromkeys(name for worker in workers for name in worker.queues)
    names |= dict.fromkeys(settings.single_active_consumer)
    queues = (app.amqp.queues.get(name) or Queue(name) for name in names)
    yield from check_tenant_order(app, settings, queues)
    if (
        any(len(worker.queues) > 1 for worker in workers)
        and "priority_across_queues" not in find_configured(app.conf)
        and _uses_priorities(app, snapshot)
    ):
        yield Finding.warning(
            "order",
            "a job's priority counts only within its queue, where a stock worker takes the most urgent job of any",
            "for the stock order, set strategies_priority_across_queues = True. To keep this one, set it to False",
        )


def _list_workers(app: Celery, settings: Settings, snapshot: Snapshot) -> list[WorkerInfo]:
    """Return the workers without their broadcast queues. Before any has started, assume one for all of the app's."""
    if snapshot.workers:
        return [
            replace(worker, queues=tuple(filterfalse(is_broadcast_queue, worker.queues)))
            for worker in snapshot.workers
        ]
    declared = app.amqp.queues
    names = [
        name
        for name in dict.fromkeys([*declared, *sorted(get_named_queues(app))])
        if name not in declared or not is_broadcast(declared[name])
    ]
    ranked = replace(settings, ranks={**features.get_queue_ranks(app), **settings.ranks})
    return [
        WorkerInfo(
            "assumed",
            strategy=get_strategy_name(settings.strategy),
            queues=tuple(ranked.sort_by_rank(names)),
            ranks=ranked.ranks,
        )
    ]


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
