"""Change queues at run time: pauses, weights, limits, purges, dead letters and rollback."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import replace

from celery import Celery

from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.dead_letters import DeadLetter, iter_dead_letters
from celery_strategies.admin.snapshot import INDEFINITELY, Queue
from celery_strategies.broker import maintenance
from celery_strategies.broker.models import LimitId
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError, suggest_name
from celery_strategies.publishing.limits import get_limit_names
from celery_strategies.publishing.sender import get_used_priorities
from celery_strategies.publishing.tenant import MAX_WEIGHT, MIN_WEIGHT
from celery_strategies.settings import ALL_TENANTS, LimitRule, load_settings, validate_name


def validate_weight(weight: float | None) -> None:
    """Raise ValueError if a fair-share weight is out of range. None, which clears an override, is valid."""
    if weight is not None and not MIN_WEIGHT <= float(weight) <= MAX_WEIGHT:
        raise ValueError(f"the weight must be a number from {MIN_WEIGHT:f} to {MAX_WEIGHT:.0f}")


class Control:
    """Validated changes to queues. A change applies to all workers from their next fetch.

    Names are checked against a snapshot that is taken on creation, so instances should be short-lived. Every method
    that takes a queue raises the errors of :meth:`get_queue`.

    Args:
        app: The Celery app.
        store: A connection from :func:`~celery_strategies.admin.connect`.

    Example:
        ```python
        with connect(app) as store:
            Control(app, store).set_weight("reports", "acme", 3)
        ```
    """

    def __init__(self, app: Celery, store: Store) -> None:
        self.app = app
        self.store = store
        self.snapshot = collect_snapshot(app, store)

    def get_queue(self, name: str, tenant: str | None = None) -> Queue:
        """Return a queue, after checking that it can have the given tenant.

        Args:
            name: The queue name.
            tenant: A tenant name, or None to skip the check.

        Raises:
            StrategiesError: The queue is unknown, or a tenant is given but the queue has no tenants.
            ValueError: The tenant name is invalid.
        """
        queue = self.snapshot.get_queue(name)
        if tenant is not None:
            validate_name(tenant)
            if not queue.has_tenants:
                raise StrategiesError(
                    f"{name} has no tenants: set strategies_fair_share and restart its workers"
                )
        return queue

    def pause(self, queue: str, tenant: str | None = None, until_ms: int = INDEFINITELY) -> None:
        """Stop starting jobs. Running jobs continue.

        Args:
            queue: The queue name.
            tenant: Pause only this tenant. None pauses the whole queue.
            until_ms: When to resume automatically, as a Unix time in milliseconds.
        """
        self.get_queue(queue, tenant)
        self.store.pause(queue, tenant, until_ms)

    def resume(self, queue: str, tenant: str | None = None) -> None:
        """End a pause.

        Args:
            queue: The queue name.
            tenant: The paused tenant. None ends the queue's own pause, but not those of its tenants.
        """
        self.get_queue(queue, tenant)
        self.store.resume(queue, tenant)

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
        self.store.set_weight(queue, tenant, weight)

    def set_limit(self, queue: str, tenant: str | None, rule: LimitRule | None) -> None:
        """Override the limit of a queue or tenant.

        Args:
            queue: The queue name.
            tenant: A tenant name, ``"*"`` for each tenant without its own limit, or None for the whole queue.
            rule: The new rule. None restores the configured one.
        """
        self.get_queue(queue, None if tenant == ALL_TENANTS else tenant)
        self.store.override_limit(LimitId.for_selection(queue, tenant), rule)

    def set_task_limit(self, name: str, rule: LimitRule | None) -> None:
        """Override a task limit.

        Args:
            name: The limit's name, including its key if it has one, as in ``proj.sync[acme]``.
            rule: The new rule. None restores the one from the code or the settings.

        Raises:
            StrategiesError: The limit is not in use, and no task of the app declares it.
        """
        known = {limit.name for limit in self.snapshot.task_limits.values()}
        if name not in known:
            self.app.loader.import_default_modules()  # Registers the app's tasks.
            configured = load_settings(self.app.conf).limits.tasks
            known.update(*(get_limit_names(task, configured) for task in self.app.tasks.values()))
        if not known & {name, re.sub(r"\[.+\]$", "[KEY]", name)}:
            raise StrategiesError(f"unknown task limit {name}; {suggest_name(name, known)}")
        self.store.override_limit(LimitId.for_task(name), rule)

    def purge(self, queue: str, tenant: str | None = None) -> int:
        """Delete waiting, scheduled, throttled and paused jobs. Running jobs and dead letters stay.

        Args:
            queue: The queue name.
            tenant: Delete only this tenant's jobs. None purges the whole queue.

        Returns:
            The number of jobs deleted.
        """
        header = self.get_queue(queue, tenant).options.tenant_header
        steps = (self.app.conf.broker_transport_options or {}).get("priority_steps")
        priorities = self.store.keys.get_own_priorities(get_used_priorities(self.app, queue, steps))
        if tenant is None:
            return self.store.purge(queue, priorities)
        assert header is not None  # Checked by get_queue.
        return maintenance.purge_tenant(self.store, queue, tenant, header, priorities)

    def roll_back(self, queue: str) -> int:
        """Move all jobs of a queue back to Kombu's lists, where stock workers find them.

        The jobs of dead workers are recovered first.

        Args:
            queue: The queue name.

        Returns:
            The number of jobs moved.

        Raises:
            StrategiesError: A worker with ``-P strategies`` consumes the queue, and would undo the rollback.
        """
        state = self.get_queue(queue)
        if names := ", ".join(worker.name for worker in state.consumers + state.standby):
            raise StrategiesError(f"{queue} still has consumers: stop {names} first")
        for worker in self.snapshot.workers:
            if not worker.is_alive:
                self.store.unregister(worker.id, only_if_stale=True)
        options = replace(
            state.options,
            tenant_header=None,
            weight_header=None,
            queue_limit=None,
            tenant_limits={},
            tenant_default_limit=None,
        )
        self.store.set_queue_options(queue, options)
        total = 0
        while moved := self.store.rollback(queue):
            total += moved
        if moved is None:
            raise StrategiesError(f"a worker has just started to consume {queue}: stop it first")
        return total

    def select_dead_letters(
        self, queue: str | None = None, ids: Collection[str] | None = None
    ) -> list[DeadLetter]:
        """Select dead letters to list, retry or discard.

        Args:
            queue: The queue name, or None for all queues.
            ids: Task ids or entry ids, or None for all dead letters.

        Returns:
            The dead letters, oldest first within each queue.

        Raises:
            StrategiesError: One of the ids matches no dead letter.
        """
        letters = [
            letter
            for selected in self.snapshot.select_queues(queue)
            for letter in iter_dead_letters(self.store, selected.name)
        ]
        if ids is None:
            return letters
        if unknown := set(ids).difference(
            *((letter.entry_id, letter.task_id) for letter in letters)
        ):
            raise StrategiesError(
                f"{queue or 'the broker'} has no dead letter {', '.join(sorted(unknown))}"
            )
        return [letter for letter in letters if letter.entry_id in ids or letter.task_id in ids]

    def retry_dead_letters(self, letters: Iterable[DeadLetter]) -> int:
        """Move dead letters to the back of their queues.

        Args:
            letters: The result of :meth:`select_dead_letters`.

        Returns:
            The number requeued, which excludes any that no longer exist.
        """
        return sum(
            self.store.retry_dead_letter(letter.queue, letter.entry_id) for letter in letters
        )

    def discard_dead_letters(self, letters: Iterable[DeadLetter]) -> int:
        """Delete dead letters.

        Args:
            letters: The result of :meth:`select_dead_letters`.

        Returns:
            The number deleted, which excludes any that no longer exist.
        """
        return sum(
            maintenance.delete_dead_letter(self.store, letter.queue, letter.entry_id)
            for letter in letters
        )
