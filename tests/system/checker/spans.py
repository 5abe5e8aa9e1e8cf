"""Arithmetic on intervals of time, in seconds."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Span(NamedTuple):
    """A closed interval."""

    start: float
    end: float

    def contains(self, time: float) -> bool:
        """Return whether a time is in the interval."""
        return self.start <= time <= self.end

    def overlaps(self, other: Span) -> bool:
        """Return whether the intervals share a time."""
        return self.start <= other.end and other.start <= self.end


def subtract(span: Span, excluded: Iterable[Span]) -> list[Span]:
    """Return the parts of a span that are outside all excluded spans."""
    parts, (start, end) = [], span
    for other in sorted(each for each in excluded if each.end > start and each.start < end):
        if other.start > start:
            parts.append(Span(start, other.start))
        start = max(start, other.end)
    return [*parts, Span(start, end)] if start < end else parts


def measure(start: float, end: float, excluded: Iterable[Span]) -> float:
    """Return the time from *start* to *end* by a clock that stands still during the excluded spans."""
    return sum(part.end - part.start for part in subtract(Span(start, end), excluded))


def advance(time: float, seconds: float, excluded: Iterable[Span]) -> float:
    """Return the time *seconds* later, or earlier if negative, by a clock that stands still in the excluded spans."""
    if seconds < 0:
        return -advance(-time, -seconds, (Span(-end, -start) for start, end in excluded))
    for start, end in sorted(each for each in excluded if each.end > time):
        if start >= time + seconds:
            break
        seconds -= max(0, start - time)
        time = max(time, end)
    return time + seconds


def find_overlaps(spans: Iterable[Span], count: int) -> list[Span]:
    """Return the times that at least *count* of the spans cover."""
    edges = sorted(edge for start, end in spans if start < end for edge in ((start, 1), (end, -1)))
    found, depth, since = [], 0, 0.0
    for time, step in edges:
        depth += step
        if step > 0 and depth == count:
            since = time
        elif step < 0 and depth == count - 1:
            found.append(Span(since, time))
    return found
