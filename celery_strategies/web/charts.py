"""Prepare the history for ``static/charts.js``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

from celery_strategies.web.context import get_dashboard
from celery_strategies.web.history import FINEST, Point, Subject
from celery_strategies.web.ranges import TimeRange, parse_range


class Line(NamedTuple):
    """One series of a chart."""

    label: str
    #: Names a ``--chart-`` colour of the style sheet.
    color: str | int
    #: Areas are stacked.
    style: Literal["line", "dashed", "dotted", "area"]
    values: list[float | None]


#: How each field of :class:`Point` is drawn.
LINES = {
    "throughput": Line("ended", "blue", "line", []),
    "mean_throughput": Line("mean", "total", "dotted", []),
    "failed": Line("failed", "red", "dashed", []),
    "latency": Line("latency", "purple", "line", []),
    "waiting": Line("waiting", "blue", "line", []),
    "running": Line("running", "green", "dashed", []),
}


@dataclass(frozen=True)
class Charts:
    """The points of one subject, from which a page draws its charts."""

    range: TimeRange
    points: list[Point]

    @property
    def is_coarse(self) -> bool:
        """Whether a point covers so much time that the peak of a rate differs from its mean."""
        return self.range.period.resolution > FINEST

    def get_data(self, unit: str, *figures: str) -> dict[str, object] | None:
        """Return a chart with one line for each of these fields of :class:`Point`, unless the first is unknown."""
        lines = [
            LINES[name]._replace(values=[getattr(point, name) for point in self.points])
            for name in figures
        ]
        return build_chart(self.range, unit, [point.time for point in self.points], lines)


def build_chart(
    time_range: TimeRange, unit: str, times: list[int], lines: list[Line]
) -> dict[str, object] | None:
    """Return the JSON data of a chart, or None if its first line has no value. *unit* is a key of ``FORMATS``."""
    if all(value is None for value in lines[0].values):
        return None
    data = [line._asdict() for line in lines]
    return {"range": time_range.get_axis(times), "unit": unit, "times": times, "lines": data}


def load_charts(subject: Subject, now_ms: int, default_period: str = "10 min") -> Charts:
    """Read a subject's history for the time range in the URL."""
    history, now = get_dashboard().history, now_ms // 1000
    time_range = parse_range(now, default_period, history.get_first_time(now))
    points = history.get_points(subject, time_range.period, now)
    return Charts(
        time_range, [each for each in points if time_range.start <= each.time < time_range.end]
    )
