"""Words for numbers and times, as all commands have them."""

from __future__ import annotations

from datetime import datetime

from celery_strategies.admin.system import FOREVER


def count(number: int, thing: str = "job") -> str:
    """Return a number of things, such as ``1 job`` or ``1,200 jobs``."""
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def span(seconds: float) -> str:
    """Return a length of time, such as ``3.2 s`` or ``14 min``."""
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(0, seconds):.1f} s"


def rate(every: float) -> str:
    """Return a rate of one job in *every* milliseconds as Celery writes it, such as ``10/m``."""
    if not every:
        return ""
    unit, length = next(
        (unit for unit in (("s", 1000), ("m", 60_000)) if every <= unit[1]), ("h", 3_600_000)
    )
    return f"{length / every:g}/{unit}"


def pause(until: int) -> str:
    """Return what a pause is that ends *until* (ms since 1970), such as ``paused until 18:00:05``."""
    if until >= FOREVER:
        return "paused until somebody resumes it"
    return f"paused until {datetime.fromtimestamp(until / 1000).astimezone():%Y-%m-%d %H:%M:%S %Z}"
