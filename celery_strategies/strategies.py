"""The strategies, which decide in what order a fetch tries a worker's queues.

A fetch takes a job from the first queue in that order which has one that may run. Workers use the twins of these
functions in ``broker/lua/delivery/_strategies.lua``, so that choosing a queue and taking its job are one atomic step.
The functions here serve ``simulate`` and ``explain``, and ``tests/admin/simulation/test_simulate.py`` compares the two.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby, islice
from typing import Literal, NamedTuple, get_args

from celery_strategies.errors import invalid_setting

#: How long a job is expected to take until one of its queue has ended.
DEFAULT_RUN_TIME_MS = 1000

# Not a `type` statement, in which get_args() would find nothing.
Strategy = Literal["priority", "round_robin", "max_len", "min_len", "least_busy"]
STRATEGIES: tuple[Strategy, ...] = get_args(Strategy)
#: A user's own strategy. It receives the names of a worker's queues in rank order, and returns them in any order.
type CustomStrategy = Callable[[list[str]], Iterable[str]]


class Facts(NamedTuple):
    """What a strategy can know about a worker's queues. A number is computed only if the strategy asks for it."""

    #: The queues in rank order.
    queues: list[str]
    #: The queues, beginning after that of the worker's previous job.
    rotation: list[str]
    #: The queues, beginning with the one that has gone longest without a turn.
    turns: list[str]
    #: The number of a queue's waiting jobs.
    length: Callable[[str], int]
    #: A queue's rank, from :func:`number_ranks`.
    rank: Callable[[str], int]
    #: The number of a queue's running jobs, or its demand if that applies and is lower.
    busy: Callable[[str], int] = lambda queue: 0


def priority(facts: Facts) -> list[str]:
    """Try the queue with the lowest rank first."""
    return facts.queues


def round_robin(facts: Facts) -> list[str]:
    """Give each queue a turn."""
    return facts.rotation


def max_len(facts: Facts) -> list[str]:
    """Try the longest queue first."""
    return sorted(facts.queues, key=facts.length, reverse=True)


def min_len(facts: Facts) -> list[str]:
    """Try the shortest queue first."""
    return sorted(facts.queues, key=facts.length)


def least_busy(facts: Facts) -> list[str]:
    """Try the lowest rank first, and within a rank the queue with the fewest running jobs. Equals take turns."""
    return sorted(facts.turns, key=lambda queue: (facts.rank(queue), facts.busy(queue)))


class Definition(NamedTuple):
    """A built-in strategy, and what the rest of the package knows about it."""

    order: Callable[[Facts], list[str]]
    #: What the order depends on. With ``rank``, a long job yields to any earlier queue. With ``busy``, it yields to a
    #: queue of a lower rank, and to a less busy one of its own rank. With any other fact, it yields to no other queue.
    deciding_fact: str
    #: Completes "fetches from", given the names of the queues.
    choice: str
    #: Why the first queue was chosen, for ``simulate``.
    reason: str


DEFINITIONS = {
    "priority": Definition(priority, "rank", "the first of {} that has a job", "first in the list"),
    "round_robin": Definition(round_robin, "rotation", "{} in turn", "next in turn"),
    "max_len": Definition(max_len, "length", "the longest of {}", "longest"),
    "min_len": Definition(min_len, "length", "the shortest of {}", "shortest"),
    "least_busy": Definition(least_busy, "busy", "the least busy of {}", "next in turn"),
}


def get_deciding_fact(strategy: str | CustomStrategy) -> str:
    """Return what the order of a strategy depends on, or an empty string for a custom strategy."""
    definition = DEFINITIONS.get(get_strategy_name(strategy))
    return definition.deciding_fact if definition else ""


def number_ranks(queues: Iterable[str], ranks: Mapping[str, int]) -> dict[str, int]:
    """Number the ranks of a worker's queues from 1. Queues without a rank share the last number.

    For example, the queues ``alerts, mail, reports`` and the ranks ``{"alerts": 10}`` give 1, 2 and 2. A worker puts
    its broadcast queue first, although that has no rank. It gets 1 too, so that no queue can starve it.

    Args:
        queues: The queues in rank order.
        ranks: As in ``strategies_ranks``.
    """
    numbers: dict[str, int] = {}
    number, previous = 1, math.inf
    for queue in queues:
        rank = ranks.get(queue, math.inf)
        if rank > previous:
            number += 1
        numbers[queue], previous = number, rank
    return numbers


def find_outranking(
    strategy: str | CustomStrategy, queues: Sequence[str], ranks: Mapping[str, int], queue: str
) -> list[str]:
    """Return those of a worker's queues that always go before one of them, and can therefore starve it."""
    deciding_fact = get_deciding_fact(strategy)
    if deciding_fact == "busy" and ranks:
        numbers = number_ranks(queues, ranks)
        return [name for name in queues if numbers[name] < numbers[queue]]
    return list(queues[: queues.index(queue)]) if deciding_fact == "rank" else []


def rotate(queues: list[str], previous: str | None) -> list[str]:
    """Return some queues, beginning after *previous*."""
    start = queues.index(previous) + 1 if previous in queues else 0
    return queues[start:] + queues[:start]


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


def order_queues(strategy: str | CustomStrategy, facts: Facts) -> list[str]:
    """Return the queues in the order in which a strategy tries them. Among equals, the lower rank goes first.

    Raises:
        ImproperlyConfigured: The name is unknown, or a custom strategy fails.
    """
    if callable(strategy):
        return call_custom_strategy(strategy, facts.queues)
    if strategy not in DEFINITIONS:
        raise invalid_setting("strategy", strategy, f"must be one of {', '.join(STRATEGIES)}")
    return DEFINITIONS[strategy].order(facts)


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
    strategy: str | CustomStrategy,
    queues: Sequence[str],
    ranks: Mapping[str, int],
    *,
    priority_across_queues: bool,
) -> str:
    """Return the order of a worker's fetches in words, such as ``from mail, sms in turn, and by priority only...``."""
    names = ", ".join(queues)
    name = get_strategy_name(strategy)
    choice = f"{names} in the order of {name}"
    if get_deciding_fact(strategy) == "busy":
        template = DEFINITIONS[name].choice
        by_rank = [list(group) for _, group in groupby(queues, number_ranks(queues, ranks).get)]
        choice = ", then from ".join(
            template.format(", ".join(equals)) if len(equals) > 1 else equals[0]
            for equals in by_rank
        )
    elif name in DEFINITIONS:
        choice = DEFINITIONS[name].choice.format(names)
    if priority_across_queues:
        return f"the job with the highest priority in any queue, and among equals from {choice}"
    return f"from {choice}, and by priority only within that queue"


def get_strategy_name(strategy: str | CustomStrategy) -> str:
    """Return the name under which commands show a strategy, such as ``max_len`` or ``proj.weighted``."""
    if isinstance(strategy, str):
        return strategy
    named = strategy if hasattr(strategy, "__qualname__") else type(strategy)
    return f"{getattr(named, '__module__', '')}.{getattr(named, '__qualname__', '')}"
