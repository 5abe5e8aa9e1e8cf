"""What browsers get of a look: as much as fits on a screen, however many tenants there are."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from celery_strategies.admin import words
from celery_strategies.admin.dead import decode, task_id, task_name
from celery_strategies.admin.explain import DECISIONS, Reason
from celery_strategies.admin.find import Found
from celery_strategies.admin.system import STATES, Limit, Queue, System, Worker, ask
from celery_strategies.broker.store import Store
from celery_strategies.web.history import ALL
from celery_strategies.web.sampler import fronts_of

#: Rows of a table.
ROWS = 50
#: Jobs that are named as examples.
FEW = 5


def now(system: System) -> dict[str, Any]:
    """Return the slots, the queues, and the limits in force."""
    return {
        "time": system.now,
        "workers": [_worker(one) for one in system.workers],
        "queues": [_queue(one) for one in system.queues.values()],
        "limits": sorted(_limits(system), key=lambda one: -one["waiting"])[:ROWS],
    }


def _worker(worker: Worker) -> dict[str, Any]:
    """Return a worker, and whose jobs it runs: how many, and since when the oldest."""
    names = ("name", "is_alive", "pool", "strategy", "slots", "queues", "last_beat")
    since: dict[tuple[str, str], int] = {}
    for job in worker.jobs:
        key = (job.queue, job.tenant)
        since[key] = min(job.since, since.get(key, job.since))
    counts = Counter((job.queue, job.tenant) for job in worker.jobs)
    jobs = [
        {"queue": queue, "tenant": tenant, "count": count, "since": since[queue, tenant]}
        for (queue, tenant), count in counts.most_common()
    ]
    return {**{name: getattr(worker, name) for name in names}, "jobs": jobs}


def _queue(queue: Queue) -> dict[str, Any]:
    priorities = Counter(dict(enumerate(queue.new)))
    for place in queue.places:
        priorities[place.priority] += place.waiting
    return {
        "name": queue.name,
        **{state: getattr(queue, state) for state in STATES},
        "priorities": {priority: count for priority, count in priorities.items() if count},
        "has_tenants": queue.has_tenants,
        "readers": len(queue.readers),
        "standing_by": [worker.name for worker in queue.standing_by],
        "locked_by": queue.locked_by,
        "limit": _rule(queue.limit),
    }


def _rule(limit: Limit) -> dict[str, Any]:
    return {
        "to": limit.most,
        "rate": words.rate(limit.every),
        "paused_until": limit.paused_until,
        "running": len(limit.jobs),
        "waiting": limit.waiting,
    }


def _limits(system: System) -> Iterator[dict[str, Any]]:
    """Yield the limits and pauses that are in force, with what they belong to."""
    for limit in system.limits.values():
        yield {"task": limit.name, "queue": "", "tenant": "", **_rule(limit)}
    for queue in system.queues.values():
        own = (("", queue.limit), *((one.name, one.limit) for one in queue.tenants.values()))
        for tenant, limit in own:
            if limit.most or limit.every or limit.paused_until:
                yield {"task": "", "queue": queue.name, "tenant": tenant, **_rule(limit)}


def tenants(
    system: System, shares: Mapping[str, Mapping[str, float]], queue: str, search: str
) -> dict[str, Any]:
    """Return the tenants with most jobs, of one queue or of all, whose names contain *search*."""
    queues = [system.queue(queue)] if queue else system.queues.values()
    found = [
        (one, tenant)
        for one in queues
        if one.has_tenants
        for tenant in one.tenants.values()
        if search.lower() in tenant.name.lower()
    ]
    found.sort(key=lambda pair: (pair[1].name != search, -pair[1].waiting - pair[1].running))
    rows = [
        {
            "queue": one.name,
            **{name: getattr(tenant, name) for name in ("name", "waiting", "over_limit")},
            **{name: getattr(tenant, name) for name in ("running", "weight")},
            "due": shares.get(one.name, {}).get(tenant.name, 0),
            "limit": _rule(tenant.limit),
        }
        for one, tenant in found[:ROWS]
    ]
    return {"rows": rows, "count": len(found)}


def jobs(store: Store, system: System, queue: Queue, tenant: str) -> list[dict[str, Any]]:
    """Return some jobs of a tenant, or of a whole queue: those that run, and those that are next."""
    running = [one for one in queue.jobs if tenant in (one.tenant, ALL)][:FEW]
    records = ask(store, [("HGET", store.keys.unacked, one.tag) for one in running])
    found: list[tuple[dict[str, Any], int | None]] = [
        (json.loads(record)[0], system.now - one.since)
        for one, record in zip(running, records, strict=True)
        if record  # It has not ended meanwhile.
    ]
    front = fronts_of(store, queue).get(tenant)
    if front:
        waiting = store.link.call("LRANGE", front, -FEW, -1)
        found += [(decode(raw), None) for raw in reversed(waiting)]
    return [
        {"id": task_id(message), "task": task_name(message), "runs_for": runs_for}
        for message, runs_for in found
    ]


def job(found: Found, reasons: list[Reason], with_arguments: bool) -> dict[str, Any]:
    """Return where a job is, and each decision with what it says against running the job now."""
    names = ("task", "queue", "where", "text", *(("arguments",) if with_arguments else ()))
    texts = {reason.decision: reason.text for reason in reasons}
    gates = [{"name": name, "text": texts.get(name, "")} for name in DECISIONS]
    return {
        **{name: getattr(found, name) for name in names},
        "tenant": found.place.tenant if found.place else "",
        "gates": gates if found.where == "waiting" else [],
    }
