"""Apply one change to all jobs that a selector matches, in small atomic steps beside running workers."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TypeAlias

from celery import Celery

from celery_strategies.admin.collect import get_own_priorities
from celery_strategies.admin.jobs.search import Search, StoreSearch
from celery_strategies.admin.models import Job, JobSelector, OperationResult
from celery_strategies.admin.snapshot import QUEUED_STATES, JobState
from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.constants import MAX_LREM_DEPTH
from celery_strategies.broker.models import LimitId, QueueOptions, QueueSpec
from celery_strategies.broker.operations import audit, queries
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.operations.browse import (
    Message,
    QueuedMessage,
    ReservedMessage,
    get_fingerprint,
)
from celery_strategies.broker.operations.editing import Edit, QueueEditor, StoredMessage
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import StrategiesError

#: The audit log names up to this many ids.
MAX_AUDITED_IDS = 20

#: Receives the number of jobs that an operation has changed so far.
ProgressCallback: TypeAlias = Callable[[int], object]
#: Returns how to change a job, why to skip it, or None if the operation does not concern it.
EditFunction: TypeAlias = Callable[[Job, StoredMessage], Edit | str | None]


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


class Operation:
    """Apply an edit function to the selected jobs in some states, and record that in the audit log."""

    def __init__(
        self,
        app: Celery,
        store: PartitionStore,
        actor: Actor,
        name: str,
        selector: JobSelector,
        states: set[JobState],
        **details: object,
    ) -> None:
        if not (selected_states := selector.get_states() & states):
            changeable = states if name == "cancel" else states - {JobState.RUNNING}
            names = ", ".join(state.value for state in JobState if state in changeable)
            raise StrategiesError(f"{name} applies only to jobs that are {names}")
        thorough = not (name == "cancel" and selector.ids)  # That scans only if it misses a job.
        self.search = Search(
            app, store, selector.replace(states=selected_states), thorough=thorough
        )
        self.app, self.store, self._actor = app, store, actor
        self._action = f"{name} jobs"
        self._details = {**describe_selector(selector), **details}
        self._changed = 0
        self.warnings = Counter[str]()
        self._unchanged_ids = set(selector.ids or ())
        #: Fingerprints by reason, because a job may be seen twice.
        self._skipped = defaultdict[str, set[str]](set)

    def run(
        self,
        edit: EditFunction,
        dry_run: bool,
        on_progress: ProgressCallback | None,
        *,
        applies_to_all: bool = False,
    ) -> OperationResult:
        """Change the jobs, or with *dry_run* only count them. *applies_to_all* says that no queued job is skipped."""
        self._edit, self._on_progress = edit, on_progress
        if dry_run:
            self._count_all(applies_to_all)
            return self._get_result()
        first_entry = self.audit(unfinished=True)
        try:
            self._edit_all()
        except BaseException:
            with suppress(*REDIS_ERRORS):
                self.store.close()  # The interrupted call may have left a reply unread.
                self.audit(replaces=first_entry, changed=self._changed, interrupted=True)
            raise
        self.audit(replaces=first_entry, changed=self._changed)
        return self._get_result()

    def audit(self, **details: object) -> str | None:
        """Record the operation in the audit log, and return the entry's id."""
        return audit.add_entry(self.store, self._actor, self._action, self._details | details)

    def _get_result(self) -> OperationResult:
        """Return the counts so far."""
        skipped = {**self._skipped, "age unknown": self.search.unknown_age}
        counts = {reason: len(jobs) for reason, jobs in skipped.items() if jobs}
        return OperationResult(
            self._changed, counts, sorted(self._unchanged_ids), dict(self.warnings)
        )

    def _count_all(self, applies_to_all: bool) -> None:
        """Count the jobs that the edit function would change. Queued jobs are read only if their contents matter."""
        if applies_to_all and self.search.selector.get_conditions().keys() <= {"queue", "states"}:
            for part in self.search.parts:
                self._changed += sum(map(part.count_queued, part.queues))
                part.states -= {JobState.SCHEDULED, *QUEUED_STATES}
        for job in self.search:
            self._changed += len(self._plan([job]))

    def _edit_all(self) -> None:
        """Change the selected jobs of all partitions."""
        last_failures = [part.get_last_failure_ids() for part in self.search.parts]
        self._plan(self.search.iter_running())
        for part, own_failures in zip(self.search.parts, last_failures, strict=True):
            self._edit_store(part, own_failures)

    def _edit_store(self, search: StoreSearch, last_failures: Mapping[str, str | None]) -> None:
        """Change the selected jobs of all queues in a partition. *last_failures* has the newest failed job of each."""
        for queue in search.queues:
            editor = QueueEditor(search.store, queue, self._count)
            try:
                self._edit_queued(search, editor, queue)
            except BaseException:
                search.store.close()  # The interrupted call may have left a reply unread.
                raise
            finally:
                with suppress(*REDIS_ERRORS):
                    editor.release_hold()
            # Last, because removing a failed job may let workers take the jobs that have stopped behind it.
            if last_id := last_failures.get(queue):
                for batch in search.reader.iter_failed(queue, last_id):
                    editor.apply(self._plan(search.select(queue, batch)))

    def _edit_queued(self, search: StoreSearch, editor: QueueEditor, queue: str) -> None:
        """Change the selected jobs of a queue that are queued or scheduled, each tenant's in their order."""
        options = search.options.get(queue, QueueOptions())

        def plan(messages: Sequence[Message]) -> list[Edit]:
            edits = self._plan(search.select(queue, messages))
            # Removing the job that blocks an ordered sequence would let workers take the jobs behind it.
            if edits and (sequence := _get_blocked_sequence(queue, options, edits[0].message)):
                editor.hold(sequence)
            return edits

        has_tenants = options.tenant_header is not None
        is_classified = has_tenants and self._classify_if_needed(search, editor, queue)
        for lists in search.iter_subqueues(queue):
            editor.edit_lists(lists, plan)
        if not is_classified:
            for lists in search.iter_kombu_lists(queue):
                editor.edit_lists(lists, plan)
        for batch in search.iter_scheduled(queue):
            editor.apply(plan(batch))
        # Meanwhile, workers may have throttled jobs, or promoted scheduled ones.
        if search.has_consumers(queue):
            for lists in search.iter_subqueues(queue):
                if aside := [each for each in lists if each.throttled_by or each.kind == "due"]:
                    editor.edit_lists(aside, plan)

    def _classify_if_needed(self, search: StoreSearch, editor: QueueEditor, queue: str) -> bool:
        """Classify a queue's new jobs if needed. Return whether Kombu's lists can be skipped."""
        # No selected job is in Kombu's lists. Classifying could change the state of others to a selected one.
        if not any(search.iter_kombu_lists(queue)):
            return True
        priorities = get_own_priorities(search.app, search.store, queue)
        lengths = [each.length for each in queries.get_kombu_lists(search.store, queue, priorities)]
        if not search.has_consumers(queue) and max(lengths, default=0) <= MAX_LREM_DEPTH:
            return False
        editor.classify(QueueSpec(queue, priorities), sum(lengths))
        return True

    def _plan(self, jobs: Iterable[Job]) -> list[Edit]:
        """Return the edits for some jobs, and note those that are skipped."""
        edits = []
        for job in jobs:
            message = job.stored
            decision = (
                "running" if isinstance(message, ReservedMessage) else self._edit(job, message)
            )
            if isinstance(decision, Edit):
                edits.append(decision)
                self._unchanged_ids.discard(job.id)
            elif decision is not None and not self._was_changed(job):
                self._skipped[decision].add(get_fingerprint(message.raw))
        return edits

    def _was_changed(self, job: Job) -> bool:
        """Return whether a job that was selected by its id has been changed, after which it may be seen again."""
        return job.id in (self.search.selector.ids or ()) and job.id not in self._unchanged_ids

    def _count(self, changed: int) -> None:
        """Add to the number of changed jobs, and report the progress."""
        self._changed += changed
        if self._on_progress is not None:
            self._on_progress(self._changed)


def describe_selector(selector: JobSelector) -> dict[str, object]:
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
