"""What people can change from the page."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery_strategies.admin import dead
from celery_strategies.admin.steer import purge
from celery_strategies.admin.system import FOREVER, System
from celery_strategies.broker.keys import Limit
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError
from celery_strategies.publishing.tenant import MAX_WEIGHT, MIN_WEIGHT
from celery_strategies.settings import parse_limit_rule, validate_name

#: The methods of :class:`Steering` that a browser can call.
ACTIONS = ("pause", "resume", "weight", "limit", "purge", "retry", "discard")


class Steering:
    """One change, as somebody has asked for it. Each method returns what the log says of it.

    They raise StrategiesError, ValueError or ImproperlyConfigured for what makes no sense.
    """

    def __init__(
        self, store: Store, system: System, queue: str, tenant: str, value: Mapping[str, Any]
    ) -> None:
        self.store, self.value = store, value
        # Only a limit of tasks has no queue.
        self.queue = system.queue(queue) if queue or not value.get("task") else None
        self.name, self.tenant = queue, validate_name(tenant) if tenant else ""
        if tenant and not (self.queue and self.queue.has_tenants):
            raise StrategiesError(f"{queue} has no tenants")

    def pause(self) -> dict[str, Any]:
        until = float(self.value.get("until") or FOREVER)
        self.store.pause(self.name, self.tenant, until)
        return {"until": until}

    def resume(self) -> dict[str, Any]:
        self.store.pause(self.name, self.tenant, None)
        return {}

    def weight(self) -> dict[str, Any]:
        weight = self.value.get("weight")
        if weight is not None and not MIN_WEIGHT <= float(weight) <= MAX_WEIGHT:
            raise StrategiesError(f"a weight is a number from {MIN_WEIGHT:g} to {MAX_WEIGHT:g}")
        self.store.set_weight(self.name, validate_name(self.tenant), weight)
        return {"weight": weight}

    def limit(self) -> dict[str, Any]:
        rule = {name: self.value[name] for name in ("to", "rate", "burst") if self.value.get(name)}
        numbers: Any = parse_limit_rule("limit", rule) if rule else {}
        task = "" if self.queue else validate_name(self.value["task"])
        limit = Limit(task or self.tenant, *numbers)
        self.store.set_limit(limit, self.name, "people" if rule else "nobody")
        return {**rule, "task": task}

    def purge(self) -> dict[str, Any]:
        if not self.queue or not self.tenant:
            raise StrategiesError("name a tenant")
        return {"jobs": purge(self.store, self.queue, self.tenant)}

    def retry(self) -> dict[str, Any]:
        return {"jobs": dead.retry(self.store, self._letters())}

    def discard(self) -> dict[str, Any]:
        return {"jobs": dead.discard(self.store, self._letters())}

    def _letters(self) -> list[dead.DeadLetter]:
        if not self.value.get("all") and not self.value.get("entries"):
            raise StrategiesError("name dead letters, or all")
        return dead.choose(self.store, self.name, self.value.get("entries") or ())
