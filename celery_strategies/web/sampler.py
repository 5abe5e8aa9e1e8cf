"""Look at Redis again and again, once for all browsers, and remember what matters."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator, Mapping
from threading import Condition, Event, Thread
from typing import Any

from celery_strategies.admin.connect import PATIENCE, reach
from celery_strategies.admin.dead import decode, sent_at
from celery_strategies.admin.system import PRIORITIES, Queue, System, ask, look
from celery_strategies.broker.keys import Queue as Lists
from celery_strategies.broker.keys import lists_of
from celery_strategies.broker.store import Store
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.web.history import ALL, Figures, History

#: Of so many seconds, a look may cost this process one. It costs Redis less than a tenth of that.
SHARE = 5
#: Tenants of all queues whose figures are remembered: those with most jobs.
REMEMBERED = 50


class Sampler:
    """A thread that looks, and what it saw last. It starts when somebody asks, also in a child process."""

    def __init__(self, app: Any, history: History) -> None:
        self.app, self.history = app, history
        #: Seconds between two looks.
        self.interval = 1.0
        #: What is wrong with Redis now.
        self.problem = ""
        #: How many jobs each tenant would run by its weight, for each queue.
        self.shares: Mapping[str, Mapping[str, float]] = {}
        self._system: System | None = None
        self._changed = Condition()
        self._hurry = Event()
        self._thread: Thread | None = None

    def start(self) -> None:
        """Begin to look, if this process does not yet."""
        with self._changed:
            if self._thread is None or not self._thread.is_alive():
                self._thread = Thread(target=self._run, name="strategies-web", daemon=True)
                self._thread.start()

    def latest(self) -> System:
        """Return what was seen last. Raises StrategiesError if Redis has never answered."""
        self.start()
        with self._changed:
            self._changed.wait_for(lambda: self._system or self.problem, 2 * PATIENCE)
            if self._system is None:
                raise StrategiesError(self.problem or "Redis has not answered yet")
            return self._system

    def hurry(self) -> None:
        """Look now: somebody has changed something."""
        self._hurry.set()

    def _run(self) -> None:
        while True:
            try:
                with reach(self.app) as store:
                    while True:
                        self._look(store)
                        self._hurry.wait(self.interval)
                        self._hurry.clear()
            except (StrategiesError, ImproperlyConfigured) as error:
                with self._changed:
                    self.problem = str(error)
                    self._changed.notify_all()
            time.sleep(1)

    def _look(self, store: Store) -> None:
        begin = time.thread_time()
        system = look(self.app, store)
        shares = {one.name: due(one) for one in system.queues.values() if one.has_tenants}
        figures = list(_figures(store, system, shares))
        self.interval = max(1.0, SHARE * (time.thread_time() - begin))
        with self._changed:
            self._system, self.shares, self.problem = system, shares, ""
            self._changed.notify_all()
        try:
            self.history.add(system.now // 1000, figures)
        except sqlite3.Error as error:
            self.problem = f"The history cannot be written: {error}."


def due(queue: Queue) -> dict[str, float]:
    """Return how many of a queue's running jobs each tenant would have by its weight.

    Nobody is due more than it has, or may run: what one leaves is for the others.
    """
    wants = {}
    for tenant in queue.tenants.values():
        ready = 0 if tenant.limit.paused_until else tenant.waiting - tenant.over_limit
        most = tenant.limit.most
        want = tenant.running + ready if most is None else min(tenant.running + ready, most)
        if want:
            wants[tenant.name] = (want, tenant.weight)
    left, weights, shares = float(queue.running), sum(weight for _, weight in wants.values()), {}
    for name, (want, weight) in sorted(wants.items(), key=lambda one: one[1][0] / one[1][1]):
        shares[name] = min(want, left * weight / max(weight, weights))
        left -= shares[name]
        weights -= weight
    return shares


def _figures(
    store: Store, system: System, shares: Mapping[str, Mapping[str, float]]
) -> Iterator[Figures]:
    """Yield what is worth remembering: each queue, and the tenants with most jobs."""
    queues = system.queues.values()
    rows = [
        Figures(one.name, ALL, one.waiting + one.over_limit, one.running, one.running)
        for one in queues
    ]
    tenants = [
        (one, tenant) for one in queues if one.has_tenants for tenant in one.tenants.values()
    ]
    tenants.sort(key=lambda pair: -pair[1].waiting - pair[1].running)
    for queue, tenant in tenants[:REMEMBERED]:
        if tenant.waiting + tenant.running:
            share = shares[queue.name].get(tenant.name, 0)
            rows.append(Figures(queue.name, tenant.name, tenant.waiting, tenant.running, share))
    fronts = {queue.name: fronts_of(store, queue) for queue in queues}
    lists = [fronts[row.queue].get(row.tenant, "") for row in rows]
    messages = ask(store, [("LINDEX", name, -1) for name in lists])
    for row, raw in zip(rows, messages, strict=True):
        sent = sent_at(decode(raw)) if raw else None
        yield row._replace(wait=None if sent is None else max(0, system.now / 1000 - sent))


def fronts_of(store: Store, queue: Queue) -> dict[str, str]:
    """Return for each tenant, and for ALL, the list whose last message is next."""
    lists = lists_of(store.keys.prefix, (Lists(queue.name, PRIORITIES),))
    new = [(priority, 0.0, key, "") for priority, key in enumerate(lists) if queue.new[priority]]
    places = [(one.priority, one.tag, one.key, one.tenant) for one in queue.places if one.waiting]
    fronts: dict[str, str] = {}
    for _, _, key, tenant in sorted(places + new):
        fronts.setdefault(tenant, key)
        fronts.setdefault(ALL, key)
    return fronts
