"""Who has used the slots in a time range, and who has waited: the chart of slots, and the rows of tenants."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from heapq import nlargest
from itertools import dropwhile, zip_longest
from operator import attrgetter
from typing import NamedTuple, TypeAlias

from celery_strategies.admin import Snapshot
from celery_strategies.admin.latency import get_oldest
from celery_strategies.admin.snapshot import Latency, TenantState
from celery_strategies.broker.usage.models import Usage, UsageByTenant, shorten_name
from celery_strategies.web.charts import Charts, Line, build_chart, load_charts
from celery_strategies.web.context import get_dashboard
from celery_strategies.web.history import FINEST, PERIODS, Subject
from celery_strategies.web.usage_history import Interval, add_up_queues

#: The chart names this many tenants.
MAX_AREAS = 5
#: The style sheet has this many colours for tenants.
COLORS = 10
#: The overview lists this many tenants: half of them for their slots, and the others for their waits.
MAX_LISTED = 6
#: Workers report their usage a second or two late, so an interval that has just begun would be drawn too low. Until it
#: is this long, the chart extends the previous step instead.
MIN_STEP_SECONDS = 15
#: The overview names this many tenants for their peaks in this period, if its own range is shorter.
MAX_PEAKS, PEAK_PERIOD = 3, "2 h"
#: A peak is the mean of an interval of this many seconds, which is what Redis keeps for that period.
PEAK_SECONDS = 600
#: The chart has these lines after those of its tenants.
COMMON_LINES = (
    Line("others", "others", "area", []),
    Line("peak", "total", "dotted", []),
    Line("capacity", "total", "dashed", []),
)

#: The values of all lines of the chart at one time.
Values: TypeAlias = list[float | None]


@dataclass(frozen=True)
class TenantRow:
    """A tenant's usage in the range, and its jobs now."""

    #: None stands for the jobs without a tenant.
    name: str | None
    #: In a row that adds up all queues, the one that the tenant has used most.
    queue: str
    #: None if the tenant had no jobs, or was not among those whose usage is kept by name.
    usage: Usage | None
    #: Its part of all slot time in the range.
    share: float | None
    #: None if it has no jobs now.
    live: TenantState | None
    last_active: int | None = None

    @property
    def wait(self) -> Latency | None:
        """For how long its oldest job has been waiting for a slot or a limit."""
        return self.live.latency if self.live else Latency(0)

    def count(self, state: str) -> int:
        """Return the number of its jobs in a state."""
        return getattr(self.live, state) if self.live else 0

    @property
    def sort_key(self) -> tuple[float, int, int]:
        """Puts the heaviest first."""
        return -(self.share or 0), -self.count("running"), -self.count("backlog")


class Step(NamedTuple):
    """The mean number of busy slots from ``start`` until ``end``."""

    start: int
    end: int
    total: float
    #: The part of each tenant that is known by name. None stands for the jobs without a tenant.
    tenants: dict[str | None, float]


class Peak(NamedTuple):
    """The interval in which a tenant has used the most slot time, in all its queues."""

    slot_seconds: float
    end: int
    tenant: str
    mean_slots: float


class Sharing:
    """The usage of all queues, or of one, in the time range of the URL."""

    def __init__(self, snapshot: Snapshot, default_period: str, queue: str | None = None) -> None:
        self.snapshot, self.queue, self._dashboard = snapshot, queue, get_dashboard()
        self.charts: Charts = load_charts(Subject(queue), snapshot.now_ms, default_period)
        self.range = self.charts.range
        start, end, usage = self.range.start, self.range.end, self._dashboard.usage
        self._intervals = [
            each._replace(
                queues={name: part for name, part in each.queues.items() if queue in (None, name)}
            )
            for each in usage.get_intervals(start, end, self.range.period.resolution)
        ]
        self._by_queue = add_up_queues(self._intervals)
        self.total = UsageByTenant.add_up(self._by_queue.values())
        self.incidents = [
            each for each in usage.get_incidents(start, end) if queue in (None, each.queue)
        ]

    @property
    def span(self) -> tuple[int, int] | None:
        """The time that the figures cover. It consists of whole intervals, so it can exceed the range."""
        used = [each for each in self._intervals if each.queues]
        return (used[0].start, used[-1].end) if used else None

    def get_row(self, queue: str, name: str | None, last_active: int | None = None) -> TenantRow:
        """Return one tenant of a queue."""
        usage = self._by_queue.get(queue, UsageByTenant()).tenants.get(shorten_name(name))
        share = self.total.get_share(usage) if usage else None
        state = self.snapshot.queues.get(queue)
        live = state.tenants.get(name) if state else None
        return TenantRow(name, queue, usage, share, live, last_active)

    def get_rows(self, search: str = "") -> list[TenantRow]:
        """Return the tenants that have usage or jobs, heaviest first. A search adds those that once had jobs."""
        live = [
            (queue.name, name)
            for queue in self.snapshot.queues.values()
            if queue.has_tenants
            for name in queue.tenants
        ]
        found = self._dashboard.usage.search_tenants(search) if search else {}
        used = [(queue, name) for queue, usage in self._by_queue.items() for name in usage.tenants]
        # The history shortens long names. A tenant that has jobs is listed under its whole name.
        keys = {(queue, shorten_name(name)): name for queue, name in (*used, *found, *live)}
        rows = [
            self.get_row(queue, name, found.get((queue, short or "")))
            for (queue, short), name in keys.items()
            if self.queue in (None, queue)
        ]
        return sorted(rows, key=lambda row: row.sort_key)

    def get_summary(self) -> list[TenantRow]:
        """Return the few tenants that use most or wait longest, each as the total of its queues."""
        by_name = defaultdict[str, list[TenantRow]](list)
        for row in self.get_rows():
            if row.name is not None:
                by_name[row.name].append(row)
        rows = [self._add_up(parts) if parts[1:] else parts[0] for parts in by_name.values()]
        rows.sort(key=lambda row: row.sort_key)
        # One that has only just taken the slots has little usage yet.
        chosen = [
            *nlargest(1, rows, key=lambda row: row.count("running")),
            *rows[: MAX_LISTED // 2],
        ]
        chosen += nlargest(MAX_LISTED, rows, key=_get_worst_wait)
        distinct = list({row.name: row for row in chosen}.values())
        return sorted(distinct[:MAX_LISTED], key=lambda row: row.sort_key)

    def get_earlier_peaks(self) -> list[Peak]:
        """Return the tenants with the highest peaks before the range, highest first.

        A total would not do: a tenant that has held all slots for ten minutes has used less than many steady ones.
        """
        start, end = self.snapshot.now_ms // 1000 - PERIODS[PEAK_PERIOD].seconds, self.range.start
        if start >= end:
            return []
        intervals = self._dashboard.usage.get_intervals(
            start - start % PEAK_SECONDS, end + -end % PEAK_SECONDS, PEAK_SECONDS
        )
        peaks = [
            Peak(slots * (step.end - step.start), step.end, name, slots)
            for step in map(_build_step, intervals)
            for name, slots in step.tenants.items()
            if name and slots
        ]
        highest = {peak.tenant: peak for peak in sorted(peaks)}
        return nlargest(MAX_PEAKS, highest.values())

    def _add_up(self, rows: list[TenantRow]) -> TenantRow:
        """Return the total of one tenant's queues, of which the heaviest is first."""
        usage = self.total.tenants.get(shorten_name(rows[0].name))
        lives = [row.live for row in rows if row.live]
        live = None
        if lives:
            live = replace(
                lives[0],
                running=sum(each.running for each in lives),
                latency=get_oldest(each.latency for each in lives),
            )
        return replace(
            rows[0], usage=usage, share=self.total.get_share(usage) if usage else None, live=live
        )

    @cached_property
    def colors(self) -> dict[str, int]:
        """The tenants that the chart names, heaviest first, with their colours."""
        seconds = defaultdict[str, float](float)
        for step in self._steps:
            for name, slots in step.tenants.items():
                if name:
                    seconds[name] += (step.end - step.start) * slots
        heaviest = nlargest(MAX_AREAS, seconds, key=lambda name: seconds[name])
        names = [name for name in heaviest if seconds[name] > 0]
        # The tenant that holds most slots now is named, however little it has used before.
        latest = Counter(self._steps[-1].tenants).most_common(1) if self._steps else []
        if newcomers := [name for name, slots in latest if name and slots and name not in names]:
            names[-1:] = newcomers
        return self._assign_colors(names)

    def _assign_colors(self, names: list[str]) -> dict[str, int]:
        colors = self._dashboard.usage.assign_colors(names, COLORS, self.snapshot.now_ms // 1000)
        return {name: colors[name] for name in names}

    def get_color(self, tenant: str | None) -> int | None:
        """Return the colour of a tenant that the chart names."""
        return self.colors.get(shorten_name(tenant) or "")

    def get_chart(self, tenant: str | None = None) -> dict[str, object] | None:
        """Return the stacked chart of slots. It names the heaviest tenants, or only *tenant*."""
        colors = self._assign_colors([shorten_name(tenant) or ""]) if tenant else self.colors
        areas: dict[str | None, Line] = {
            name: Line(name, color, "area", []) for name, color in colors.items()
        }
        if not tenant:
            areas[None] = Line("no tenant", "untenanted", "area", [])
        rows = [self._measure_step(step, areas) for step in self._steps]
        times, rows = _outline_steps(self._steps, rows)
        *named, others, peak, capacity = (
            line._replace(values=[row[index] for row in rows])
            for index, line in enumerate([*areas.values(), *COMMON_LINES])
        )
        # If all slots were idle, the chart still needs one area.
        shown = [line for line in (*named, others) if any(line.values)] or [others]
        shown += [line for line in (peak, capacity) if any(line.values)]
        return build_chart(self.range, "slots", times, shown)

    def _measure_step(self, step: Step, names: Iterable[str | None]) -> Values:
        """Return the slots of some tenants during a step, followed by the values of ``COMMON_LINES``."""
        named = [step.tenants.get(name, 0) for name in names]
        # A step can be shorter than a point, so it may begin inside one.
        start = step.start - step.start % self.range.period.resolution
        points, get_time = self.charts.points, attrgetter("time")
        first, end = (bisect_left(points, time, key=get_time) for time in (start, step.end))
        inside = points[first:end]
        others = max(0, step.total - sum(named))
        peak = _get_max(point.running for point in inside) if self.charts.is_coarse else None
        capacity = _get_max(point.slots for point in inside)
        return [value and round(value, 3) for value in (*named, others, peak, capacity)]

    @cached_property
    def _steps(self) -> list[Step]:
        """The steps of the chart, oldest first.

        They are the intervals of usage. Those last at least a minute, which is too coarse for the shortest range. That
        range uses the dashboard's own samples, and intervals only for the time before the first sample.
        """
        steps = [] if self.charts.is_coarse else self._read_samples()
        until = steps[0].start if steps else self.range.end
        earlier: list[Step] = []
        for step in map(_build_step, self._intervals):
            start, end = max(step.start, self.range.start), min(step.end, until)
            if step.end - step.start >= MIN_STEP_SECONDS and start < end:
                earlier.append(step._replace(start=start, end=end))
            elif earlier and earlier[-1].end == start < end:
                earlier[-1] = earlier[-1]._replace(end=end)
        return [*dropwhile(lambda step: not step.total, earlier), *steps] or earlier

    def _read_samples(self) -> list[Step]:
        """Return a step for each of the finest points. It lasts until the next one, unless there is a gap."""
        samples = self._dashboard.history.get_mean_running(self.queue)
        steps = []
        for point, following in zip_longest(self.charts.points, self.charts.points[1:]):
            if point.time in samples and point.running is not None:
                end = following.time if following else min(point.time + FINEST, self.range.end)
                steps.append(Step(point.time, end, *samples[point.time]))
        return steps


def _build_step(interval: Interval) -> Step:
    """Return the mean slots of an interval. The first interval of all begins only with its first job."""
    usage = UsageByTenant.add_up(interval.queues.values())
    start = max(interval.start, usage.start_ms // 1000)
    seconds = max(1, interval.end - start)
    tenants = {name: each.slot_seconds / seconds for name, each in usage.tenants.items()}
    return Step(start, interval.end, usage.total.slot_seconds / seconds, tenants)


def _outline_steps(steps: list[Step], values: list[Values]) -> tuple[list[int], list[Values]]:
    """Return the times and the rows that draw steps with these values.

    A row lasts until the next one. So a step that no other follows directly is repeated at its end, and an empty row
    after that marks the gap.
    """
    times: list[int] = []
    rows: list[Values] = []
    for step, row, following in zip_longest(steps, values, steps[1:]):
        times.append(step.start)
        rows.append(row)
        if following is None or following.start > step.end + 1:
            times.append(step.end)
            rows.append(row)
            if following:
                times.append(step.end + 1)
                rows.append([None] * len(row))
    return times, rows


def _get_worst_wait(row: TenantRow) -> float:
    """Return the longer of a tenant's wait now and its p95 in the range."""
    return max(row.wait.seconds if row.wait else 0, (row.usage and row.usage.p95_wait) or 0)


def _get_max(values: Iterable[float | None]) -> float | None:
    """Return the largest of the values that are known."""
    return max((value for value in values if value is not None), default=None)
