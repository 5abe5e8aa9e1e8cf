"""List, retry, run, move and delete the jobs that match a selector."""

from __future__ import annotations

import math
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import TypeAlias

from celery import Celery, Task

from celery_strategies.admin.collect import (
    get_consumed_priorities,
    get_own_priorities,
    is_mapped_here,
)
from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.messages import rewrite_message
from celery_strategies.admin.models import FailureGroup, Job, JobPage, JobSelector, OperationResult
from celery_strategies.admin.search import Message, PartitionSearch, Search
from celery_strategies.admin.snapshot import QUEUED_STATES, JobState
from celery_strategies.broker import audit, queries, transfers
from celery_strategies.broker.audit import Actor
from celery_strategies.broker.browse import (
    QueuedMessage,
    ReservedMessage,
    get_fingerprint,
    parse_envelope,
)
from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.editing import MAX_LREM_DEPTH, Edit, QueueEditor, StoredMessage
from celery_strategies.broker.models import (
    LimitId,
    QueueOptions,
    QueueSpec,
    UniqueMarker,
    is_broadcast_queue,
)
from celery_strategies.broker.store import Store
from celery_strategies.consumer.queues import is_broadcast
from celery_strategies.errors import StrategiesError, suggest_name
from celery_strategies.publishing.limits import get_limit_names
from celery_strategies.publishing.partitions import get_task_partitions
from celery_strategies.settings import LimitRule, load_settings, validate_name

ALL_JOBS = JobSelector()
#: The audit log names up to this many ids.
MAX_AUDITED_IDS = 20
#: A search for one job that finds nothing is repeated, unless it has read more jobs than this.
MAX_REPEATED_SEARCH = 10_000

#: Receives the number of jobs that an operation has changed so far.
ProgressCallback: TypeAlias = Callable[[int], object]
#: Returns how to change a job, why to skip it, or None if the operation does not concern it.
EditFunction: TypeAlias = Callable[[Job, StoredMessage], Edit | str | None]


class JobNotFoundError(StrategiesError):
    """The broker has no message with the given id."""


class Jobs:
    """Find jobs and act on them, beside running workers.

    A message's body is never deserialized. The operations work in small atomic steps, so an interrupted one has
    changed some jobs and left the others as they were. A job that a worker fetches meanwhile is not changed.

    Every method raises `StrategiesError` if the selector names an unknown queue.

    Args:
        app: The Celery app.
        store: A connection from [`connect`][celery_strategies.admin.connect].
        actor: Whom the audit log names. By default, the user of this process.

    Example:
        ```python
        with connect(app) as store:
            Jobs(app, store).retry(JobSelector(task="proj.sync", error="TimeoutError"))
        ```
    """

    def __init__(self, app: Celery, store: Store, actor: Actor | None = None) -> None:
        self.app = app
        self.store = store
        self.actor = actor or Actor.for_current_user()

    def list(
        self,
        selector: JobSelector = ALL_JOBS,
        *,
        offset: int = 0,
        limit: int | None = 50,
        timeout: float = math.inf,
    ) -> JobPage:
        """Return a page of jobs. The search ends as soon as the page is full.

        Args:
            selector: The jobs to list.
            offset: The number of jobs to skip.
            limit: The largest number of jobs to return, or None for all.
            timeout: Seconds after which to return the jobs found so far.
        """
        search, jobs, timed_out = Search(self.app, self.store, selector, timeout), [], False
        try:
            for job in islice(search, offset, None if limit is None else offset + limit + 1):
                jobs.append(job)  # noqa: PERF402  # A timeout must keep the jobs found so far.
        except TimeoutError:
            timed_out = True
        return JobPage(
            jobs=jobs[:limit],
            has_more=limit is not None and len(jobs) > limit,
            timed_out=timed_out,
            may_be_incomplete=search.may_have_missed_jobs(),
            examined=search.examined,
            unknown_age=len(search.unknown_age),
            now_ms=search.now_ms,
        )

    def show(self, job_id: str, *, queue: str | None = None, timeout: float = math.inf) -> Job:
        """Return the job with an id. If an earlier attempt has failed too, return the one that has not.

        Args:
            job_id: The task id.
            queue: Search only this queue, which is faster.
            timeout: Seconds after which to give up. A million jobs take a few seconds.

        Raises:
            JobNotFoundError: No message has this id.
            StrategiesError: The search timed out, or may have missed the job.
        """
        search = Search(self.app, self.store, JobSelector(queue=queue, ids=[job_id]), timeout)
        try:
            # The job may start while the queues are searched.
            job = next(iter(search), None) or next(search.iter_running(), None)
            # Or it may pass to a list that was read before, as when it comes due or is throttled.
            if job is None and search.examined <= MAX_REPEATED_SEARCH:
                job = next(iter(Search(self.app, self.store, search.selector, timeout)), None)
        except TimeoutError:
            raise StrategiesError(
                f"the search timed out after {timeout:g} s; `celery strategies jobs show` has no time limit"
            ) from None
        if job is not None:
            return job
        if search.may_have_missed_jobs():
            raise StrategiesError(
                f"job {job_id} not found, but its queue may be being classified or edited. Try again"
            )
        raise JobNotFoundError(
            f"job {job_id} not found: it has finished, was never published, or went to another broker"
        )

    def group_failures(self, selector: JobSelector = ALL_JOBS) -> Sequence[FailureGroup]:
        """Return the selected failed jobs by exception class and task, the largest group first.

        Args:
            selector: The jobs to group. Its states are ignored.
        """
        counts = Counter[tuple[str, str | None]]()
        latest: dict[tuple[str, str | None], Job] = {}
        for job in Search(self.app, self.store, replace(selector, states=[JobState.FAILED])):
            assert job.failure is not None
            key = job.failure.error, job.task
            counts[key] += 1
            latest.setdefault(key, job)
        return [FailureGroup(*key, count, latest[key]) for key, count in counts.most_common()]

    def find_unknown_names(self, selector: JobSelector) -> Sequence[str]:
        """Return a sentence for a selector's task and for its worker if the name is not in use, and may be a typo.

        Args:
            selector: A selector that matches no job.
        """
        workers = [
            worker
            for store in queries.get_partition_stores(self.store)
            for worker in queries.get_workers(store, queries.get_time_ms(store))
        ]
        tasks = import_task_names(self.app).union(*(worker.task_names for worker in workers))
        names = {
            "task": (None if "*" in (selector.task or "") else selector.task, tasks),
            "worker": (selector.worker, {worker.info.name for worker in workers}),
        }
        return [
            f"No {kind} is named {name}; {suggest_name(name, known)}"
            for kind, (name, known) in names.items()
            if name is not None and name not in known
        ]

    def retry(
        self,
        selector: JobSelector,
        *,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Move failed jobs to the back of their queues, each for one more attempt under the same id.

        Covers only the jobs that had failed when the call began. Skips those that a worker would discard as revoked
        or expired, and a worker's copies of broadcast jobs.

        Args:
            selector: The jobs to retry. Only failed jobs are considered.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.

        Raises:
            StrategiesError: The selector excludes failed jobs.
        """
        operation = _Operation(self, "retry", selector, {JobState.FAILED})
        now_ms = operation.search.now_ms

        def retry(job: Job, message: StoredMessage) -> Edit | str:
            if job.is_revoked or job.has_expired(now_ms):
                return "revoked" if job.is_revoked else "expired"
            if is_broadcast_queue(job.queue):
                return "broadcast"
            replacement = rewrite_message(message.raw, sent_at=time.time(), has_failed=True)
            return Edit(message, replacement, job.queue, job.priority or 0)

        return operation.run(retry, dry_run, on_progress)

    def run_now(
        self,
        selector: JobSelector,
        *,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Make jobs that wait for their ETA due now. Pauses and limits still apply to them.

        Skips jobs that are revoked or expired, and those of task protocol 1, whose ETA is in the body.

        Args:
            selector: The jobs to run. Only those with an ETA in the future are considered.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.

        Raises:
            StrategiesError: The selector includes only running or failed jobs.
        """
        operation = _Operation(self, "run now", selector, {JobState.SCHEDULED, *QUEUED_STATES})
        now_ms = operation.search.now_ms

        def run_now(job: Job, message: StoredMessage) -> Edit | str | None:
            if (job.eta_ms or 0) <= now_ms:
                return "already due" if selector.ids else None
            if job.is_revoked or job.has_expired(now_ms):
                return "revoked" if job.is_revoked else "expired"
            if "eta" not in (parse_envelope(message.raw).get("headers") or ()):
                return "ETA in the body"
            return Edit(message, rewrite_message(message.raw, sent_at=time.time(), clear_eta=True))

        return operation.run(run_now, dry_run, on_progress)

    def move(
        self,
        selector: JobSelector,
        to: str,
        *,
        create: bool = False,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Move queued and scheduled jobs to the back of another queue, where their retries then go as well.

        A job keeps its tenant and its ETA. It keeps its priority too, or gets the next higher one that the queue has.
        On a cluster, the jobs of *to* itself are moved too if they are in a partition to which it is no longer mapped.
        A job is skipped if its revoke, its limits or its unique key would not apply in the partition of *to*.

        Args:
            selector: The jobs to move. Failed and broadcast jobs are not considered, and running ones are skipped.
            to: The name of the queue.
            create: Accept a queue that neither the app nor the broker knows.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.

        Raises:
            StrategiesError: The queue is unknown, unreachable or for broadcasts, or only failed jobs are selected.
            ValueError: The queue's name is invalid.
        """
        operation = _Operation(self, "move", selector, set(JobState) - {JobState.FAILED}, to=to)
        search, configured = operation.search, self.app.amqp.queues.get(validate_name(to))
        if not create:
            search.require_queue(to)
        if is_broadcast_queue(to) or (configured and is_broadcast(configured)):
            raise StrategiesError(f"cannot move jobs to {to}, which is a broadcast queue")
        if selector.queue == to and self.store.partition_map is None:
            raise StrategiesError(f"the jobs are already in {to}")
        if (partition_map := self.store.partition_map) and not dry_run:
            reachable = {part.store.partition: part.store for part in search.parts}
            if down := ", ".join(sorted({*partition_map.get_partitions(to)} - reachable.keys())):
                raise StrategiesError(f"cannot move jobs to {to}: partition {down} is unreachable")
            for store in reachable.values():  # Finish any move that was interrupted.
                transfers.deliver_outbox(store)
            queries.record_partitions(self.store)
        for part in search.parts:
            in_place = to if is_mapped_here(part.store, to) else None
            part.queues = [
                queue
                for queue in part.queues
                if queue != in_place and not is_broadcast_queue(queue)
            ]
        steps = get_consumed_priorities(self.app, to)

        def move(job: Job, message: StoredMessage) -> Edit:
            priority = steps[max(0, bisect_right(steps, job.priority or 0) - 1)]
            return Edit(message, rewrite_message(message.raw, queue=to), to, priority)

        return operation.run(move, dry_run, on_progress, applies_to_all=partition_map is None)

    def delete(
        self,
        selector: JobSelector,
        *,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Delete jobs. As with a purge, their results do not change, and their chains and chords are not told.

        Args:
            selector: The jobs to delete, which includes failed ones unless it names states. Running jobs are skipped.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.
        """
        operation = _Operation(self, "delete", selector, set(JobState))
        return operation.run(
            lambda _, message: Edit(message), dry_run, on_progress, applies_to_all=True
        )


def _get_blocked_sequence(
    queue: str, options: QueueOptions, message: StoredMessage
) -> LimitId | None:
    """Return the limit of the queue or the group that a throttled job blocks, if it blocks any."""
    if not isinstance(message, QueuedMessage) or not message.job_list.throttled_by:
        return None
    if options.single_active:
        return LimitId.for_queue(queue)
    tenant = message.job_list.tenant
    return LimitId.for_tenant(queue, tenant) if options.ordered and tenant else None


class _Operation:
    """Apply a verb to the selected jobs in some states, and record that in the audit log."""

    def __init__(
        self, jobs: Jobs, name: str, selector: JobSelector, states: set[JobState], **details: object
    ) -> None:
        if not (selected_states := selector.get_states() & states):
            changeable = states - {JobState.RUNNING}
            names = ", ".join(state.value for state in JobState if state in changeable)
            raise StrategiesError(f"{name} applies only to jobs that are {names}")
        self.search = Search(jobs.app, jobs.store, replace(selector, states=selected_states))
        self._jobs, self._action = jobs, f"{name} jobs"
        self._details = {**_describe_selector(selector), **details}
        self._changed = 0
        self._unchanged_ids = set(selector.ids or ())
        #: Fingerprints by reason, because a job may be seen twice.
        self._skipped = defaultdict[str, set[str]](set)

    def run(
        self,
        verb: EditFunction,
        dry_run: bool,
        on_progress: ProgressCallback | None,
        *,
        applies_to_all: bool = False,
    ) -> OperationResult:
        """Change the jobs, or with *dry_run* only count them. *applies_to_all* says that no queued job is skipped."""
        self._verb, self._on_progress = verb, on_progress
        if dry_run:
            self._count_all(applies_to_all)
            return self._get_result()
        store, actor = self._jobs.store, self._jobs.actor
        first_entry = audit.add_entry(
            store, actor, self._action, {**self._details, "unfinished": True}
        )
        details = {**self._details, "replaces": first_entry}
        try:
            self._edit_all()
        except BaseException:
            with suppress(*REDIS_ERRORS):
                store.close()  # The interrupted call may have left a reply unread.
                details.update(changed=self._changed, interrupted=True)
                audit.add_entry(store, actor, self._action, details)
            raise
        audit.add_entry(store, actor, self._action, {**details, "changed": self._changed})
        return self._get_result()

    def _get_result(self) -> OperationResult:
        """Return the counts so far."""
        skipped = {**self._skipped, "age unknown": self.search.unknown_age}
        counts = {reason: len(jobs) for reason, jobs in skipped.items() if jobs}
        return OperationResult(self._changed, counts, sorted(self._unchanged_ids))

    def _count_all(self, applies_to_all: bool) -> None:
        """Count the jobs that the verb would change. Queued jobs are read only if their contents matter."""
        if applies_to_all and self.search.selector.get_conditions().keys() <= {"queue", "states"}:
            for part in self.search.parts:
                self._changed += sum(map(part.count_queued, part.queues))
                part.states -= {JobState.SCHEDULED, *QUEUED_STATES}
        for job in self.search:
            self._changed += len(self._plan([job]))

    def _edit_all(self) -> None:
        """Change the selected jobs of all partitions."""
        last_failures = [
            {
                queue: part.reader.get_last_failure_id(queue)
                for queue in (part.queues if JobState.FAILED in part.states else ())
            }
            for part in self.search.parts
        ]
        self._plan(self.search.iter_running())
        for part, own_failures in zip(self.search.parts, last_failures, strict=True):
            self._edit_partition(part, own_failures)

    def _edit_partition(
        self, search: PartitionSearch, last_failures: Mapping[str, str | None]
    ) -> None:
        """Change the selected jobs of all queues in a partition. *last_failures* has the newest failed job of each."""
        for queue in search.queues:
            editor = QueueEditor(search.store, queue, self._count)
            if last_id := last_failures.get(queue):
                for batch in search.reader.iter_failed(queue, last_id):
                    editor.apply(self._plan(search.select(queue, batch)))
            try:
                self._edit_queued(search, editor, queue)
            except BaseException:
                search.store.close()  # The interrupted call may have left a reply unread.
                raise
            finally:
                with suppress(*REDIS_ERRORS):
                    editor.release_hold()

    def _edit_queued(self, search: PartitionSearch, editor: QueueEditor, queue: str) -> None:
        """Change the selected jobs of a queue that are queued or scheduled, each tenant's in their order."""
        options, has_consumers = (
            search.options.get(queue, QueueOptions()),
            search.has_consumers(queue),
        )

        def plan(messages: Sequence[Message]) -> list[Edit]:
            edits = self._plan(search.select(queue, messages))
            # Removing the job that blocks an ordered sequence would let workers take the jobs behind it.
            if edits and (sequence := _get_blocked_sequence(queue, options, edits[0].message)):
                editor.hold(sequence)
            return edits

        has_tenants = options.tenant_header is not None
        is_classified = has_tenants and self._classify_if_needed(
            search, editor, queue, has_consumers
        )
        for lists in search.iter_subqueues(queue):
            editor.edit_lists(lists, plan)
        for lists in () if is_classified else search.iter_kombu_lists(queue):
            editor.edit_lists(lists, plan)
        for batch in search.iter_scheduled(queue):
            editor.apply(plan(batch))
        # Meanwhile, workers may have throttled jobs, or promoted scheduled ones.
        for lists in search.iter_subqueues(queue) if has_consumers else ():
            if aside := [each for each in lists if each.throttled_by or each.kind == "due"]:
                editor.edit_lists(aside, plan)

    def _classify_if_needed(
        self, search: PartitionSearch, editor: QueueEditor, queue: str, has_consumers: bool
    ) -> bool:
        """Classify a queue's new jobs if needed. Return whether Kombu's lists can be skipped."""
        # No selected job is in Kombu's lists. Classifying could change the state of others to a selected one.
        if not any(search.iter_kombu_lists(queue)):
            return True
        priorities = get_own_priorities(search.app, search.store, queue)
        lengths = [each.length for each in queries.get_kombu_lists(search.store, queue, priorities)]
        if not has_consumers and max(lengths, default=0) <= MAX_LREM_DEPTH:
            return False
        editor.classify(QueueSpec(queue, priorities), sum(lengths))
        return True

    def _plan(self, jobs: Iterable[Job]) -> list[Edit]:
        """Return the edits for some jobs, and note those that are skipped."""
        edits = []
        for job in jobs:
            message = job.stored
            decision = (
                "running" if isinstance(message, ReservedMessage) else self._verb(job, message)
            )
            if isinstance(decision, Edit):
                decision = self._route(job, decision)
            if isinstance(decision, Edit):
                edits.append(decision)
                self._unchanged_ids.discard(job.id)
            elif decision is not None and not self._was_changed(job):
                self._skipped[decision].add(get_fingerprint(message.raw))
        return edits

    def _route(self, job: Job, edit: Edit) -> Edit | str:
        """On a cluster, send an edit's replacement to a partition of its queue, or return why that is not possible."""
        partition_map = self._jobs.store.partition_map
        if partition_map is None or edit.queue is None:
            return edit
        if edit.queue == job.queue and job.partition in partition_map.get_partitions(job.queue):
            return edit
        raw = edit.message.raw
        marker = (
            UniqueMarker.from_envelope(parse_envelope(raw)) if UniqueMarker.may_be_in(raw) else None
        )
        partition = partition_map.choose(edit.queue, marker.key if marker else None)
        # Later calls look for the key where it is now, unless the mapping of their queue has changed.
        must_keep_key = job.unique and edit.queue != job.queue
        if partition == job.partition or (
            must_keep_key and job.partition in partition_map.get_partitions(edit.queue)
        ):
            return edit
        # The destination may have forgotten the revoke, since it had no such job.
        if job.is_revoked:
            return "revoked"
        task = self._tasks.get(job.task)
        if must_keep_key or (
            task
            and edit.queue != job.queue
            and get_limit_names(task, self._configured_limits)
            and partition not in get_task_partitions(task, partition_map)
        ):
            return "limit or unique key in another partition"
        return edit._replace(partition=partition)

    @cached_property
    def _tasks(self) -> dict[str | None, Task]:
        """The app's tasks by name."""
        app = self._jobs.app
        return {name: app.tasks[name] for name in import_task_names(app)}

    @cached_property
    def _configured_limits(self) -> Mapping[str, LimitRule]:
        """The task limits in the settings."""
        return load_settings(self._jobs.app.conf).limits.tasks

    def _was_changed(self, job: Job) -> bool:
        """Return whether a job that was selected by its id has been changed, after which it may be seen again."""
        return job.id in (self.search.selector.ids or ()) and job.id not in self._unchanged_ids

    def _count(self, changed: int) -> None:
        """Add to the number of changed jobs, and report the progress."""
        self._changed += changed
        if self._on_progress is not None:
            self._on_progress(self._changed)


def _describe_selector(selector: JobSelector) -> dict[str, object]:
    """Return a selector's conditions as JSON data of a bounded size."""
    conditions = selector.get_conditions()
    if selector.states:
        conditions["states"] = [state.value for state in JobState if state in selector.states]
    if selector.ids:
        ids = sorted(selector.ids)
        omitted = len(ids) - MAX_AUDITED_IDS
        conditions["ids"] = ids[:MAX_AUDITED_IDS] + (
            [f"and {omitted:,} more"] if omitted > 0 else []
        )
    return conditions
