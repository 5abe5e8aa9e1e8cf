"""Find the queues in which short tasks wait behind long ones, and suggest a queue for the long tasks.

The statistics have run times by task, but waits only by tenant. So the check counts the long waits that the starts of
all other tasks cannot account for. If 50 jobs have waited, and 10 exports have started, then at least 40 short jobs
have waited. It looks at the last few minutes, and then at each hour of the last day.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from celery import Celery

from celery_strategies.admin.formatting import format_duration, format_names, format_time
from celery_strategies.admin.snapshot import Queue, Snapshot
from celery_strategies.broker.models.stats import BOUNDS
from celery_strategies.checks.registry import Finding, register
from celery_strategies.partitions import PartitionStore
from celery_strategies.publishing.limits import has_limits
from celery_strategies.publishing.routes import get_task_queue
from celery_strategies.settings import Settings
from celery_strategies.stats.models import MAX_PERIOD, OTHER_TASKS, Stats, UsageByTenant
from celery_strategies.stats.store import get_usage

#: A short task takes at most this part of the run time of the task that uses the most slot time.
SHORT_FRACTION = 0.1
#: In seconds: a task is never long below the first run time, and always from the second.
MIN_LONG, ALWAYS_LONG = 2, 30
#: At least this many short jobs must have waited for more than this many seconds.
MIN_DELAYED, MIN_WAIT = 5, 2
#: The long tasks must have used this part of the slot time, and have had enough jobs to fill this part of the slots.
MIN_SHARE = 0.5
#: The queue and the limit that the finding suggests.
LONG_QUEUE, LONG_QUEUE_LIMIT = "long", "75%"


class Mix(NamedTuple):
    """The short and the long tasks of a queue. Those with the most slot time are first."""

    short: dict[str, Stats]
    long: dict[str, Stats]


@register("fleet")
def check_long_tasks(
    app: Celery, settings: Settings, store: PartitionStore, snapshot: Snapshot
) -> Iterator[Finding]:
    """Warn about each queue in which short tasks have waited behind long ones during the last day."""
    reported = set()
    for partition, part in snapshot.parts.items():
        for queue in part.queues.values():
            if queue.name in reported or not _could_benefit(queue):
                continue
            _, hours = get_usage(
                store.partitions.get(partition or None), queue.name, part.now, MAX_PERIOD
            )
            for usage in (queue.usage, *reversed(hours)):
                if finding := _check_period(app, settings, queue, usage):
                    reported.add(queue.name)
                    yield finding
                    break


def _could_benefit(queue: Queue) -> bool:
    """Return whether a queue's history is worth reading. Moving a task out of an ordered queue breaks its order."""
    if queue.options.ordered or queue.options.single_active:
        return False
    if queue.name == LONG_QUEUE or queue.limit.percent:
        return False  # This is where the long tasks belong.
    longest = queue.activity.totals.runtimes.get_quantile(1) or 0
    return len(queue.usage_counters.tasks) > 1 and longest >= MIN_LONG


def _split_tasks(tasks: Mapping[str, Stats]) -> Mix:
    """Sort tasks into short and long ones by their mean run times. One that yields its slot is neither."""
    mix = Mix({}, {})
    boundary = None
    for name, stats in sorted(tasks.items(), key=lambda item: -item[1].runtimes.total):
        mean = stats.mean_runtime
        if mean is None or stats.yielded or name == OTHER_TASKS:
            continue
        boundary = boundary or min(ALWAYS_LONG, SHORT_FRACTION * mean)
        if mean < boundary:
            mix.short[name] = stats
        elif mean >= MIN_LONG:
            mix.long[name] = stats
    return mix


def _check_period(
    app: Celery, settings: Settings, queue: Queue, usage: UsageByTenant
) -> Finding | None:
    """Return the finding for a queue's usage in one period, if there is one."""
    short, long = _split_tasks(usage.tasks)
    for name in usage.tasks.keys() & app.tasks.keys():
        if has_limits(app.tasks[name], settings.limits):
            short.pop(name, None)  # It may have waited for its limit.
        destination = get_task_queue(app.tasks[name])
        if destination != queue.name and destination in settings.limits.queues:
            long.pop(name, None)  # It has been moved since.
    of_long = Stats.add_up(long.values())
    other_starts = max(0, usage.total.starts - Stats.add_up(short.values()).attempts)
    waits = usage.total.waits.buckets
    delayed = (
        sum(count for index, count in waits.items() if BOUNDS[index] > MIN_WAIT) - other_starts
    )
    slots = sum(worker.slots for worker in queue.consumers)
    if (
        delayed < MIN_DELAYED
        or max(other_starts, of_long.attempts) < MIN_SHARE * slots
        or of_long.runtimes.total <= MIN_SHARE * Stats.add_up(usage.tasks.values()).runtimes.total
    ):
        return None
    when = (
        "in the last few minutes"
        if usage is queue.usage
        else f"in the hour from {format_time(usage.start)}"
    )
    message = (
        f"{_describe(short)} waited behind {_describe(long)} in {queue.name}: "
        f"at least {delayed:,} short jobs waited over {MIN_WAIT} s {when}"
    )
    more_slots = ", run at least 2 slots" if slots == 1 else ""
    hint = f"add {LONG_QUEUE} to the workers' -Q{more_slots}, and merge these lines into your configuration"
    config = tuple(_suggest_config(app, settings, long))
    return Finding("long tasks", message, hint, is_error=False, config=config)


def _describe(tasks: Mapping[str, Stats]) -> str:
    """List some tasks with their mean run times."""
    return format_names(
        [f"{name} ({format_duration(stats.mean_runtime or 0)})" for name, stats in tasks.items()]
    )


def _suggest_config(app: Celery, settings: Settings, names: Collection[str]) -> Iterator[str]:
    """Yield the lines that move some tasks to a queue with a percent limit."""
    routes = {name: {"queue": LONG_QUEUE} for name in names}
    yield f"{_spell(app, 'task_routes')} = {json.dumps(routes)}"
    if LONG_QUEUE not in settings.limits.queues:
        limits = {"queues": {LONG_QUEUE: {"to": LONG_QUEUE_LIMIT}}}
        yield f"{_spell(app, 'strategies_limits')} = {json.dumps(limits)}"
    for name in names:
        if getattr(app.tasks.get(name), "queue", None):
            yield f"# Remove queue= from the decorator of {name}, since it overrides the route."


def _spell(app: Celery, setting: str) -> str:
    """Return the name of a setting in the style of an app's configuration. Celery refuses a mix of styles."""
    if namespace := getattr(app, "namespace", None):
        return f"{namespace.rstrip('_')}_{setting}".upper()
    if "CELERY_ROUTES" in list(app.conf):
        return f"CELERY_{setting.removeprefix('task_')}".upper()
    return setting
