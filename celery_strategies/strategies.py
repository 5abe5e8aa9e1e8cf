"""The strategies, which decide in what order a fetch tries a worker's queues.

A fetch takes a job from the first queue in that order which has one that may run. Workers use the twins of these
functions in ``broker/lua/core/_strategies.lua``, so that choosing a queue and taking its job are one atomic step. The
functions here serve ``simulate`` and ``explain``, and ``tests/admin/test_simulate.py`` compares the two.

Each takes the length of every queue, in rank order, the queue of the worker's previous job, and the running jobs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Literal, TypeAlias, get_args

from celery_strategies.errors import invalid_setting

#: How long a job is expected to take until one of its queue has ended.
DEFAULT_RUN_TIME_MS = 1000

Strategy: TypeAlias = Literal["priority", "round_robin", "max_len", "min_len", "least_busy"]
STRATEGIES: tuple[Strategy, ...] = get_args(Strategy)
#: A user's own strategy. It receives the names of a worker's queues in rank order, and returns them in any order.
CustomStrategy: TypeAlias = Callable[[list[str]], Iterable[str]]
#: A number of jobs for each queue.
Counts: TypeAlias = Mapping[str, int]


def priority(lengths: Counts, previous: str | None, running: Counts) -> list[str]:
    """Try the queue with the lowest rank first."""
    return list(lengths)


def round_robin(lengths: Counts, previous: str | None, running: Counts) -> list[str]:
    """Give each queue a turn."""
    queues = list(lengths)
    start = queues.index(previous) + 1 if previous in queues else 0
    return queues[start:] + queues[:start]


def max_len(lengths: Counts, previous: str | None, running: Counts) -> list[str]:
    """Try the longest queue first."""
    return sorted(lengths, key=lambda queue: -lengths[queue])


def min_len(lengths: Counts, previous: str | None, running: Counts) -> list[str]:
    """Try the shortest queue first."""
    return sorted(lengths, key=lambda queue: lengths[queue])


def least_busy(lengths: Counts, previous: str | None, running: Counts) -> list[str]:
    """Try the queue with the fewest running jobs first. Equals take turns."""
    return sorted(round_robin(lengths, previous, running), key=lambda queue: running.get(queue, 0))


def compute_demand(running: int, mean: float | None, recent: float | None, gap: float) -> int:
    """Return how busy a queue that was passed over counts at most. ``_least_busy.lua`` explains the rule.

    Args:
        running: The running jobs of the queue's next tenant.
        mean: The mean seconds of that tenant's jobs, if any has ended.
        recent: The lower of the queue's mean and its last run time, if any job has ended.
        gap: The seconds since the queue's last start.
    """
    run_time = max(mean or 0, recent or DEFAULT_RUN_TIME_MS / 1000)
    return running + math.floor(run_time / max(0.001, gap))


FUNCTIONS = {each.__name__: each for each in (priority, round_robin, max_len, min_len, least_busy)}


def order_queues(
    strategy: str | CustomStrategy,
    lengths: Counts,
    previous: str | None = None,
    running: Counts | None = None,
) -> list[str]:
    """Return the queues in the order in which a strategy tries them. Among equals, the lower rank goes first.

    Raises:
        ImproperlyConfigured: The name is unknown, or a custom strategy fails.
    """
    if callable(strategy):
        return call_custom_strategy(strategy, list(lengths))
    if strategy not in FUNCTIONS:
        raise invalid_setting("strategy", strategy, f"must be one of {', '.join(STRATEGIES)}")
    return FUNCTIONS[strategy](lengths, previous, running or {})


def call_custom_strategy(strategy: CustomStrategy, queues: Sequence[str]) -> list[str]:
    """Return the order that a user's strategy gives to some queues.

    Raises:
        ImproperlyConfigured: The strategy has raised, or has not returned each queue exactly once.
    """
    try:
        # islice(), because the result may be an endless iterator.
        order = list(islice(strategy(list(queues)), len(queues) + 1)) if queues else []
        if len(order) == len(queues) and set(order) == set(queues):
            return order
        problem = f"returned {order}"
    except Exception as error:
        problem = f"raised {error!r}"
    rule = f"must return each of the queues {list(queues)} exactly once, but {problem}"
    raise invalid_setting("strategies_strategy", get_strategy_name(strategy), rule)


def describe_order(
    strategy: str | CustomStrategy, queues: Sequence[str], *, priority_across_queues: bool
) -> str:
    """Return the order of a worker's fetches in words, such as ``from mail, sms in turn, and by priority only...``."""
    names = ", ".join(queues)
    phrases = {
        "priority": f"the first of {names} that has a job",
        "round_robin": f"{names} in turn",
        "max_len": f"the longest of {names}",
        "min_len": f"the shortest of {names}",
        "least_busy": f"the least busy of {names}",
    }
    name = get_strategy_name(strategy)
    choice = phrases.get(name, f"{names} in the order of {name}")
    if priority_across_queues:
        return f"the job with the highest priority in any queue, and among equals from {choice}"
    return f"from {choice}, and by priority only within that queue"


def get_strategy_name(strategy: str | CustomStrategy) -> str:
    """Return the name under which commands show a strategy, such as ``max_len`` or ``proj.weighted``."""
    if isinstance(strategy, str):
        return strategy
    named = strategy if hasattr(strategy, "__qualname__") else type(strategy)
    return f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"
