"""Run long operations one batch at a time, so that none of them delays a heartbeat."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator


class BatchRunner:
    """Advance operations in turn. An operation is a generator that makes a bounded number of calls for each step."""

    def __init__(self) -> None:
        self._operations: dict[Hashable, Iterator[None]] = {}

    @property
    def next_run(self) -> float:
        """Immediately while an operation is unfinished, else never."""
        return 0.0 if self._operations else math.inf

    def add(self, key: Hashable, operation: Iterator[None]) -> None:
        """Add an operation, unless one with this key is unfinished."""
        self._operations.setdefault(key, operation)

    def run_if_due(self) -> None:
        """Run one step of the next operation. One that raises is dropped; a later heartbeat asks for it again."""
        if self._operations:
            key = next(iter(self._operations))
            operation = self._operations.pop(key)
            for _ in operation:
                self._operations[key] = operation
                break
