"""Change queues at run time: pauses, weights, limits, purges, the retention of failed jobs, and rollback."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property

from celery import Celery

from celery_strategies.admin.collect import collect_snapshot, get_own_priorities
from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.formatting import format_percent, format_rate
from celery_strategies.admin.jobs.api import Jobs
from celery_strategies.admin.models import JobSelector
from celery_strategies.admin.snapshot import INDEFINITELY, QUEUED_STATES, JobState, Queue, Snapshot
from celery_strategies.broker.constants import MAX_WEIGHT, MIN_WEIGHT
from celery_strategies.broker.models import LimitId, Retention
from celery_strategies.broker.operations import audit
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.operations.limits import get_overrides, get_paused_limits
from celery_strategies.cluster.partitions import DEFAULT_PARTITION
from celery_strategies.cluster.routes import validate_override
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import StrategiesError, suggest_name
from celery_strategies.publishing.limits import get_limit_names, matches_limit_name
from celery_strategies.settings import (
    ALL_TENANTS,
    LimitRule,
    load_settings,
    validate_name,
    validate_task_rule,
)

TASK_HINT = (
    "For a task, use `pause --task {task}`, `limit --name {task}` or `jobs delete --task {task}`"
)


def validate_weight(weight: float | None) -> None:
    """Raise ValueError if a fair-share weight is out of range. None, which clears an override, is valid."""
    if weight is not None and not MIN_WEIGHT <= float(weight) <= MAX_WEIGHT:
        raise ValueError(f"the weight must be a number from {MIN_WEIGHT:f} to {MAX_WEIGHT:.0f}")


class Control:
    """Validated changes to queues. Each applies to all workers from their next fetch, and is in the audit log.

    Names are checked against a snapshot that is taken on creation, so instances should be short-lived. Every method
    that takes a queue raises the errors of `get_queue`. On a cluster, a change is made in one partition after another.
    If one of them is unreachable, the method raises, and can be called again.

    Args:
        app: The Celery app.
        store: A connection from [`connect`][celery_strategies.admin.connect].
        actor: Whom the audit log names. By default, the user of this process.

    Example:
        ```python
        with connect(app) as store:
            Control(app, store).set_weight("reports", "acme", 3)
        ```
    """

    def __init__(self, app: Celery, store: PartitionStore, actor: Actor | None = None) -> None:
        self.app = app
        self.store = store
        self.actor = actor or Actor.for_current_user()
        self.snapshot: Snapshot = collect_snapshot(app, store)

    @cached_property
    def _task_names(self) -> set[str]:
        """The tasks that the app or a worker knows, that have run, or that are paused."""
        return {*import_task_names(self.app), *self.snapshot.tasks} - {""}

    def get_queue(self, name: str, tenant: str | None = None) -> Queue:
        """Return a queue, after checking that it can have the given tenant.

        Args:
            name: The queue name.
            tenant: A tenant name, or None to skip the check.

        Raises:
            StrategiesError: The queue is unknown, the queue has no tenants, or the tenant is really a task.
            ValueError: The tenant name is invalid.
        """
        if name not in self.snapshot.queues and name in self._task_names:
            raise StrategiesError(f"{name} is a task, not a queue. {TASK_HINT.format(task=name)}")
        queue = self.snapshot.get_queue(name)
        if tenant is not None:
            validate_name(tenant)
            if tenant not in queue.tenants and tenant in self._task_names:
                hint = TASK_HINT.format(task=tenant)
                raise StrategiesError(f"{tenant} is a task, not a tenant of {name}. {hint}")
            if not queue.has_tenants:
                raise StrategiesError(
                    f"{name} has no tenants: set strategies_fair_share and restart its workers"
                )
        return queue

    def _get_stores(self, queue: str | None = None) -> list[PartitionStore]:
        """Return the stores of the partitions that have a queue, or of all partitions."""
        if queue is None or not self.snapshot.partitions:
            return self.store.partitions.get_all()
        return [
            self.store.partitions.get(name)
            for name, partition in self.snapshot.partitions.items()
            if queue in (partition.snapshot.queues if partition.snapshot else partition.queues)
        ]

    def pause(self, queue: str, tenant: str | None = None, until_ms: int = INDEFINITELY) -> None:
        """Stop starting jobs. Running jobs continue, except the resumable ones of a paused tenant.

        Args:
            queue: The queue name.
            tenant: Pause only this tenant. None pauses the whole queue.
            until_ms: When to resume automatically, as a Unix time in milliseconds.
        """
        self.get_queue(queue, tenant)
        self.store.partitions.record()  # For resume(), in case the mapping changes.
        for store in self._get_stores(queue):
            store.pause(queue, tenant, until_ms)
        self._audit("pause", queue=queue, tenant=tenant, until_ms=until_ms)

    def resume(self, queue: str, tenant: str | None = None) -> bool:
        """End a pause.

        Args:
            queue: The queue name.
            tenant: The paused tenant. None ends the queue's own pause, but not those of its tenants.

        Returns:
            Whether there was a pause.

        Raises:
            StrategiesError: The tenant is paused in all queues. Nothing is changed: see `resume_tenant`.
        """
        state = self.get_queue(queue, tenant)
        if tenant in self.snapshot.tenant_pauses:
            raise StrategiesError(
                f"{tenant} is paused in all queues, so it cannot be resumed in {queue} alone. "
                f"End that pause first, with `resume --tenant {tenant}`"
            )
        target = state if tenant is None else state.tenants.get(tenant)
        # A partition that once had the queue must not keep a pause, which would apply if the queue returns.
        unreachable = {name for name, each in self.snapshot.partitions.items() if each.error}
        others = [store for store in self._get_stores() if store.partition not in unreachable]
        for store in dict.fromkeys([*others, *self._get_stores(queue)]):
            store.resume(queue, tenant)
        self._audit("resume", queue=queue, tenant=tenant)
        return target is not None and target.limit.paused_until_ms is not None

    def pause_tenant(self, tenant: str, until_ms: int = INDEFINITELY) -> None:
        """Stop starting the jobs of a tenant or group in all queues, also in those that appear later.

        Resumable jobs yield, and others continue. The pause is independent of the tenant's pauses in single queues.

        Args:
            tenant: The tenant name. The tenant need not have any jobs.
            until_ms: When to resume automatically, as a Unix time in milliseconds.

        Raises:
            StrategiesError: The name is that of a task, and of no known tenant.
            ValueError: The tenant name is invalid.
        """
        tenant = self._validate_tenant(tenant)
        self.store.partitions.record()  # For resume_tenant(), in case the mapping changes.
        for store in self._get_stores():
            store.pause_tenant(tenant, until_ms)
        self._audit("pause", tenant=tenant, until_ms=until_ms)

    def _validate_tenant(self, tenant: str | None) -> str:
        """Return a tenant's name. Raise if it is invalid, or is that of a task and of no known tenant."""
        name = validate_name(tenant)
        is_known = any(name in queue.tenants for queue in self.snapshot.queues.values())
        if not is_known and name in self._task_names:
            raise StrategiesError(f"{name} is a task, not a tenant. {TASK_HINT.format(task=name)}")
        return name

    def resume_tenant(self, tenant: str) -> bool:
        """End the pause of a tenant in all queues. Its pauses in single queues stay.

        Args:
            tenant: The tenant name.

        Returns:
            Whether there was a pause in all queues.

        Raises:
            ValueError: The tenant name is invalid.
        """
        tenant = validate_name(tenant)
        for store in self._get_stores():
            store.pause_tenant(tenant, 0)
        self._audit("resume", tenant=tenant)
        return tenant in self.snapshot.tenant_pauses

    def find_queues_pausing(self, tenant: str) -> list[str]:
        """Return the queues in which a tenant has a pause that `resume_tenant` does not end.

        Args:
            tenant: The tenant name.
        """
        return sorted(
            {
                limit_id.queue
                for store in self._get_stores()
                for limit_id in get_paused_limits(get_overrides(store), self.snapshot.now_ms)
                if limit_id.queue and limit_id == LimitId.for_tenant(limit_id.queue, tenant)
            }
        )

    def pause_task(self, task: str, until_ms: int = INDEFINITELY) -> None:
        """Stop starting the jobs of a task, in all queues. Running jobs continue.

        Workers set the jobs aside as they fetch them, and only then count them as paused. Such a job blocks no other,
        except those behind it in its group or in a queue with a single active consumer.

        Args:
            task: The task name.
            until_ms: When to resume automatically, as a Unix time in milliseconds.

        Raises:
            StrategiesError: Neither the app nor any worker knows the task.
        """
        self._require_task(task)
        for store in self._get_stores():
            store.pause_task(task, until_ms)
        self._audit("pause", task=task, until_ms=until_ms)

    def resume_task(self, task: str) -> bool:
        """End the pause of a task, or a back-off of the whole task.

        Args:
            task: The task name.

        Returns:
            Whether there was either.

        Raises:
            StrategiesError: The task is unknown, and not paused.
        """
        self._require_task(task)
        for store in self._get_stores():
            store.resume_task(task)
        self._audit("resume", task=task)
        limit = self.snapshot.task_limits.get(LimitId.for_task_pause(task))
        return limit is not None and bool(limit.paused_until_ms or limit.backoff_until_ms)

    def _require_task(self, task: str) -> None:
        """Raise StrategiesError for an unknown task."""
        if not task or (task not in self.snapshot.tasks and task not in self._task_names):
            raise StrategiesError(f"unknown task {task}; {suggest_name(task, self._task_names)}")

    def set_weight(self, queue: str, tenant: str, weight: float | None) -> None:
        """Override a tenant's fair-share weight, also for jobs that are already queued.

        Args:
            queue: The queue name.
            tenant: The tenant name.
            weight: The new weight. None restores the weight from the message headers.

        Raises:
            ValueError: The weight is out of range.
        """
        validate_weight(weight)
        self.get_queue(queue, tenant)
        for store in self._get_stores(queue):
            store.set_weight(queue, tenant, weight)
        self._audit(
            "set weight", queue=queue, tenant=tenant, weight=weight, reset=weight is None or None
        )

    def set_limit(self, queue: str | None, tenant: str | None, rule: LimitRule | None) -> None:
        """Override the limit of a queue or tenant.

        Args:
            queue: The queue name, or None to count a tenant's jobs in all queues.
            tenant: A tenant name, ``"*"`` for each tenant without its own limit, or None for the whole queue.
            rule: The new rule, such as ``LimitRule(concurrency=5)`` or ``LimitRule(percent=75)``. None restores the
                configured one.

        Raises:
            ImproperlyConfigured: The queue is spread over several partitions, and the rule is not just a percentage.
            ValueError: The rule's concurrency or percentage is invalid.
        """
        if queue is None:
            tenant = self._validate_tenant(tenant)
        else:
            self.get_queue(queue, None if tenant == ALL_TENANTS else tenant)
        self._override_limit(LimitId.for_selection(queue, tenant), rule)
        self._audit("set limit", queue=queue, tenant=tenant, **_describe_rule(rule))

    def set_task_limit(self, name: str, rule: LimitRule | None) -> None:
        """Override a task limit.

        Args:
            name: The limit's name, including its key if it has one, as in ``proj.sync[acme]``.
            rule: The new rule. None restores the one from the code or the settings.

        Raises:
            StrategiesError: The limit is not in use, and no task of the app declares it.
            ImproperlyConfigured: The rule has a percentage.
        """
        validate_task_rule("limit", rule or LimitRule())
        known = {
            limit.name for limit in self.snapshot.task_limits.values() if not limit.id.paused_task
        }
        if name not in known:
            self.app.loader.import_default_modules()  # Registers the app's tasks.
            configured = load_settings(self.app.conf).limits
            known.update(*(get_limit_names(task, configured) for task in self.app.tasks.values()))
        if not any(matches_limit_name(name, each) for each in known):
            raise StrategiesError(f"unknown task limit {name}; {suggest_name(name, known)}")
        self._override_limit(LimitId.for_task(name), rule)
        self._audit("set limit", name=name, **_describe_rule(rule))

    def _override_limit(self, limit: LimitId, rule: LimitRule | None) -> None:
        """Set or clear an override, unless the rule would apply separately in several partitions."""
        _validate_concurrency(rule or LimitRule())
        if rule is not None and self.store.partitions.map is not None:
            import_task_names(self.app)  # The routes of the tasks decide.
            validate_override(self.app, self.store.partitions.map, limit, rule)
        for store in self._get_stores(limit.queue):
            store.override_limit(limit, rule)

    def purge(self, queue: str, tenant: str | None = None) -> int:
        """Delete waiting, scheduled, throttled and paused jobs. Running and failed jobs stay.

        Args:
            queue: The queue name.
            tenant: Delete only this tenant's jobs. None purges the whole queue.

        Returns:
            The number of jobs deleted.
        """
        self.get_queue(queue, tenant)
        if tenant is not None:
            selector = JobSelector(
                queue=queue, tenant=tenant, states=[JobState.SCHEDULED, *QUEUED_STATES]
            )
            return Jobs(self.app, self.store, self.actor).delete(selector).changed
        priorities = get_own_priorities(self.app, self.store, queue)
        deleted = sum(store.purge(queue, priorities) for store in self._get_stores(queue))
        self._audit("purge", queue=queue, changed=deleted)
        return deleted

    def roll_back(self, queue: str) -> int:
        """Move all jobs of a queue back to Kombu's lists, where stock workers find them.

        The jobs of dead workers are recovered first. If no worker is left at all, the package's Redis Functions are
        deleted, too.

        Args:
            queue: The queue name.

        Returns:
            The number of jobs moved.

        Raises:
            StrategiesError: A worker with ``-P strategies`` consumes the queue, and would undo the rollback. Or
                the queue is not in the default partition of a cluster.
        """
        state = self.get_queue(queue)
        if names := ", ".join(worker.name for worker in state.consumers + state.standby):
            raise StrategiesError(f"{queue} still has consumers: stop {names} first")
        partitions = self.snapshot.partitions.values()
        if any(
            queue in (*each.queues, *each.left_behind)
            for each in partitions
            if each.name != DEFAULT_PARTITION
        ):
            raise StrategiesError(
                f"stock workers read only the default partition: remove {queue} from the partitions, and drain "
                "its former ones first, as `celery strategies doctor` says"
            )
        for worker in self.snapshot.workers:
            if not worker.is_alive:
                store = self.store.partitions.get(self.snapshot.get_partition_name(worker))
                # No stock worker would report the worker's started jobs after their grace period.
                has_jobs = any(job.queue == queue for job in worker.running_jobs)
                store.unregister(worker.id, only_if_stale=not has_jobs)
        options = replace(
            state.options,
            tenant_header=None,
            weight_header=None,
            concurrency_header=None,
            queue_limit=None,
            tenant_limits={},
            tenant_default_limit=None,
            stop_at_failure=False,
        )
        self.store.set_queue_options(queue, options)
        total = 0
        while moved := self.store.rollback(queue):
            total += moved
        self._audit("rollback", queue=queue, changed=total)
        if moved is None:
            raise StrategiesError(f"a worker has just started to consume {queue}: stop it first")
        if not any(worker.is_alive for worker in self.snapshot.workers):
            for store in self.store.partitions.get_all():
                store.delete_functions()
        return total

    def set_retention(self, retention: Retention) -> None:
        """Change how many failed jobs are kept, and drop the surplus now.

        Args:
            retention: The new limits.

        Raises:
            ValueError: A limit is not an integer from 0 to 10**15.
        """
        for name, value in retention._asdict().items():
            if name == "max_bytes" and value is None:
                continue
            if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= 10**15:
                raise ValueError(f"{name} = {value!r}: must be an integer from 0 to 10**15")
        for store in self._get_stores():
            store.set_retention(retention, self.snapshot.queues)
        self._audit("set retention", **retention._asdict())

    def _audit(self, action: str, **details: object) -> None:
        """Record a change in the audit log."""
        audit.add_entry(self.store, self.actor, action, details)


def _validate_concurrency(rule: LimitRule) -> None:
    """Raise ValueError for a concurrency or a percentage that the scripts would ignore."""
    if not isinstance(rule.concurrency, int | None):
        raise ValueError("concurrency must be an integer. For a share of the slots, set percent")
    if rule.percent is not None and (rule.concurrency is not None or not 0 < rule.percent <= 100):
        raise ValueError("percent must be above 0 and at most 100, and excludes concurrency")


def _describe_rule(rule: LimitRule | None) -> dict[str, object]:
    """Return a limit's rule for the audit log."""
    if rule is None:
        return {"reset": True}
    burst = rule.burst if rule.interval_ms else None
    to = rule.concurrency if rule.percent is None else format_percent(rule.percent)
    return {"to": to, "rate": format_rate(rule.interval_ms), "burst": burst}
