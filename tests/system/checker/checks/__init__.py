"""The checks. Each takes a history and yields its violations of one rule in ``docs/guarantees.md``."""

from __future__ import annotations

from tests.system.checker.checks import (
    checkpoints,
    delivery,
    fairness,
    keys,
    outcomes,
    scheduling,
    usage,
)
from tests.system.checker.history import History, Violation

CHECKS = [
    function
    for module in (checkpoints, delivery, fairness, keys, outcomes, scheduling, usage)
    for name, function in vars(module).items()
    if name.startswith("check_")
]


def find_violations(history: History) -> list[Violation]:
    """Run every check."""
    return [violation for check in CHECKS for violation in check(history)]
