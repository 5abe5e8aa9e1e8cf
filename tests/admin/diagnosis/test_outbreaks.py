"""Failures and retries are compared with a task's own history, but a long incident does not become its habit."""

from __future__ import annotations

import pytest

from celery_strategies.admin.diagnosis.outbreaks import Outcomes, find_outbreaks, find_retry_storms
from celery_strategies.contrib.stats.models import Stats, UsageByTenant


def build_outcomes(earlier: Stats, recent: Stats) -> Outcomes:
    """Return the outcomes of one task in the last minute, and before."""
    interval = UsageByTenant(start=0, end=60, tasks={"sync": recent})
    return Outcomes(60, {"jobs": [interval]}, {"sync": Stats.add_up([earlier, recent])})


@pytest.mark.parametrize(
    ("earlier_percent", "recent_percent", "is_outbreak"),
    [(0, 14, True), (12, 14, False), (12, 40, True), (45, 45, True)],
)
def test_failures_must_be_twice_as_frequent_as_usual(earlier_percent, recent_percent, is_outbreak):
    earlier = Stats(succeeded=100 * (100 - earlier_percent), failed=100 * earlier_percent)
    recent = Stats(succeeded=3 * (100 - recent_percent), failed=3 * recent_percent)
    assert bool(find_outbreaks(build_outcomes(earlier, recent))) == is_outbreak


@pytest.mark.parametrize(
    ("earlier", "recent", "is_storm"),
    [
        (Stats(succeeded=9000), Stats(succeeded=25, retried=75), True),
        (Stats(succeeded=2500, retried=7500), Stats(succeeded=25, retried=75), False),
        (Stats(failed=2500, retried=7500), Stats(failed=25, retried=75), True),
    ],
    ids=["new", "a task that polls", "nothing succeeds"],
)
def test_retries_are_a_storm_unless_they_are_the_habit_of_a_task(earlier, recent, is_storm):
    assert bool(find_retry_storms(build_outcomes(earlier, recent))) == is_storm
