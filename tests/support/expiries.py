"""Count the package's keys that expire, and let their time pass."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Any

#: A key's kind is its name without the queue and the id. That of the statistics includes the length of the interval.
KIND = re.compile(r"strategies:(?:\{.*\}:)?(usage:\d+|[a-z_]+)")


def read_lifetimes(client: Any) -> dict[str, list[int]]:
    """Return the seconds that each expiring key has left, by its kind. The client must decode its replies."""
    lifetimes = defaultdict[str, list[int]](list)
    for key in set(client.scan_iter("strategies:*", count=1000)):
        if (seconds := client.ttl(key)) >= 0 and (match := KIND.match(key)):
            lifetimes[match[1]].append(seconds)
    return dict(lifetimes)


def age_keys(client: Any, seconds: float) -> None:
    """Shorten the life of each expiring key. The stopped clock does not do that."""
    for key in client.keys("strategies:*"):
        if (left_ms := client.pttl(key)) >= 0:
            client.pexpire(key, left_ms - round(1000 * seconds))
