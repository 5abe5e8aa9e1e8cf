"""Compare the number of slots with the usual one."""

from __future__ import annotations

from celery_strategies.admin.diagnosis.factors.models import Backlog, Change, NoChange
from celery_strategies.admin.diagnosis.factors.periods import (
    MAX_USUAL_SECONDS,
    MIN_USUAL_SECONDS,
    Periods,
)
from celery_strategies.admin.formatting import format_duration, format_subjects

#: The slots have moved if at most this part of them is left.
MAX_REMAINDER = 0.8
#: A loss is recent if it was within this many seconds before the backlog, or later.
RECENT_SECONDS = 60


def compare_slots(backlog: Backlog, periods: Periods, other_ratio: float) -> Change | NoChange:
    """Compare the slots of now, and if they are no change, their mean since the backlog began.

    Args:
        backlog: The backlog.
        periods: Its periods.
        other_ratio: The largest ratio among the other changes. A loss that is not recent, such as an autoscaler's,
            counts only if it is larger.
    """
    history = backlog.slots
    current = history.current
    began_at = periods.began_at
    usual = history.get_usual(began_at - RECENT_SECONDS, began_at)
    earlier = history.get_usual(began_at - MAX_USUAL_SECONDS, began_at)
    if periods.usual is None:
        # The workers may have been starting when the backlog began.
        ends = (began_at + MIN_USUAL_SECONDS, backlog.now)
        usual = earlier = max(history.get_usual(began_at, end) for end in ends)
    if current > MAX_REMAINDER * usual and earlier > other_ratio * current:
        usual = earlier
    if 0 < current <= MAX_REMAINDER * usual:
        return _describe_loss(backlog, usual)
    mean = history.get_mean(began_at, backlog.now)
    if periods.usual and 0 < mean <= MAX_REMAINDER * usual:
        message = (
            f"Slots were down from {usual:,} to {mean:,.1f} on average {periods.since.when}. "
            f"There are {current:,} now"
        )
        hint = "the slots are back: watch whether the backlog shrinks"
        return Change("slots", usual / mean, message, hint)
    return NoChange.AS_USUAL if current == usual == earlier else NoChange.UNCLEAR


def _describe_loss(backlog: Backlog, usual: int) -> Change:
    current = backlog.slots.current
    time, gone = backlog.slots.find_loss(usual)
    age = format_duration(backlog.now - time, decimals=0)
    message = f"Slots are down from {usual:,} to {current:,} for the last {age}"
    hint = "restore the workers' concurrency"
    if len(gone) == 1:
        message += f", because {format_subjects('worker', gone)} no longer takes jobs"
        hint = "start that worker again, or add another"
    elif gone:
        message += f", because {format_subjects('worker', gone)} no longer take jobs"
        hint = "start those workers again, or add others"
    return Change("slots", usual / current, message, hint, workers=gone)
