"""The methods of the store that concern whole queues and limits."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

from redis.exceptions import ResponseError

from celery_strategies.broker.client import ScriptClient
from celery_strategies.broker.connection import Argument, Command
from celery_strategies.broker.keys import Keys, KombuNames
from celery_strategies.broker.models import (
    ALL_PRIORITIES,
    Envelope,
    LimitId,
    PendingWork,
    QueueOptions,
    QueueSpec,
    Retention,
    SubqueueId,
    decode_envelope,
    parse_scheduled_entry,
    serialize_rule,
)
from celery_strategies.settings import LimitRule


class QueueOperations(ScriptClient):
    """Configure, pause, measure, purge and repair queues."""

    def set_queue_options(self, queue: str, options: QueueOptions) -> None:
        """Replace the configured options of a queue, until the next heartbeat of one of its workers.

        If the options have changed, also re-evaluates the queue's blocked subqueues.
        """
        if self.run_script("set_queue_options", queue, options.encode()):
            self.unblock_tenants(queue)

    def set_default_limit(self, limit: LimitId, rule: LimitRule) -> None:
        """Change the rule of a task limit, unless an operator has overridden it."""
        self.run_script("set_limit", limit.encode(), json.dumps(serialize_rule(rule)), "default")

    def override_limit(
        self, limit: LimitId, rule: LimitRule | None, worker_id: str | None = None
    ) -> None:
        """Set a rule that takes precedence over code and settings. None clears the override.

        Clearing restores no stored rule: a task limit has none until a slot next acquires it. For a queue or its
        tenants, the jobs that are already running are counted at once: those of all workers, or of *worker_id*.
        """
        encoded = json.dumps(serialize_rule(rule or LimitRule()))
        self.run_script("set_limit", limit.encode(), encoded, "override" if rule else "cleared")
        if limit.queue is not None:
            if worker_id is None:
                self.reconcile_running()
            else:
                sum(self.refresh_reservations_in_batches(worker_id))
            if limit.scope == "tenants":
                self.unblock_tenants(limit.queue)

    def unblock_tenants(self, queue: str) -> None:
        """Re-evaluate every blocked subqueue of a queue, after a change of its options or the loss of a wait list."""
        for _ in self.unblock_tenants_in_batches(queue):
            pass

    def unblock_tenants_in_batches(self, queue: str) -> Iterator[None]:
        """Do the work of :meth:`unblock_tenants`, yielding between the batches."""
        for priority in ALL_PRIORITIES:
            cursor = b"0"
            while (cursor := self.run_script("unblock_tenants", queue, priority, cursor)) != b"0":
                yield

    def pause(self, queue: str, tenant: str | None, until_ms: float) -> None:
        """Stop fetching a tenant's jobs, or with None all jobs of a queue, until a Unix time in milliseconds."""
        self.run_script("pause", _get_pause_target(queue, tenant).encode(), until_ms, None)

    def resume(self, queue: str, tenant: str | None = None) -> None:
        """End the pause of a tenant, or with None of a queue."""
        self.run_script("resume", _get_pause_target(queue, tenant).encode(), None)

    def pause_task(self, task: str, until_ms: float) -> None:
        """Stop starting a task's jobs, in all queues, until a Unix time in milliseconds."""
        self.run_script("pause", LimitId.for_task_pause(task).encode(), until_ms, task)

    def resume_task(self, task: str) -> None:
        """End the pause of a task."""
        self.run_script("resume", LimitId.for_task_pause(task).encode(), task)

    def set_retention(self, retention: Retention, queues: Iterable[str]) -> None:
        """Change how many failed jobs each queue keeps, and drop the surplus of these queues now."""
        self.run_script("set_retention", *retention)
        for queue in queues:
            while not self.run_script("trim_failed", queue):
                pass

    def set_weight(self, queue: str, tenant: str | None, weight: float | None) -> None:
        """Override a tenant's weight, also for waiting jobs. With None, the message headers decide again."""
        self.run_script("set_weight", queue, SubqueueId(tenant).encode(), weight)

    def get_scheduled(self, queue: str) -> list[Envelope]:
        """Return the messages that wait for their ETA, earliest first."""
        entries = self._read_sorted_set(self.keys.scheduled(queue))
        return [decode_envelope(parse_scheduled_entry(entry)[1]) for entry in entries]

    def get_backlog(self, queue: QueueSpec) -> int:
        """Return the number of waiting, throttled and paused jobs in a queue."""
        counts = self.connection.pipeline(
            ("HGET", self.keys.state(queue.name), "size"),
            *(("LLEN", key) for key in self.keys.kombu_lists([queue])),
        )
        # The scripts report a key of the wrong type.
        return sum(int(count or 0) for count in counts if not isinstance(count, ResponseError))

    def rollback(self, queue: str, batch_size: int = 100) -> int | None:
        """Move a batch of classified and scheduled messages back to Kombu's lists, where stock workers find them.

        Returns:
            The number of messages moved, or None if a strategies worker still consumes the queue.
        """
        while reply := self.run_script("rollback", queue, batch_size):
            moved, freed = reply
            if moved or not freed:
                return moved
        return None

    def purge(
        self, queue: str, priorities: Iterable[int] = ALL_PRIORITIES, batch_size: int = 25
    ) -> int:
        """Delete a queue's backlog, and return the number of jobs deleted.

        Args:
            queue: The queue name.
            priorities: Those whose Kombu lists to delete: see ``Keys.get_own_priorities``.
            batch_size: The number of subqueues that one call deletes.
        """
        total, digits = 0, "".join(map(str, priorities))
        while True:
            deleted, freed = self.run_script("purge", queue, digits, batch_size)
            if not deleted and not freed:
                return total
            total += deleted

    def reindex_subqueues(
        self, queue: str, subqueues: Iterable[tuple[int, SubqueueId]], *, dry_run: bool = False
    ) -> int:
        """Restore the index entries of (priority, subqueue) pairs, and return how many entries were missing."""
        pairs: list[Argument] = []
        for priority, subqueue in subqueues:
            pairs += (priority, subqueue.encode())
        return self.run_script("reindex_subqueues", queue, int(dry_run), *pairs)

    def refresh_reservations_in_batches(self, worker_id: str) -> Iterator[int]:
        """Run ``refresh_reservations.lua`` for a worker, yielding the number of corrections in each batch."""
        return self._run_with_cursor("refresh_reservations", worker_id)

    def prune_running_in_batches(self, interval_ms: int = 0) -> Iterator[int]:
        """Stop counting jobs without a reservation toward limits, unless any worker did so in the last *interval_ms*.

        Yields:
            The number of such jobs in each batch.
        """
        return self._run_with_cursor("prune_running", interval_ms)

    def reconcile_running(self) -> int:
        """Do now, for all workers, what their sidecars do periodically. Return the number of corrections."""
        worker_ids = {member.decode() for member, _ in self.scan_items("ZSCAN", self.keys.workers)}
        corrections = sum(sum(self.refresh_reservations_in_batches(each)) for each in worker_ids)
        return corrections + sum(self.prune_running_in_batches())

    def _run_with_cursor(self, script: str, argument: Argument) -> Iterator[int]:
        """Repeat a script that returns a cursor and a count until the cursor is 0, and yield the counts."""
        cursor = b"0"
        while True:
            cursor, count = self.run_script(script, argument, cursor)
            yield count
            if cursor == b"0":
                return

    def find_pending_work(
        self, queues: Sequence[QueueSpec], with_tenants: Sequence[QueueSpec]
    ) -> PendingWork:
        """Check a worker's queues in one round trip. *with_tenants* are those of them whose jobs are classified."""
        commands = _build_work_checks(self.keys.names, tuple(queues), tuple(with_tenants))
        counts = self.connection.pipeline(*commands)
        for count in counts:
            if isinstance(count, ResponseError):
                raise count
        return PendingWork(*map(bool, counts))

    def find_queues_with_messages(self, queues: Sequence[QueueSpec]) -> list[QueueSpec]:
        """Return those queues that have messages in Kombu's lists."""
        commands = [("EXISTS", *self.keys.kombu_lists([queue])) for queue in queues]
        counts = self.connection.pipeline(*commands)
        return [queue for queue, count in zip(queues, counts, strict=True) if count]

    def has_stock_reservations(self) -> bool:
        """Return whether Kombu's index has a message whose visibility timeout has begun. Ours begin in the future."""
        return bool(self.connection.execute("ZCOUNT", self.keys.unacked_index, "-inf", time.time()))

    def reconcile_size(self, queue: str) -> int:
        """Recompute the number of jobs in a queue's subqueues, and return by how much the counter was wrong."""
        return self.run_script("reconcile_size", queue)


@lru_cache(maxsize=16)
def _build_work_checks(
    names: KombuNames, queues: tuple[QueueSpec, ...], with_tenants: tuple[QueueSpec, ...]
) -> list[Command]:
    """Return one ``EXISTS`` for each field of ``PendingWork``."""
    keys = Keys(names)
    groups = (
        [key for name, _ in queues for key in (keys.scheduled(name), keys.timers(name))],
        [keys.unreported(name) for name, _ in queues],
        [keys.subqueues(name, each) for name, priorities in queues for each in priorities],
        keys.kombu_lists(with_tenants),
    )
    return [("EXISTS", *(group or [keys.nothing])) for group in groups]


def _get_pause_target(queue: str, tenant: str | None) -> LimitId:
    """Return the limit that stores the pause of a tenant, or with None of a queue."""
    return LimitId.for_queue(queue) if tenant is None else LimitId.for_tenant(queue, tenant)
