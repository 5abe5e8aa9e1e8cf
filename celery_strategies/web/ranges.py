"""The time range of a page: one of ``PERIODS`` up to now, or the URL's ``from`` and ``to``."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from flask import request

from celery_strategies.web.history import PERIODS, Period

#: A chart begins at its first point, but spans at least this many.
MIN_POINTS = 12


@dataclass(frozen=True)
class TimeRange:
    """The points from ``start`` until before ``end``. Times are Unix timestamps in seconds."""

    start: int
    end: int
    #: The finest period that still has these points.
    period: Period
    #: The key of ``PERIODS`` that the user has chosen, or None for a range with its own start.
    name: str | None

    @property
    def parameters(self) -> dict[str, str | None]:
        """The URL parameters with which another page shows the same range."""
        if self.name:
            return {"period": self.name}
        return {name: request.args.get(name) for name in ("from", "to")}

    def get_axis(self, times: list[int]) -> list[int]:
        """Return the ends of the time axis of a chart with these points."""
        if not self.name:
            return [self.start, self.end]
        return [min([self.end - MIN_POINTS * self.period.resolution, *times]), self.end]


def parse_range(now: int, default: str, first_time: int | None) -> TimeRange:
    """Return the range in the URL, widened to whole points.

    Args:
        now: The time of the snapshot.
        default: The period of a URL that names none.
        first_time: When the history begins, if it is known. A young history is shown with finer points.
    """
    start, end, name = _parse_time("from"), _parse_time("to"), None
    if start is None:
        if end is not None:
            raise ValueError("to needs from")
        name = request.args.get("period") or default
        if name not in PERIODS:
            raise ValueError(f"period must be one of {', '.join(PERIODS)}")
        start = now - PERIODS[name].seconds
    end = now + 1 if end is None else min(end, now + 1)
    if start >= end:
        raise ValueError("from must be in the past, and before to")
    periods, age = list(PERIODS.values()), now - max(start, first_time or 0)
    period = next((each for each in periods if each.seconds >= age), periods[-1])
    step = period.resolution
    return TimeRange(start - start % step, min(end + -end % step, now + 1), period, name)


def _parse_time(name: str) -> int | None:
    """Return a time from the URL. Without an offset, it is in the server's time zone."""
    if not (text := request.args.get(name)):
        return None
    try:
        return int(datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp())
    except (OverflowError, OSError, ValueError):
        raise ValueError(f"{name} must be a time such as 2030-01-31T22:00Z, not {text!r}") from None
