"""The operations of workers on Redis: one typed method for each script in ``lua/``."""

from __future__ import annotations

import hashlib
import json
import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Literal

from kombu.utils import json as kombu_json
from redis.exceptions import NoScriptError

from celery_strategies.broker.connection import (
    Argument,
    Command,
    RedisConnection,
    Reply,
    ResponseError,
)
from celery_strategies.broker.constants import UNREGISTER_BATCH_SIZE
from celery_strategies.broker.keys import DEFAULT_NAMES, Keys, KombuNames
from celery_strategies.broker.models import (
    ALL_PRIORITIES,
    DeliveryTag,
    Envelope,
    Failure,
    FailureCause,
    HeartbeatReply,
    JobProgress,
    LimitId,
    LockState,
    PendingWork,
    Placement,
    QueueOptions,
    QueueSpec,
    RaisedError,
    RecoveredJobs,
    RequeueReason,
    Reservation,
    ReservationRecord,
    SubqueueId,
    TaskLimit,
    WorkerInfo,
    decode_envelope,
    get_broadcast_queue,
    parse_scheduled_entry,
    serialize_rule,
)
from celery_strategies.broker.scripts import load_script
from celery_strategies.settings import LimitRule
from celery_strategies.strategies import Strategy

logger = logging.getLogger(__name__)

#: The number of members of a sorted set that one call reads or writes.
PAGE_SIZE = 100
#: The number of elements that one step of a scan reads.
SCAN_SIZE = 1000


class Store:
    """Run operations over one Redis connection.

    Any method may raise ``ConnectionLost``, or ``ResponseError`` if Redis refuses the call. The scripts are safe to
    repeat after either error. A method that ends a reservation returns False if the reservation had already ended.

    Args:
        connection: The connection to use.
        names: How Kombu names its keys.
    """

    #: Precedes the Pub/Sub channels of events, if the key prefix does not.
    event_prefix: str | None = None

    def __init__(self, connection: RedisConnection, names: KombuNames = DEFAULT_NAMES) -> None:
        self.connection = connection
        self.keys = Keys(names)

    def run_script(self, name: str, *arguments: Argument | None, keys: Sequence[str] = ()) -> Reply:
        """Run ``lua/<name>.lua`` with the key prefix as its first argument. None is sent as an empty string."""
        script = load_script(name, self.keys.names)
        argv = ["" if argument is None else argument for argument in arguments]
        rest = (len(keys) + 1, *keys, self.keys.nothing, self.keys.prefix, *argv)
        try:
            return self.connection.execute("EVALSHA", script.sha1, *rest)
        except NoScriptError:
            return self.connection.execute("EVAL", script.source, *rest)

    def close(self) -> None:
        """Disconnect. The next call reconnects."""
        self.connection.close()

    def describe_error(self, error: Exception, queues: Iterable[QueueSpec]) -> str:
        """Return a readable cause of a failed call. For WRONGTYPE, find the offending key among those of *queues*."""
        if "WRONGTYPE" in str(error):
            expected_types = dict.fromkeys(self.keys.kombu_lists(queues), "list")
            expected_types |= {self.keys.unacked: "hash", self.keys.unacked_index: "zset"}
            for key, expected in expected_types.items():
                actual = self.connection.execute("TYPE", key).decode()
                if actual not in (expected, "none"):
                    return f"the key {key} is a {actual}, not a {expected}: rename or delete it"
        return str(error).rstrip(".")

    def scan_items(
        self, command: Literal["HSCAN", "ZSCAN"], key: str
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the (field, value) pairs of a hash, or the (member, score) pairs of a sorted set. Pairs may repeat."""
        cursor = b"0"
        while True:
            cursor, flat = self.connection.execute(command, key, cursor, "COUNT", SCAN_SIZE)
            yield from zip(flat[::2], flat[1::2], strict=True)
            if cursor == b"0":
                return

    def _read_sorted_set(self, key: str) -> list[bytes]:
        """Return the members of a sorted set in order, reading a page at a time. The result is not a snapshot."""
        members: list[bytes] = []
        while page := self.connection.execute(
            "ZRANGE", key, len(members), len(members) + PAGE_SIZE - 1
        ):
            members += page
        return members

    # Reservations

    def fetch(
        self,
        worker_id: str,
        slot: int,
        queues: Sequence[QueueSpec],
        strategy: Strategy = "priority",
        *,
        ack: DeliveryTag | None = None,
        call_number: int = 0,
        stats_entry: bytes = b"",
    ) -> Reservation | None:
        """Ack a slot's previous message and reserve its next one.

        Args:
            worker_id: A worker that has sent a heartbeat.
            slot: The index of the slot within the worker.
            queues: The queues to fetch from, in rank order.
            strategy: How to choose among the queues.
            ack: The delivery that the slot has finished. A reservation that is not acked is returned again.
            call_number: Numbers the slot's calls, so that Redis can refuse one that arrives after a newer one.
            stats_entry: How the acked job has ended, from ``stats.encode_stats_entry``.

        Returns:
            The slot's reservation, or None if no job may run.
        """
        lists, queue_arguments = _encode_queues(self.keys.names, tuple(queues))
        acked = ack.encode() if ack else None
        arguments = (worker_id, slot, acked, strategy, call_number, stats_entry)
        reply = self.run_script("fetch", *arguments, *queue_arguments, keys=lists)
        if not reply:
            return None
        tag, queue, message, fencing_token, subqueue, sequence_id, paused_tasks = reply
        source = SubqueueId.parse(subqueue.decode(errors="replace")) if subqueue else SubqueueId()
        return Reservation(
            DeliveryTag.parse(tag.decode()),
            queue.decode(),
            message,
            int(fencing_token) if fencing_token else None,
            source.limit,
            sequence_id.decode(errors="replace") if sequence_id else None,
            paused_tasks,
            source.tenant,
        )

    def acquire_limits(
        self, tag: DeliveryTag, limits: Iterable[TaskLimit], task_id: object = ""
    ) -> bool:
        """Acquire all of a reserved job's task limits, or none.

        *task_id* identifies what the job has paid in advance toward a limit with costs.

        Returns:
            True if the job may start. Otherwise the reservation has ended, and the job is throttled in Redis.
        """
        requests = [
            {
                "id": LimitId.for_task(limit.name).encode(),
                "rule": serialize_rule(limit.rule),
                "per_worker": limit.per_worker,
                "duration_ms": limit.duration_ms,
                **({} if limit.cost is None else {"cost": limit.cost}),
            }
            for limit in limits
        ]
        return bool(
            self.run_script("acquire_limits", tag.encode(), json.dumps(requests), ascii(task_id))
        )

    def start_unique(self, tag: DeliveryTag) -> bool:
        """Free the unique key of a job that is about to start. Return False if the reservation has ended instead."""
        return bool(self.run_script("start_unique", tag.encode(), time.time() * 1000))

    def start_generation(self, key: str, generation: int, task_id: str) -> str | None:
        """Record that a debounced job starts. If a later job of its key has started, return that job's id instead."""
        later_id = self.run_script("start_generation", key, generation, task_id)
        return None if later_id is None else later_id.decode(errors="replace")

    def back_off(
        self,
        tag: DeliveryTag,
        message: bytes,
        delay: float,
        target: Sequence[LimitId] | str,
        stats_entry: bytes = b"",
    ) -> bool:
        """End a reservation, suspend limits for all workers, and make the job the first that waits for them.

        Args:
            tag: The reservation.
            message: Replaces the reserved one.
            delay: In seconds, at most a day.
            target: The limits, or the name of a task that has none.
            stats_entry: How the attempt has ended, from ``stats.encode_stats_entry``.
        """
        task, limits = (
            (target, [LimitId.for_task_pause(target)])
            if isinstance(target, str)
            else (None, target)
        )
        arguments = (tag.encode(), message, delay * 1000, stats_entry, task)
        return bool(self.run_script("back_off", *arguments, *(limit.encode() for limit in limits)))

    def admit_suspect(self, tag: DeliveryTag, max_deliveries: int) -> bool:
        """Return whether a redelivered job may start beside its worker's other jobs: see ``admit_suspect.lua``."""
        return bool(self.run_script("admit_suspect", tag.encode(), max_deliveries))

    def track_unknown_task(self, queue: str, task_id: str, name: str, grace_ms: int) -> int | None:
        """Return for how many milliseconds a job has waited for a worker that knows its task; None to give up."""
        return self.run_script(
            "track_unknown_task", queue, ascii(task_id), json.dumps(name), grace_ms
        )

    def ack_early(self, tag: DeliveryTag) -> bool:
        """Prevent redelivery of a job that is about to start. The slot keeps the reservation.

        Returns:
            False if the reservation has ended, so that the job must not start.
        """
        execute, encoded = self.connection.execute, tag.encode()
        # The second command recognizes a repeated call.
        return bool(
            execute("ZREM", self.keys.unacked_index, encoded)
            or execute("HEXISTS", self.keys.unacked, encoded)
        )

    def ack(self, tag: DeliveryTag, *, started: bool = True, stats_entry: bytes = b"") -> bool:
        """End a reservation, delete its message, and count its *stats_entry*, as :meth:`fetch` does.

        A job that has not *started* is refunded to limits and tenant.
        """
        return bool(self.run_script("ack", tag.encode(), int(started), stats_entry))

    def classify_retry(self, tag: DeliveryTag) -> None:
        """Move the retry that a reserved job has published to the front of the job's ordered sequence, if any."""
        _, remaining = self.run_script("classify_retry", tag.encode())
        while remaining > 0:  # Messages that are published from now on are behind the retry.
            moved, left = self.run_script("classify_retry", tag.encode())
            remaining = min(remaining - moved, left)

    def requeue(self, tag: DeliveryTag, reason: RequeueReason, max_deliveries: int = 0) -> bool:
        """End a reservation and return its message to the queue.

        Args:
            tag: The reservation.
            reason: Decides whether the message goes to the front or the back.
            max_deliveries: The number of crashes that makes the message a dead letter instead; 0 for unlimited.
        """
        reply = self.run_script("requeue", tag.encode(), reason.value, max_deliveries)
        _log_dead_letter(reply)
        return bool(reply)

    def schedule(
        self, tag: DeliveryTag, due_at: float, placement: Placement = Placement.FRONT
    ) -> bool:
        """End a reservation and make its message available again later.

        Args:
            tag: The reservation.
            due_at: Unix time in seconds, on this machine's clock.
            placement: Where the job waits, and where it returns.
        """
        delay_ms = max(0, due_at - time.time()) * 1000
        return bool(
            self.run_script("schedule", tag.encode(), due_at * 1000, delay_ms, placement.value)
        )

    def dead_letter(
        self,
        tag: DeliveryTag,
        reason: str,
        cause: FailureCause = FailureCause.INVALID,
        *,
        started: bool = False,
        traceback: str = "",
    ) -> bool:
        """End a reservation, keep its message as a dead letter, and log the reason."""
        text, trace = (each.encode(errors="backslashreplace") for each in (reason, traceback))
        reply = self.run_script(
            "dead_letter", tag.encode(), text, cause.value, int(started), None, trace
        )
        _log_dead_letter(reply)
        return bool(reply)

    def keep_failed(self, tag: DeliveryTag, error: RaisedError, stats_entry: bytes = b"") -> bool:
        """End the reservation of a job whose failure Celery has recorded, and keep its message as a dead letter."""
        name, reason, traceback = (text.encode(errors="backslashreplace") for text in error)
        arguments = (reason, FailureCause.REPORTED.value, 1, name, traceback, stats_entry)
        return bool(self.run_script("dead_letter", tag.encode(), *arguments))

    def claim_failure(self, queues: Iterable[str], claim_ms: int) -> Failure | None:
        """Claim a dead letter that has not taken Celery's failure path. Each new claim lasts twice as long."""
        reply = self.run_script("claim_failure", time.time() * 1000, claim_ms, *queues)
        if not reply:
            return None
        queue, entry_id, message, reason, cause, attempt, started = reply
        return Failure(
            queue.decode(),
            entry_id.decode(),
            message,
            reason.decode(),
            FailureCause(cause.decode()),
            attempt,
            started == b"1",
        )

    def confirm_failure(self, failure: Failure, *, delete: bool = False) -> None:
        """Record that a claimed dead letter has taken the failure path, and optionally delete the letter."""
        self.run_script("confirm_failure", failure.queue, failure.entry_id, int(delete))

    def replace_reserved_message(self, tag: DeliveryTag, queue: str, envelope: Envelope) -> None:
        """Overwrite a message in Kombu's ``unacked`` hash, without waiting for a reply.

        Does not check that the reservation still exists.
        """
        # The scripts cut off the end of the record by its length, so the queue is encoded as cjson does.
        name = json.dumps(queue, ensure_ascii=False).replace("/", r"\/")
        record = f'[{kombu_json.dumps(envelope)},"",{name}]'
        self.connection.send_nowait(("HSET", self.keys.unacked, tag.encode(), record))

    def get_reserved_message(self, tag: DeliveryTag) -> tuple[Envelope | None, bool]:
        """Return a reserved message (None if the reservation has ended), and whether it was acked early.

        The second result is also True if the reservation has ended.
        """
        record, score = self.connection.pipeline(
            ("HGET", self.keys.unacked, tag.encode()),
            ("ZSCORE", self.keys.unacked_index, tag.encode()),
        )
        return (json.loads(record)[0] if record else None), score is None

    # Workers

    def heartbeat(
        self,
        worker_id: str,
        info: WorkerInfo,
        *,
        options: Iterable[QueueOptions] = (),
        task_names: Sequence[str] = (),
        renew_locks: bool = False,
    ) -> HeartbeatReply:
        """Register a worker, or renew its lease. The description is sent, in a second call, only if Redis asks for it.

        Args:
            worker_id: Unique for each start of a worker.
            info: The worker's current description.
            options: The options that the worker declares for each queue in *info*.
            task_names: The tasks that the worker knows. They are sent only if Redis lacks them.
            renew_locks: Whether to renew the single active consumer locks that the worker holds.
        """
        encoded_info, declared = info.encode(), [each.encode() for each in options]
        digest = hashlib.sha256("".join([encoded_info, *declared]).encode()).hexdigest()[:20]
        arguments = (worker_id, digest, int(renew_locks))
        encoded = self.run_script("heartbeat", *arguments)
        if encoded.startswith(b"describe"):
            tasks = json.dumps(task_names) if task_names and encoded.endswith(b"tasks") else None
            encoded = self.run_script("heartbeat", *arguments, encoded_info, tasks, *declared)
        reply = json.loads(encoded.decode(errors="replace"))
        held = {queue: int(token) for queue, token in reply["held"].items()}
        return HeartbeatReply(
            int(reply["lease_id"]),
            reply["stale_workers"],
            LockState(held, tuple(sorted(reply["standby"]))),
            reply["interval_ms"] / 1000,
            reply["peers"],
            reply["competitors"],
            reply["needs_refresh"],
            list(reply["problems"]),
            list(reply["queues_to_unblock"]),
        )

    def unregister(
        self,
        worker_id: str,
        *,
        only_if_stale: bool = False,
        max_deliveries: int | None = None,
        progress: Mapping[DeliveryTag, JobProgress] | None = None,
    ) -> RecoveredJobs | None:
        """Remove a stopped or dead worker. Requeue its jobs, except that started and acked ones become dead letters.

        Args:
            worker_id: The worker to remove.
            only_if_stale: Whether to do nothing unless the worker's lease has expired.
            max_deliveries: For a crashed worker, the number of crashes that makes a job a dead letter (0 for
                unlimited). None for a shutdown, which counts against no job.
            progress: How far each job got; a missing job had not started, or had finished if it is acked. None if
                unknown: all count as started.

        Returns:
            The number of recovered jobs, or None if the worker is unknown or has sent another heartbeat.
        """
        batches = list(
            self.unregister_in_batches(
                worker_id,
                only_if_stale=only_if_stale,
                max_deliveries=max_deliveries,
                progress=progress,
            )
        )
        return RecoveredJobs.add_up(batches) if batches else None

    def unregister_in_batches(
        self,
        worker_id: str,
        *,
        only_if_stale: bool = False,
        max_deliveries: int | None = None,
        progress: Mapping[DeliveryTag, JobProgress] | None = None,
    ) -> Iterator[RecoveredJobs]:
        """Do the work of :meth:`unregister`, yielding the result of each batch."""

        def run_batch(tags: Sequence[DeliveryTag] | None) -> Reply:
            """Settle the given reservations, or with None the next ones."""
            known = encoded_tags = None
            if progress is not None:
                reported = progress if tags is None else [tag for tag in tags if tag in progress]
                known = json.dumps({tag.encode(): progress[tag].value for tag in reported})
            if tags is not None:
                encoded_tags = json.dumps([tag.encode() for tag in tags])
            arguments = (worker_id, int(only_if_stale), max_deliveries, known, encoded_tags)
            return self.run_script("unregister", *arguments)

        # The script would read and sort all reservations for each batch. Only the last batch is left to it.
        tags = {reservation.tag for reservation in self.get_reservations(worker_id)}
        oldest_first = sorted(tags, key=lambda tag: tag.fetched_at_us)
        while len(oldest_first) > UNREGISTER_BATCH_SIZE:
            if not (reply := run_batch(oldest_first[-UNREGISTER_BATCH_SIZE:])):
                return
            requeued, dead_letters, is_complete = reply
            if is_complete:
                del oldest_first[-UNREGISTER_BATCH_SIZE:]
            yield RecoveredJobs(requeued, dead_letters)
        while reply := run_batch(None):
            yield RecoveredJobs(*reply[:2])

    def get_reservations(self, worker_id: str) -> set[ReservationRecord]:
        """Return a worker's reservations. The scripts report a key or a field that is invalid."""
        records = set()
        with suppress(ResponseError):
            for field, value in self.scan_items("HSCAN", self.keys.worker(worker_id)):
                if field.isdigit():
                    with suppress(ValueError, KeyError, TypeError):
                        records.add(ReservationRecord.parse(value))
        return records

    def release_locks(self, worker_id: str, queues: Iterable[str]) -> list[str]:
        """Release a worker's single active consumer locks, and return the queues whose lock it held."""
        return [queue.decode() for queue in self.run_script("release_locks", worker_id, *queues)]

    def add_revoked(
        self, task_ids: Sequence[str], ttl: int, max_records: int, queues: Sequence[str] = ()
    ) -> None:
        """Record revoked tasks, for workers that connect later.

        Args:
            task_ids: The tasks.
            ttl: Seconds for which to keep a record.
            max_records: Beyond this number, the records that expire first are dropped.
            queues: The *ttl* begins when the last job that is now scheduled in these queues is due.
        """
        for start in range(0, len(task_ids), PAGE_SIZE):
            page = map(str, task_ids[start : start + PAGE_SIZE])
            self.run_script("add_revoked", ttl, max_records, json.dumps(queues), *page)

    def prune_and_get_revoked(self, ttl: int, max_records: int) -> list[str]:
        """Drop expired and surplus revokes as :meth:`add_revoked` does, and return the task ids of the others."""
        self.run_script("add_revoked", ttl, max_records, "[]")
        return [task_id.decode() for task_id in self._read_sorted_set(self.keys.revoked)]

    def publish_events(self, events: Iterable[tuple[str, str]]) -> None:
        """Publish (channel, message) pairs with Pub/Sub, without waiting for a reply. Channels get the key prefix."""
        prefix = self.event_prefix or self.keys.prefix
        self.connection.send_nowait(
            *(("PUBLISH", prefix + channel, message) for channel, message in events)
        )

    def enqueue_broadcast(self, worker_id: str, message: str) -> None:
        """Add a message to a worker's broadcast queue, which is deleted when the worker is unregistered."""
        key = self.keys.kombu_list(get_broadcast_queue(worker_id).name)
        self.connection.execute("LPUSH", key, message)

    # Queues and limits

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

    def pause_tenant(self, tenant: str, until_ms: float) -> None:
        """Stop starting a tenant's jobs, in all queues, until a Unix time in milliseconds. 0 ends that pause."""
        self.run_script("pause_tenant", tenant, until_ms)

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

    # Periodic maintenance

    def promote_scheduled(self, queues: Iterable[str]) -> int | None:
        """Make jobs available whose ETA has passed, or whose rate limit or pause now allows them.

        Returns:
            Milliseconds until the next such time, or None if nothing is scheduled.
        """
        return self.run_script("promote_scheduled", time.time() * 1000, *queues)

    def maintain_queues(self, queues: Sequence[QueueSpec]) -> dict[str, float]:
        """Take checkpoints of the counters, apply the retention of failed jobs, and observe each queue's next job.

        Returns:
            For the first queues, as far as the call got: the seconds for which the next job has been the same.
        """
        _, arguments = _encode_queues(self.keys.names, tuple(queues))
        stalled_ms = self.run_script("maintain_queues", *arguments)
        return {queue.name: ms / 1000 for queue, ms in zip(queues, stalled_ms, strict=False)}

    def classify(self, worker_id: str, queue: QueueSpec, batch_size: int = 250) -> int | None:
        """Move a batch of new messages from Kombu's lists to their tenants' subqueues.

        Returns:
            The number of messages moved, or None if another worker is classifying this queue.
        """
        return self.run_script("classify", worker_id, queue.name, batch_size, *queue.priorities)


@lru_cache(maxsize=256)
def _encode_queues(names: KombuNames, queues: tuple[QueueSpec, ...]) -> tuple[list[str], list[str]]:
    """Return the KEYS and the trailing ARGV that describe *queues* to ``fetch.lua``."""
    arguments: list[str] = []
    for queue in queues:
        arguments += (queue.name, "".join(map(str, queue.priorities)))
    return Keys(names).kombu_lists(queues), arguments


def _log_dead_letter(reply: int | list[bytes]) -> None:
    """Log the dead letter that a script reports as ``[queue, reason]``, if any."""
    if isinstance(reply, list):
        queue, reason = (part.decode(errors="replace") for part in reply)
        logger.error(
            "A job of queue %s became a dead letter: %s. See `celery strategies jobs list --state failed`",
            *(queue, reason),
        )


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
