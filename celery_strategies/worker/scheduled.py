"""Answer ``celery inspect scheduled``.

A stock worker lists the jobs with an ETA that it has prefetched, also while its pool is busy. Here, only a free slot
schedules a job. So the answer also has the jobs near the front of each queue whose ETA is ahead.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, islice

from celery import Celery
from celery.utils.log import get_logger

from celery_strategies.broker.models import Envelope, QueueSpec
from celery_strategies.broker.models.messages import get_section, parse_time
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.browse import MessageReader, StoredJob, parse_envelope
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.worker.execution.requests import DetachedJob, decode_for_reply

logger = get_logger(__name__)

#: The priority of ETA entries in a stock worker's timer.
ETA_TIMER_PRIORITY = 6
#: How many jobs the answer lists, and about how many bytes of messages are read for that. A worker's queues may have
#: millions, and the main process answers nothing else meanwhile.
MAX_JOBS = 1000
MAX_BYTES = 10_000_000
#: About how many bytes are read from the fronts of the queues, where most jobs have no ETA.
MAX_FRONT_BYTES = 2_000_000


class ScheduledJobs:
    """The jobs of a worker's queues that wait for their ETA."""

    def __init__(self, app: Celery, context: WorkerContext) -> None:
        self._app = app
        self._context = context
        #: The entries of the last answer, so that the app's decoder sees a body that is not JSON only once.
        self._entries: dict[str, dict[str, object] | None] = {}
        self._has_warned = False

    def describe(self) -> list[dict[str, object]]:
        """Return the earliest jobs of each queue, in Celery's format."""
        known = self._entries
        self._entries = {
            key: known[key] if key in known else self._build_entry(envelope)
            for key, envelope in self._read_earliest().items()
        }
        return list(filter(None, self._entries.values()))

    def _read_earliest(self) -> dict[str, Envelope]:
        """Return up to ``MAX_JOBS`` messages, by the result of :func:`_identify`."""
        store = self._context.store
        queues = list(self._context.queues)
        # First, because a job moves from its queue to the scheduled jobs. It may be read twice, but is not missed.
        queued = self._find_queued(queues)
        scheduled = {queue.name: queries.count_scheduled(store, queue.name) for queue in queues}
        totals = {name: count + len(queued[name]) for name, count in scheduled.items()}
        earliest: dict[str, Envelope] = {}
        # The shortest first, so that the others get what those leave over.
        names = sorted(filter(totals.get, totals), key=totals.__getitem__)
        for position, name in enumerate(names):
            count = math.ceil((MAX_JOBS - len(earliest)) / (len(names) - position))
            found = [*store.get_scheduled(name, count, MAX_BYTES / len(names)), *queued[name]]
            by_key = {_identify(envelope): envelope for envelope in sorted(found, key=_get_eta)}
            earliest.update(islice(by_key.items(), count))
        total = sum(totals.values())
        if total > MAX_JOBS and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "inspect scheduled lists only %d of %d jobs. `celery strategies jobs list` shows all",
                len(earliest),
                total,
            )
        return earliest

    def _find_queued(self, queues: Sequence[QueueSpec]) -> dict[str, list[Envelope]]:
        """Return the messages at the front of each queue whose ETA is ahead."""
        found = defaultdict(list)
        now = time.time()
        for queue in queues:
            remaining = MAX_FRONT_BYTES / len(queues)
            for job in self._read_front(queue, math.ceil(MAX_JOBS / len(queues))):
                if _get_eta(envelope := parse_envelope(job.raw)) > now:
                    found[queue.name].append(envelope)
                if (remaining := remaining - job.size) <= 0:
                    break
        return found

    def _read_front(self, queue: QueueSpec, count: int) -> Iterator[StoredJob]:
        """Yield about *count* of a queue's new jobs, and then as many from the subqueues to which those move."""
        store = self._context.store
        reader = MessageReader(store)
        lists = queries.get_kombu_lists(store, queue.name, queue.priorities)
        for job_list in lists:
            jobs = chain.from_iterable(reader.iter_list(queue.name, job_list))
            yield from islice(jobs, math.ceil(count / len(lists)))
        tenants, _ = queries.sample_tenants(store, queue.name, count)
        index = queries.get_subqueue_index(store, queue.name, tenants) if tenants else []
        # A job that is set aside has passed its ETA.
        lists = [
            found for found in queries.measure_subqueues(store, index) if not found.is_set_aside
        ]
        if lists:
            yield from (job for _, job in reader.peek(lists, math.ceil(count / len(lists))))

    def _build_entry(self, envelope: Envelope) -> dict[str, object] | None:
        """Return a job's entry, or None if this worker could not run the job."""
        name = self._context.info.name
        try:
            request = DetachedJob(self._app, name, envelope, decode=decode_for_reply).request
        except Exception as error:
            # Its task may be unknown, or the message may be malformed in any way.
            logger.debug("inspect scheduled leaves out a job: %r", error)
            return None
        return {
            "eta": request.eta and request.eta.isoformat(),
            "priority": ETA_TIMER_PRIORITY,
            "request": request.info(),
        }


def _get_eta(envelope: Envelope) -> float:
    """Return the Unix time in a message's header ``eta``, or 0."""
    return parse_time(get_section(envelope, "headers").get("eta")) or 0


def _identify(envelope: Envelope) -> str:
    """Return a key that tells messages apart, also those with the same task id."""
    properties = get_section(envelope, "properties")
    return (
        f"{properties.get('correlation_id')} {properties.get('delivery_tag')} {_get_eta(envelope)}"
    )
