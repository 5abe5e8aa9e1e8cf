"""Describe violations, and sum up many seeds."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from statistics import median

from tests.system.checker.checks.scheduling import find_recoveries
from tests.system.checker.history import History, Violation, get_span
from tests.system.checker.spans import measure

#: The most events that are shown for a violation, besides the faults.
MAX_EVENTS = 16


def describe_violations(history: History, violations: list[Violation]) -> Iterator[str]:
    """Yield lines that show the first violation of each rule, with the events of its subjects and the faults."""
    for rule, count in Counter(each.rule for each in violations).items():
        first = next(each for each in violations if each.rule == rule)
        yield f"  {rule}: {first.message}" + (f" (and {count - 1} more)" if count > 1 else "")
        events = [
            each
            for each in history.events
            if each.job in first.subjects
            and each.kind not in ("alive", "verdict", "postrun", "offer")
        ]
        for subject in first.subjects:
            events += (
                history.find_lease_logs(subject)
                + history.select("launch", subject)
                + history.select("exit", subject)
            )
        for event in sorted(events[:MAX_EVENTS] + history.select("fault"), key=get_span):
            yield f"    {event.format(history.span.start)}"


class Summary:
    """The totals of all seeds."""

    def __init__(self) -> None:
        self.seeds = self.jobs = self.runs = self.lost_runs = self.yields = self.cancels = 0
        self.refusals = 0
        self.seconds = self.unstalled_seconds = 0.0
        self.failed_seeds: list[int] = []
        self.faults: Counter[str] = Counter()
        self.violations: Counter[str] = Counter()
        self.recoveries: dict[str, list[float]] = defaultdict(list)

    def add(self, history: History, violations: list[Violation]) -> None:
        """Count one seed."""
        self.seeds += 1
        self.jobs += len(history.jobs)
        self.runs += len(history.runs)
        self.lost_runs += sum(bool(run.losses) for run in history.runs)
        self.yields += len(history.select("yield"))
        self.cancels += len(history.select("cancelled"))
        self.refusals += len(history.select("backlog full"))
        self.seconds += measure(*history.span, [])
        self.unstalled_seconds += measure(*history.span, history.stalls)
        self.faults.update(each.text for each in history.select("fault"))
        self.violations.update(each.rule for each in violations)
        if violations:
            self.failed_seeds.append(history.config.seed)
        for loss, rerun in find_recoveries(history):
            label = loss.part
            if loss.part in ("container", "machine"):
                label += f" (lease {history.workers[loss.worker].lease} s)"
            if not history.config.measure_recovery:
                label += ", including backlog and later faults"
            self.recoveries[label].append(rerun.start - loss.span.start)

    def describe(self) -> Iterator[str]:
        """Yield the lines of the final report."""
        yield f"seeds: {self.seeds}, stalled for {1 - self.unstalled_seconds / (self.seconds or 1):.0%} of their time"
        yield f"jobs: {self.jobs}, with {self.runs} runs, {self.lost_runs} of them near a death or a lost lease"
        yield f"runs that a checkpoint has stopped: {self.yields} yields, {self.cancels} cancels"
        yield f"calls that the backlog limit has refused: {self.refusals}"
        for title, counts in (("faults", self.faults), ("violations", self.violations)):
            yield f"{title}: {counts.total()}"
            yield from (f"  {count:5} {name}" for name, count in sorted(counts.items()))
        yield "seconds from a kill to the next run of its job:"
        for label, times in sorted(self.recoveries.items()):
            yield f"  {len(times):5} jobs, median {median(times):5.2f}, max {max(times):5.2f}: {label}"
        yield f"failed seeds: {','.join(map(str, sorted(self.failed_seeds))) or 'none'}"
