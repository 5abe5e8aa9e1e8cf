"""Which queue each free slot takes from, and why: the strategies of ``fetch.lua`` without Redis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Pick:
    """One free slot: how many jobs it finds in each queue, where it takes one, and why."""

    slot: int
    waiting: dict[str, int]
    queue: str
    why: str


def simulate(strategy: str, backlog: Mapping[str, int]) -> Iterator[Pick]:
    """Yield the picks until nothing waits. *backlog* has the queues in the order of the worker."""
    names, waiting = list(backlog), dict(backlog)
    turn = 0
    for slot in range(1, sum(waiting.values()) + 1):
        order = names[turn:] + names[:turn] if strategy == "round_robin" else names
        ready = [name for name in order if waiting[name]]
        if strategy == "max_len":
            queue = max(ready, key=lambda name: waiting[name])
        elif strategy == "min_len":
            queue = min(ready, key=lambda name: waiting[name])
        else:
            queue = ready[0]
        yield Pick(slot, dict(waiting), queue, _why(strategy, order, ready, queue, waiting))
        waiting[queue] -= 1
        turn = (names.index(queue) + 1) % len(names)


def _why(
    strategy: str, order: list[str], ready: list[str], queue: str, waiting: Mapping[str, int]
) -> str:
    if len(ready) == 1:
        return "nothing else waits"
    if strategy in ("max_len", "min_len"):
        reason = "longest" if strategy == "max_len" else "shortest"
        equal = [name for name in ready if waiting[name] == waiting[queue] and name != queue]
        return f"as long as {', '.join(equal)}, and first in the list" if equal else reason
    skipped = order[: order.index(queue)]
    if skipped:
        return f"{', '.join(skipped)} {'is' if len(skipped) == 1 else 'are'} empty"
    return "its turn" if strategy == "round_robin" else "first in the list"
