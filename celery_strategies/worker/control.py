"""Remote control: Celery's own commands, which look at the slots first, and tell them afterwards what has changed."""

from __future__ import annotations

import time
from typing import Any

from celery.worker import state
from celery.worker.control import Panel, control_command, nok, ok

from celery_strategies.broker.keys import Limit
from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.pools.requests import make_request
from celery_strategies.publishing.limits import get_rate_limit
from celery_strategies.settings import parse_limit_rule

#: What ``rate_limit`` and ``time_limit`` change of a task.
LIMITS = ("rate_limit", "time_limit", "soft_time_limit")


@control_command(signature="[name=NAME | queue=QUEUE [tenant=TENANT]] [to=N] [rate=N/s] [burst=N]")
def limit(
    panel: Any, name: str = "", queue: str = "", tenant: str = "", **rule: Any
) -> dict[str, str]:
    """Limit tasks, a queue, or a tenant of it, for all workers. Without a rule, the settings decide again."""
    try:
        numbers: Any = parse_limit_rule("limit", rule) if rule else {}
    except ImproperlyConfigured as error:
        return nok(str(error))
    store = panel.consumer.pool.shared.store
    store.set_limit(Limit(name or tenant, *numbers), queue, "people" if rule else "nobody")
    return ok("the limit has changed")


class Commands:
    """Celery's remote control commands by name, as its mailbox looks them up."""

    def __init__(self, consumer: Any) -> None:
        self.consumer, self.pool = consumer, consumer.pool
        self.shared = consumer.pool.shared
        self._passed_on: set[str] = set()

    def __getitem__(self, name: str) -> Any:
        command = Panel.data[name]

        def run(panel: Any, **arguments: Any) -> Any:
            self.pool.show()
            if name in ("scheduled", "dump_schedule"):
                return self.scheduled()
            reply = command(panel, **arguments)
            self.pass_on(name, arguments)
            return reply

        return run

    def scheduled(self) -> list[dict[str, Any]]:
        """Return what waits for its ETA, as ``inspect scheduled`` does."""
        requests = [
            make_request(self.pool.app, self.pool.hostname, message)
            for queue in self.shared.queues
            for message in self.shared.store.delayed(queue.name)
        ]
        return [
            {
                "eta": request.eta and request.eta.isoformat(),
                "priority": 6,
                "request": request.info(),
            }
            for request in requests
        ]

    # Telling the slots

    def pass_on_all(self) -> None:
        """Tell the slots what holds, after the worker has connected."""
        # Redis remembers what was revoked before this worker started, or while it was cut off.
        state.revoked.update(self.shared.store.revoked())
        self.pass_on_revoked()
        self.pass_on_events()

    def pass_on(self, command: str, arguments: dict[str, Any]) -> None:
        """Tell the slots what a command has changed."""
        if command in ("revoke", "terminate", "hello"):
            self.pass_on_revoked()
        elif command == "revoke_by_stamped_headers":
            self.shared.orders.add(stamps=dict(state.revoked_stamps))
        elif command in ("rate_limit", "time_limit"):
            task = self.pool.app.tasks.get(arguments.get("task_name"))
            if task is not None:
                changed = {name: getattr(task, name) for name in LIMITS}
                self.shared.orders.add(task=task.name, set=changed)
                self.shared.store.set_limit(get_rate_limit(task))
        elif command in ("enable_events", "disable_events"):
            self.pass_on_events()

    def pass_on_revoked(self) -> None:
        new = set(state.revoked) - self._passed_on
        if new:
            self._passed_on |= new
            self.shared.store.revoke(new, time.time() + state.REVOKE_EXPIRES)
            self.shared.orders.add(revoked=list(new))

    def pass_on_events(self) -> None:
        dispatcher = self.consumer.event_dispatcher
        is_wanted = bool(
            dispatcher
            and dispatcher.enabled
            and (not dispatcher.groups or "task" in dispatcher.groups)
        )
        self.shared.orders.add(events=is_wanted)
