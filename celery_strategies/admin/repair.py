"""Find jobs again that no fetch would find, since somebody has deleted keys."""

from __future__ import annotations

import re
from collections import defaultdict

from celery.utils.functional import chunks

from celery_strategies.admin import words
from celery_strategies.admin.system import read_places, scan
from celery_strategies.broker.store import Store

#: How many lists one call looks at.
AT_ONCE = 100


def repair(store: Store, write: bool = True) -> list[str]:
    """Say what is broken, one line for each thing; mend it unless *write* is false."""
    found, lists = [], defaultdict[str, dict[str, tuple[int, str]]](dict)
    for key in scan(store, "strategies:{*}:jobs:*"):
        # A queue, a priority, and the place of a tenant.
        match = re.fullmatch(r"strategies:\{(.+?)\}:jobs:(\d):(.*)", key, re.DOTALL)
        if match:
            lists[match[1]][store.keys.prefix + key] = int(match[2]), match[3]
    for queue, places in sorted(lists.items()):
        for place in read_places(store, queue):
            places.pop(place.key, None)
        lost = chunks(iter(places.values()), AT_ONCE)
        if count := sum(store.repair(queue, some, write) for some in lost):
            found.append(f"{queue}: no worker finds the jobs of {words.count(count, 'tenant')}")
        if write and (wrong := store.count(queue)):
            found.append(f"{queue}: {wrong:,} jobs were not counted")

    known = [worker.decode() for worker in store.link.call("ZRANGE", store.keys.workers, 0, -1)]
    there = [key.removeprefix("strategies:worker:") for key in scan(store, "strategies:worker:*")]
    forgotten = set(there).difference(known)
    if forgotten:
        found.append(f"{len(forgotten):,} workers are forgotten, with what they held")
    for worker in forgotten if write else ():
        # As if it had been silent since 1970: living workers return what it held.
        store.link.call("ZADD", store.keys.workers, "NX", 0, worker)
    return found
