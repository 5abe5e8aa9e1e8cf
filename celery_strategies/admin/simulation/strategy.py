"""Simulate a strategy without Redis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from celery_strategies.strategies import (
    DEFINITIONS,
    CustomStrategy,
    Facts,
    number_ranks,
    order_queues,
    rotate,
)


@dataclass(frozen=True)
class SimulatedFetch:
    """One fetch: the queue lengths before it, the chosen queue, and the reason for the choice."""

    number: int
    lengths: dict[str, int]
    queue: str
    reason: str


def simulate_strategy(
    strategy: str | CustomStrategy, backlog: Mapping[str, int], ranks: Mapping[str, int]
) -> Iterator[SimulatedFetch]:
    """Simulate a worker that drains its queues.

    Args:
        strategy: The name of a strategy, or a callable as in ``strategies_strategy``.
        backlog: The number of jobs in each queue, in rank order.
        ranks: The rank of each queue that has one.

    Yields:
        One fetch for each job.

    Raises:
        ImproperlyConfigured: The name is unknown, or the callable fails.
    """
    lengths = dict(backlog)
    numbers = number_ranks(lengths, ranks)
    queue = None
    for number in range(1, sum(lengths.values()) + 1):
        turns = rotate(list(lengths), queue)
        facts = Facts(list(lengths), turns, turns, lengths.__getitem__, numbers.__getitem__)
        order = order_queues(strategy, facts)
        candidates = [name for name in order if lengths[name]]
        queue = candidates[0]
        reason = _describe_choice(strategy, order, candidates, queue, facts)
        yield SimulatedFetch(number, dict(lengths), queue, reason)
        lengths[queue] -= 1


def _describe_choice(
    strategy: str | CustomStrategy,
    order: list[str],
    candidates: list[str],
    queue: str,
    facts: Facts,
) -> str:
    """Describe why the strategy chose *queue* among the non-empty *candidates*."""
    if len(candidates) == 1:
        return "only non-empty queue"
    definition = None if callable(strategy) else DEFINITIONS[strategy]
    reason = definition.reason if definition else "first in the strategy's order"
    if definition and definition.deciding_fact == "length":
        equal = [name for name in candidates[1:] if facts.length(name) == facts.length(queue)]
        return f"tied with {', '.join(equal)}; first in the list" if equal else reason
    skipped = order[: order.index(queue)]
    if definition and definition.deciding_fact == "busy":
        if facts.rank(queue) < facts.rank(candidates[1]):
            return "lowest rank"
        skipped = [name for name in skipped if facts.rank(name) == facts.rank(queue)]
    if skipped:
        return f"{', '.join(skipped)} {'is' if len(skipped) == 1 else 'are'} empty"
    return reason
