"""Prepare the history for ``static/charts.js``."""

from __future__ import annotations

from dataclasses import dataclass

from flask import request

from celery_strategies.web.context import get_dashboard
from celery_strategies.web.history import PERIODS, Point, Subject

#: A chart begins at its first point, but spans at least this many.
MIN_POINTS = 12


@dataclass(frozen=True)
class Charts:
    """The points of one subject, from which a page draws its charts."""

    #: A key of ``PERIODS``.
    period: str
    points: list[Point]
    now: int

    def get_data(self, *figures: str) -> dict[str, object]:
        """Return the JSON data of a chart with one line for each of these fields of :class:`Point`."""
        times = [point.time for point in self.points]
        lines = {name: [getattr(point, name) for point in self.points] for name in figures}
        start = min([self.now - MIN_POINTS * PERIODS[self.period].resolution, *times])
        return {"range": [start, self.now], "times": times, "lines": list(lines.items())}

    def has_values(self, figure: str) -> bool:
        """Return whether a figure is known at any time."""
        return any(getattr(point, figure) is not None for point in self.points)


def load_charts(subject: Subject, now_ms: int) -> Charts:
    """Read a subject's history for the period in the URL."""
    period, now = request.args.get("period") or next(iter(PERIODS)), now_ms // 1000
    if period not in PERIODS:
        raise ValueError(f"period must be one of {', '.join(PERIODS)}")
    return Charts(period, get_dashboard().history.get_points(subject, PERIODS[period], now), now)
