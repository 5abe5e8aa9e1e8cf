"""Find and delete all that the package keeps under one key prefix."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator

from celery_strategies.broker.batching import BATCH_SIZE
from celery_strategies.broker.keys import PARAMETER
from celery_strategies.broker.models import JobRecord
from celery_strategies.broker.scripts import get_templates
from celery_strategies.broker.store import Store
from celery_strategies.broker.store.base import PAGE_SIZE
from celery_strategies.utils import batched


def count_records(store: Store) -> Counter[tuple[str, str]]:
    """Count all records by queue and state. This also finds the jobs that no index lists."""
    places = {}
    for reference, encoded in store.scan_items("HSCAN", store.keys.records):
        fields = JobRecord.parse(reference, encoded, b"").fields
        places[reference] = str(fields.get("queue")), str(fields.get("state"))
    return Counter(places.values())


def find_keys(store: Store, extra_templates: Iterable[str]) -> tuple[set[bytes], set[bytes]]:
    """Return the package's keys, and the other keys that begin like them, as those of a queue or an app may."""
    # A displaced value was somebody else's.
    templates = [template for name, template in get_templates().items() if name != "foreign_value"]
    patterns = (
        PARAMETER.sub(".*", re.escape(template)) for template in (*templates, *extra_templates)
    )
    pattern = re.compile(
        f"{re.escape(store.keys.root)}(?:{'|'.join(patterns)})".encode(), re.DOTALL
    )
    found = set(_scan_root(store))
    own = set(filter(pattern.fullmatch, found))
    return own, found - own


def delete_finished_jobs(store: Store) -> bool:
    """Delete all failed and succeeded jobs. Return False if a worker has interrupted that."""
    references = (reference for reference, _ in store.scan_items("HSCAN", store.keys.records))
    return all(
        store.run_script("remove_data", "jobs", *page) for page in batched(references, PAGE_SIZE)
    )


def delete_keys(store: Store, keys: Iterable[bytes]) -> bool:
    """Delete some keys. Return False if a worker or a job has interrupted that."""
    return all(store.run_script("remove_data", "keys", *page) for page in batched(keys, PAGE_SIZE))


def _scan_root(store: Store) -> Iterator[bytes]:
    """Yield the keys under the package's root. They stay bytes, since a tenant's name may not be valid UTF-8."""
    pattern = re.sub(r"[][*?\\]", r"\\\g<0>", store.keys.root) + "*"
    cursor = b"0"
    while True:
        cursor, keys = store.connection.execute(
            "SCAN", cursor, "MATCH", pattern, "COUNT", BATCH_SIZE
        )
        yield from keys
        if cursor == b"0":
            return
