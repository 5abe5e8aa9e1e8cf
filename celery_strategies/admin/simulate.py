"""Simulate the queue selection strategies of ``fetch.lua`` without Redis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from celery_strategies.settings import Strategy


@dataclass(frozen=True)
class SimulatedFetch:
    """One fetch: the queue lengths before it, the chosen queue, and the reason for the choice."""

    number: int
    lengths: dict[str, int]
    queue: str
    reason: str


def simulate_strategy(strategy: Strategy, backlog: Mapping[str, int]) -> Iterator[SimulatedFetch]:
    """Simulate a worker that drains its queues.

    Args:
        strategy: The queue selection strategy.
        backlog: The number of jobs in each queue, in rank order.

    Yields:
        One fetch for each job.
    """
    names, lengths = list(backlog), dict(backlog)
    turn = 0
    for number in range(1, sum(lengths.values()) + 1):
        order = names[turn:] + names[:turn] if strategy == "round_robin" else names
        candidates = [name for name in order if lengths[name]]
        if strategy == "max_len":
            queue = max(candidates, key=lambda name: lengths[name])
        elif strategy == "min_len":
            queue = min(candidates, key=lambda name: lengths[name])
        else:
            queue = candidates[0]
        yield SimulatedFetch(
            number,
            dict(lengths),
            queue,
            _describe_choice(strategy, order, candidates, queue, lengths),
        )
        lengths[queue] -= 1
        turn = (names.index(queue) + 1) % len(names)


def _describe_choice(
    strategy: Strategy,
    order: list[str],
    candidates: list[str],
    queue: str,
    lengths: Mapping[str, int],
) -> str:
    """Describe why the strategy chose *queue* among the non-empty *candidates*."""
    if len(candidates) == 1:
        return "only non-empty queue"
    if strategy in ("max_len", "min_len"):
        reason = "longest" if strategy == "max_len" else "shortest"
        equal = [name for name in candidates if lengths[name] == lengths[queue] and name != queue]
        return f"tied with {', '.join(equal)}; first in the list" if equal else reason
    skipped = order[: order.index(queue)]
    if skipped:
        return f"{', '.join(skipped)} {'is' if len(skipped) == 1 else 'are'} empty"
    return "next in turn" if strategy == "round_robin" else "first in the list"
