"""Store the changes of remote control in all partitions, some of which may have no worker to do it."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from celery import Celery
from celery.utils.log import get_logger
from celery.worker import state
from celery.worker.control import nok, ok

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import REDIS_ERRORS, ConnectFailed, ResponseError
from celery_strategies.broker.models.ids import Target
from celery_strategies.broker.operations import audit
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.operations.queries import get_pause_end
from celery_strategies.broker.store import Store
from celery_strategies.cluster.routes import validate_override
from celery_strategies.cluster.stores import Partitions, PartitionStore
from celery_strategies.settings import parse_limit_rule
from celery_strategies.upstream.worker import REVOKE_RETENTION

logger = get_logger(__name__)

#: In seconds.
RETRY_DELAY = 1
#: The key under which an error reply lists the partitions in which the command has nevertheless succeeded.
PARTIAL_RESULT = "changed_partitions"


class ControlStore:
    """What a worker's remote control keeps in Redis. On a single server, that is all in the worker's own store.

    Args:
        broker: The worker's broker.
        store: The store of its main process.
        worker_id: Its id.
    """

    def __init__(self, broker: Broker, store: Store, worker_id: str) -> None:
        self._partitions = Partitions(broker.servers[0], store)
        self._worker_id = worker_id
        #: The default partition keeps the revokes for partitions that have no worker yet.
        self._revoke_stores = list(dict.fromkeys([self._partitions.own, self._partitions.default]))
        self._copiers: dict[Store, RevokeCopier] = {}

    def load_revoked(self) -> None:
        """Add the stored revokes to those that the worker knows."""
        for store in self._revoke_stores:
            state.revoked.update(store.get_revoked())

    def revoke(self, task_ids: Sequence[str], *, renew: bool) -> None:
        """Store revokes where this worker and those that start later read them. See ``Store.revoke``."""
        for store in self._revoke_stores:
            store.revoke(task_ids, *REVOKE_RETENTION, renew=renew)

    def copy_revoked(self, task_ids: Sequence[str]) -> None:
        """Store revokes in the other partitions, which may have the jobs and no worker."""
        for store in self._partitions.get_all():
            if store not in self._revoke_stores:
                self._copiers.setdefault(store, RevokeCopier(store)).copy(task_ids)

    def audit(self, command: str, details: Mapping[str, object]) -> None:
        """Record a command in the audit log, unless another worker that has received it was first."""
        actor = Actor(None, "remote control")
        audit.add_entry(self._partitions.default, actor, command, details, self._worker_id)

    def limit(self, app: Celery, /, **names: object) -> Mapping[str, object]:
        """Override the limit of a target with ``to``, ``rate`` and ``burst``. Without those, clear the override."""
        options = {name: names.pop(name) for name in names.keys() & {"to", "rate", "burst"}}
        target, rule = Target.parse(names), None
        if options:
            rule = parse_limit_rule("limit", options, is_for_task=bool(target.task))
            validate_override(app, self._partitions.map, target.limit_id, rule)
        return self._change(
            target,
            "limit",
            lambda each: each.override_limit(target.limit_id, rule, self._worker_id),
        )

    def pause(self, _: Celery, /, seconds: object = None, **names: object) -> Mapping[str, object]:
        """Pause a target, for some seconds or until it is resumed."""
        target, until_ms = Target.parse(names), get_pause_end(self._partitions.own, seconds)
        return self._change(target, "pause", lambda each: each.pause(target.pause_id, until_ms))

    def resume(self, _: Celery, /, **names: object) -> Mapping[str, object]:
        """End the pause of a target."""
        target = Target.parse(names)
        return self._change(target, "pause", lambda each: each.resume(target.pause_id))

    def _change(
        self, target: Target, subject: str, apply: Callable[[PartitionStore], None]
    ) -> Mapping[str, object]:
        """Apply a change in a target's partitions, and return a reply that names those in which it has failed."""
        partitions = self._partitions
        stores = partitions.get_mapped(target.queue) if target.queue else partitions.get_all()
        changed, errors = [], []
        # The worker's own partition goes first, since each one that is down takes a timeout.
        for store in sorted(stores, key=lambda each: each is not self._partitions.own):
            try:
                apply(store)
            except REDIS_ERRORS as error:
                if store.partition is None:
                    raise
                # A stalled server runs the command when it resumes.
                verb = (
                    "has not"
                    if isinstance(error, ConnectFailed | ResponseError)
                    else "may not have"
                )
                errors.append(
                    f"the {subject} {verb} changed in partition {store.partition}: {error}"
                )
            else:
                changed.append(store.partition)
        if errors:
            return {**nok("; ".join(errors)), PARTIAL_RESULT: sorted(filter(None, changed))}
        return ok(f"the {subject} has changed")


class RevokeCopier:
    """Store revokes in one partition. After an error, a thread takes over, so that remote control need not wait."""

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        #: The arguments of the calls to :meth:`copy` that have not succeeded. A thread runs while there are any.
        self._pending: deque[Sequence[str]] = deque()
        self._lock = threading.Lock()

    def copy(self, task_ids: Sequence[str]) -> None:
        """Store revokes, now or as soon as the partition accepts them."""
        with self._lock:
            self._pending.append(task_ids)
            if len(self._pending) > 1:
                return
        try:
            self._flush()
        except REDIS_ERRORS as error:
            logger.warning(
                "Cannot store revoked task ids in partition %s: %s. Retrying",
                self._store.partition,
                error,
            )
            threading.Thread(target=self._retry, name="Revokes", daemon=True).start()

    def _flush(self) -> None:
        """Store all pending revokes."""
        while True:
            self._store.revoke(self._pending[0], *REVOKE_RETENTION)
            with self._lock:
                self._pending.popleft()
                if not self._pending:
                    return

    def _retry(self) -> None:
        """Call :meth:`_flush` until it succeeds."""
        while True:
            time.sleep(RETRY_DELAY)
            with suppress(*REDIS_ERRORS):
                self._flush()
                return
