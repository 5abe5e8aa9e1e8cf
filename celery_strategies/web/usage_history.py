"""The part of the history file that says who has used the slots, and who has crowded out others.

Redis keeps each queue's usage in intervals of a minute, ten minutes and an hour, for a day at most. The dashboard
copies them, to keep them for longer. A copy replaces the one before, so several processes can share the file, and a
dashboard that starts late catches up. Times are Unix timestamps in seconds.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from celery_strategies.admin import Snapshot
from celery_strategies.admin.checks.crowding import Crowding
from celery_strategies.broker.usage.encoding import decode_interval, encode_interval
from celery_strategies.broker.usage.ledger import RESOLUTIONS
from celery_strategies.broker.usage.models import DEFAULT_PERIOD, UsageByTenant, shorten_name
from celery_strategies.web.history import CLEANUP_INTERVAL_SECONDS, History


class Level(NamedTuple):
    """The intervals of one length. All fields are in seconds."""

    length: int
    #: For how long Redis has such an interval, and for how long the file keeps it.
    in_redis: int
    in_file: int
    #: The time between two copies.
    copy_every: int


_FINE, _MEDIUM, _COARSE = RESOLUTIONS
#: Coarsest first.
LEVELS = (
    Level(_COARSE.interval, _COARSE.retention, in_file=30 * 86_400, copy_every=240),
    Level(_MEDIUM.interval, _MEDIUM.retention, in_file=86_400, copy_every=15),
    Level(_FINE.interval, _FINE.retention, in_file=7200, copy_every=3),
)
#: The file remembers this many tenants' last activity, and this many incidents: the latest ones.
MAX_SEEN, MAX_INCIDENTS = 100_000, 5000
#: A search returns at most this many tenants.
MAX_FOUND = 1000
#: The file has at most one incident for each tenant in each interval of this length.
INCIDENT_SECONDS = 600
#: An incident that was over sooner is not worth a mention afterwards.
MIN_INCIDENT_SECONDS = 5

SCHEMA = """
CREATE TABLE IF NOT EXISTS copies (length INTEGER, time INTEGER, copied_at INTEGER, PRIMARY KEY (length, time));
CREATE TABLE IF NOT EXISTS usage (
    length INTEGER, time INTEGER, queue TEXT, slot_seconds REAL, data BLOB, PRIMARY KEY (length, time, queue)
);
CREATE TABLE IF NOT EXISTS seen (queue TEXT, tenant TEXT, time INTEGER, PRIMARY KEY (queue, tenant)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS incidents (
    time INTEGER, tenant TEXT, queue TEXT, first INTEGER, last INTEGER, wait REAL, message TEXT,
    PRIMARY KEY (time, tenant)
);
CREATE TABLE IF NOT EXISTS colors (color INTEGER PRIMARY KEY, tenant TEXT, time INTEGER);
"""
# A copy has less than the one before if Redis has lost its data, or a partition is unreachable.
UPSERT_USAGE = """
INSERT INTO usage VALUES (?, ?, ?, ?, ?)
ON CONFLICT DO UPDATE SET slot_seconds = excluded.slot_seconds, data = excluded.data
WHERE excluded.slot_seconds >= slot_seconds
"""
UPSERT_SEEN = (
    "INSERT INTO seen VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET time = max(time, excluded.time)"
)
UPSERT_INCIDENT = """
INSERT INTO incidents VALUES (:time, :tenant, :queue, :now, :now, :wait, :message)
ON CONFLICT DO UPDATE SET
    last = :now, wait = max(wait, :wait), message = iif(:wait > wait, :message, message),
    queue = iif(:wait > wait, :queue, queue)
"""
TRIM_SEEN = """
DELETE FROM seen WHERE time < ?
OR (queue, tenant) IN (SELECT queue, tenant FROM seen ORDER BY time DESC LIMIT -1 OFFSET ?)
"""
TRIM_INCIDENTS = """
DELETE FROM incidents WHERE last < ? OR rowid IN (SELECT rowid FROM incidents ORDER BY last DESC LIMIT -1 OFFSET ?)
"""
# SQLite takes the other columns from the row that has the maximum.
SELECT_INCIDENTS = """
SELECT tenant, queue, message, since, until, max(wait) FROM (
    SELECT *, min(first) OVER same AS since, max(last) OVER same AS until
    FROM incidents WHERE last >= ? AND first < ? WINDOW same AS (PARTITION BY tenant)
) WHERE until - since >= ? GROUP BY tenant ORDER BY max(wait) DESC
"""


class Interval(NamedTuple):
    """The usage of each queue that had any from ``start`` until ``end``."""

    start: int
    end: int
    queues: dict[str, UsageByTenant]


class Incident(NamedTuple):
    """A tenant that has crowded out others at times from ``first`` to ``last``."""

    tenant: str
    #: The queue and the finding at the moment of the longest wait.
    queue: str
    message: str
    first: int
    last: int


class UsageHistory:
    """The tables of usage. Like a :class:`History`, an instance can be shared by threads."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._copied_at = dict.fromkeys(LEVELS, 0)
        self._last_cleanup = 0
        #: The tenants, each after its queue, that have been marked as seen since the last cleanup.
        self._marked: set[tuple[str, str]] = set()
        history.create_tables(SCHEMA)

    def copy_usage(
        self, snapshot: Snapshot, read: Callable[[str, int], list[UsageByTenant]]
    ) -> None:
        """Copy the levels that are due. *read* returns the intervals of a queue for a period, from Redis."""
        now = snapshot.now_ms // 1000
        for level in LEVELS:
            if (age := abs(now - self._copied_at[level])) >= level.copy_every:
                # The snapshot's usage tells which queues have been idle since the last copy.
                names = [
                    queue.name
                    for queue in snapshot.get_complete_queues()
                    if age > DEFAULT_PERIOD or not queue.usage.total.is_empty
                ]
                self.add_usage(level, now, {name: read(name, level.in_redis) for name in names})
                self._copied_at[level] = now

    def add_usage(self, level: Level, now: int, queues: Mapping[str, list[UsageByTenant]]) -> None:
        """Record the intervals of one level that Redis has at *now*."""
        length, oldest = level.length, now - level.in_redis
        copies = [(length, time, now) for time in range(oldest - oldest % length, now + 1, length)]
        used = [
            (name, part)
            for name, parts in queues.items()
            for part in parts
            if not part.total.is_empty
        ]
        rows = [
            (
                length,
                part.start_ms // 1000 // length * length,
                name,
                part.total.slot_seconds,
                encode_interval(part),
            )
            for name, part in used
        ]
        # An interval tells only that a tenant was active at its start or later.
        seen = [
            (name, tenant, part.start_ms // 1000)
            for name, part in used
            for tenant in part.tenants
            if tenant
        ]
        with self._history.open_transaction() as database:
            database.executemany("REPLACE INTO copies VALUES (?, ?, ?)", copies)
            database.executemany(UPSERT_USAGE, rows)
            database.executemany(UPSERT_SEEN, seen)

    def add_snapshot(self, snapshot: Snapshot, crowding: Iterable[Crowding]) -> None:
        """Record which tenants have jobs and which crowd out others, and periodically delete what is too old."""
        now = snapshot.now_ms // 1000
        active = {
            (queue.name, tenant.name)
            for queue in snapshot.queues.values()
            for tenant in queue.tenants.values()
            if tenant.name and (tenant.backlog or tenant.running)
        }
        seen = [(queue, shorten_name(tenant), now) for queue, tenant in active - self._marked]
        incidents = [
            {
                "time": now - now % INCIDENT_SECONDS,
                "now": now,
                "tenant": shorten_name(each.tenant),
                "queue": each.queue,
                "wait": each.waiters[0].seconds,
                "message": each.message,
            }
            for each in crowding
        ]
        with self._history.open_transaction() as database:
            database.executemany(UPSERT_SEEN, seen)
            database.executemany(UPSERT_INCIDENT, incidents)
            self._marked |= active
            if now >= self._last_cleanup + CLEANUP_INTERVAL_SECONDS:
                self._last_cleanup, self._marked = now, set()
                expired = [(level.length, now - level.in_file - level.length) for level in LEVELS]
                database.executemany("DELETE FROM usage WHERE length = ? AND time < ?", expired)
                database.executemany("DELETE FROM copies WHERE length = ? AND time < ?", expired)
                database.execute(TRIM_SEEN, (now - LEVELS[0].in_file, MAX_SEEN))
                database.execute(TRIM_INCIDENTS, (now - LEVELS[0].in_file, MAX_INCIDENTS))

    def get_intervals(self, start: int, end: int, resolution: int) -> list[Interval]:
        """Return the intervals that overlap a range, oldest first. They do not overlap each other.

        They are as long as *resolution* where the file has those, and otherwise longer.
        """
        hour, intervals = LEVELS[0].length, []
        with self._history.open_transaction() as database:
            copies = {
                (length, time): at for length, time, at in database.execute("SELECT * FROM copies")
            }
            hours = sorted({time - time % hour for _, time in copies})
            # The time after the latest copy has no intervals yet, and must not count as a hole.
            latest = max(
                (at for (length, _), at in copies.items() if length == LEVELS[-1].length),
                default=end,
            )
            cover = _Cover(copies, start, min(end, latest + 1), resolution)
            for length, time in [key for each in hours for key in cover.select(0, each)[0]]:
                query = "SELECT queue, data FROM usage WHERE length = ? AND time = ?"
                queues = {
                    name: decode_interval(data)
                    for name, data in database.execute(query, (length, time))
                }
                intervals.append(Interval(time, min(time + length, copies[length, time]), queues))
        return intervals

    def get_incidents(self, start: int, end: int) -> list[Incident]:
        """Return one entry for each tenant that has crowded out others in a range, the worst first."""
        with self._history.open_transaction() as database:
            return [
                Incident(*row[:-1])
                for row in database.execute(SELECT_INCIDENTS, (start, end, MIN_INCIDENT_SECONDS))
            ]

    def search_tenants(self, text: str) -> dict[tuple[str, str], int]:
        """Return when the tenants whose names contain a text were last active, by queue and name."""
        query = (
            "SELECT * FROM seen WHERE has_text(tenant) ORDER BY tenant = ? DESC, time DESC LIMIT ?"
        )
        text = shorten_name(text) or ""
        with self._history.open_transaction() as database:
            database.create_function("has_text", 1, lambda name: text.lower() in name.lower())
            return {
                (queue, name): time
                for queue, name, time in database.execute(query, (text, MAX_FOUND))
            }

    def get_last_activity(self, queue: str, tenant: str) -> int | None:
        """Return when a tenant last had jobs in a queue, if the file knows."""
        query = "SELECT max(time) FROM seen WHERE queue = ? AND tenant = ?"
        with self._history.open_transaction() as database:
            return database.execute(query, (queue, shorten_name(tenant))).fetchone()[0]

    def assign_colors(self, tenants: list[str], count: int, now: int) -> dict[str, int]:
        """Return a different one of *count* colours for each tenant. A tenant keeps its own until others need it."""
        with self._history.open_transaction() as database:
            owners = dict(database.execute("SELECT color, tenant FROM colors ORDER BY time, color"))
            colors = {name: color for color, name in owners.items() if name in tenants}
            unused = [color for color in range(count) if color not in owners]
            free = unused + [color for color in owners if color not in colors.values()]
            new = dict(zip((name for name in tenants if name not in colors), free, strict=False))
            # On a full disk, the page must still show the warning about it.
            with suppress(sqlite3.Error):
                rows = [(color, name, now) for name, color in new.items()]
                database.executemany("REPLACE INTO colors VALUES (?, ?, ?)", rows)
                database.commit()
        return colors | new


class _Cover(NamedTuple):
    """Chooses the intervals that cover a range. An interval is identified by its length and its start.

    For example, a range from 9:40 to 11:00 gets the ten minutes from 9:40 and from 9:50, and the hour from 10:00. If
    the file lacks one of the shorter intervals, the whole hour from 9:00 takes the place of both.
    """

    #: When each interval was last copied.
    copies: Mapping[tuple[int, int], int]
    start: int
    end: int
    resolution: int

    def select(self, depth: int, time: int) -> tuple[list[tuple[int, int]], bool]:
        """Return an interval of ``LEVELS[depth]`` or else its parts, and whether that leaves no hole."""
        length = LEVELS[depth].length
        if time >= self.end or time + length <= self.start:
            return [], True
        copied_at = self.copies.get((length, time))
        own = [] if copied_at is None else [(length, time)]
        is_final = copied_at is not None and copied_at >= time + length
        is_inside = self.start <= time and time + length <= self.end
        if depth + 1 == len(LEVELS) or (is_final and is_inside and length <= self.resolution):
            return own, bool(own)
        times = range(time, time + length, LEVELS[depth + 1].length)
        parts = [self.select(depth + 1, each) for each in times]
        is_whole = all(is_whole for _, is_whole in parts)
        if own and not is_whole:
            return own, True
        return [key for keys, _ in parts for key in keys], is_whole


def add_up_queues(intervals: Iterable[Interval]) -> dict[str, UsageByTenant]:
    """Return each queue's total of some intervals."""
    parts = defaultdict[str, list[UsageByTenant]](list)
    for interval in intervals:
        for name, usage in interval.queues.items():
            parts[name].append(usage)
    return {name: UsageByTenant.add_up(each) for name, each in parts.items()}
