"""Format counts, times and names for messages."""

from __future__ import annotations

from datetime import datetime

from celery_strategies.admin.snapshot import INDEFINITELY
from celery_strategies.broker.models import LimitId


def format_count(count: int, noun: str = "job") -> str:
    """Format a count with a pluralized noun, such as ``1 job`` or ``1,200 jobs``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_duration(seconds: float) -> str:
    """Format a duration, such as ``3.2 s`` or ``14 min``."""
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(0, seconds):.1f} s"


def format_rate(interval_ms: float) -> str | None:
    """Format the time between two starts as a Celery rate, such as ``10/m``. Return None for 0."""
    if not interval_ms:
        return None
    for unit, unit_ms in (("s", 1000), ("m", 60_000)):
        if interval_ms <= unit_ms:
            return f"{unit_ms / interval_ms:g}/{unit}"
    return f"{3_600_000 / interval_ms:g}/h"


def format_pause(until_ms: int) -> str:
    """Describe a pause that ends at a Unix time in milliseconds, in the local time zone."""
    if until_ms >= INDEFINITELY:
        return "paused indefinitely"
    end = datetime.fromtimestamp(until_ms / 1000).astimezone()
    return f"paused until {end:%Y-%m-%d %H:%M:%S %Z}"


def format_tenant(name: str | None) -> str:
    """Return a tenant's name, or a placeholder for jobs without a tenant."""
    return name or "(no tenant)"


def format_limit_name(limit_id: LimitId) -> str:
    """Return the name of a task limit or a queue, or ``acme in reports`` for a tenant."""
    if limit_id.scope == "retry":
        priority, _, tenant = str(limit_id.name).partition(":")
        return (
            f"the retry delay of {format_tenant(tenant)} in {limit_id.queue} (priority {priority})"
        )
    return " in ".join(filter(None, (limit_id.name, limit_id.queue)))
