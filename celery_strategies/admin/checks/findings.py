"""What a system check reports."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Check = Literal[
    "settings",
    "compatibility",
    "versions",
    "broker",
    "server",
    "memory",
    "disk",
    "permissions",
    "keys",
    "partitions",
    "consumers",
    "priorities",
    "fair share",
    "limits",
    "starvation",
    "crowding",
    "quota",
    "failed jobs",
    "order",
    "connections",
    "retries",
]


@dataclass(frozen=True)
class Finding:
    """A problem that a check found, and a hint on how to fix it."""

    check: Check
    message: str
    hint: str
    #: True if jobs could be lost or cannot run; False for a warning.
    is_error: bool = True
