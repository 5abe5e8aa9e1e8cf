"""Own the names of keys, as Python needs them. The scripts have the same names in ``lua/_common.lua``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

#: What Kombu puts between the name of a queue and a priority other than 0.
SEPARATOR = "\x06\x16"


class Queue(NamedTuple):
    """A queue as a worker reads it.

    ``priorities`` are the digits of Kombu's priority steps, the most urgent first: there is a list for each.
    """

    name: str
    priorities: str = "0369"


class Limit(NamedTuple):
    """So many jobs at once, one job in so many milliseconds, or both."""

    name: str
    most: int | None = None
    every: float = 0
    #: How many may start at once after a quiet time.
    burst: int = 1
    #: The rate is that of one worker: all that read the job's queue have so many times more, together.
    per_worker: bool = False
    #: A job that has run for so many milliseconds does not count any more; 0: it always does.
    duration: float = 0


@lru_cache(maxsize=256)
def lists_of(prefix: str, queues: Sequence[Queue]) -> tuple[str, ...]:
    """Return Kombu's lists of *queues*: queue by queue, the most urgent priority first."""
    return tuple(
        prefix + queue.name + ("" if priority == "0" else SEPARATOR + priority)
        for queue in queues
        for priority in queue.priorities
    )


class Keys:
    """Name the keys under a prefix (Kombu's ``global_keyprefix``)."""

    def __init__(self, prefix: str = "") -> None:
        self.prefix = prefix
        self.root = f"{prefix}strategies:"
        self.unacked = f"{prefix}unacked"
        self.unacked_index = f"{prefix}unacked_index"
        self.queues = f"{self.root}queues"
        self.workers = f"{self.root}workers"
        self.running = f"{self.root}running"
        self.revoked = f"{self.root}revoked"
        self.subscriptions = f"{self.root}subscriptions"

    def worker(self, worker: str) -> str:
        """Name the hash of a worker's reservations."""
        return f"{self.root}worker:{worker}"

    def alive(self, worker: str) -> str:
        """Name the channel whose subscriber shows that a worker lives."""
        return f"{self.root}alive:{worker}"

    def of_queue(self, queue: str, what: str) -> str:
        """Name a key of a queue: ``state``, ``delayed``, ``dead``, ``keys:0``, ``jobs:0:acme``."""
        return f"{self.root}{{{queue}}}:{what}"

    def limit(self, name: str) -> str:
        """Name the hash of a limit."""
        return f"{self.root}limit:{name}"

    def line(self, name: str) -> str:
        """Name the set of queues in which jobs wait for a limit."""
        return f"{self.root}line:{name}"
