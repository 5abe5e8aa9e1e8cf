"""The dashboard's SQLite database, which holds the time series of the charts.

Times are Unix timestamps in seconds.
"""

from __future__ import annotations

import json
import logging
import sqlite3
import threading
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import NamedTuple

logger = logging.getLogger(__name__)


class Period(NamedTuple):
    """The time range of a chart. Samples are kept for just that long."""

    seconds: int
    #: Seconds per point.
    resolution: int


PERIODS = {
    "10 min": Period(600, 5),
    "2 h": Period(7200, 60),
    "24 h": Period(86_400, 600),
    "7 days": Period(7 * 86_400, 3600),
    "30 days": Period(30 * 86_400, 10_800),
}
FINEST = min(period.resolution for period in PERIODS.values())
CLEANUP_INTERVAL_SECONDS = 60
#: Each point in time keeps the series of this many tenants, however many have been sampled in it.
MAX_TENANTS = 100

# A new figure gets a new table. A file then works with the previous version too, as it must after a rollback.
SCHEMA = """
CREATE TABLE IF NOT EXISTS points (
    resolution INTEGER, subject TEXT, time INTEGER, follows_gap INTEGER,
    count INTEGER, waiting REAL, running REAL, latency_count INTEGER, latency REAL,
    seconds REAL, attempts REAL, failed REAL,
    PRIMARY KEY (resolution, subject, time)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS peaks (
    resolution INTEGER, subject TEXT, time INTEGER,
    waiting REAL DEFAULT 0, running REAL DEFAULT 0, latency REAL DEFAULT 0,
    throughput REAL DEFAULT 0, failed REAL DEFAULT 0, slots INTEGER,
    PRIMARY KEY (resolution, subject, time)
) WITHOUT ROWID;
"""
# Each sample is summed into one point per period, so no roll-up job is needed.
UPSERT_POINT = """
INSERT INTO points VALUES (
    :resolution, :subject, :time, :follows_gap,
    :waiting IS NOT NULL, ifnull(:waiting, 0), ifnull(:running, 0), :latency IS NOT NULL, ifnull(:latency, 0),
    :seconds, :attempts, :failed
)
ON CONFLICT DO UPDATE SET
    count = count + excluded.count, waiting = waiting + excluded.waiting, running = running + excluded.running,
    latency_count = latency_count + excluded.latency_count, latency = latency + excluded.latency,
    seconds = seconds + excluded.seconds, attempts = attempts + excluded.attempts, failed = failed + excluded.failed
"""
UPSERT_PEAKS = """
INSERT INTO peaks (resolution, subject, time, waiting, running, latency, slots)
VALUES (:resolution, :subject, :time, ifnull(:waiting, 0), ifnull(:running, 0), ifnull(:latency, 0), :slots)
ON CONFLICT DO UPDATE SET
    waiting = max(waiting, excluded.waiting), running = max(running, excluded.running),
    latency = max(latency, excluded.latency), slots = max(slots, excluded.slots)
"""
# The peak of a rate is that of the finest points that are complete. The rate of a single sample would be mostly noise.
UPSERT_PEAK_RATES = """
INSERT INTO peaks (resolution, subject, time, throughput, failed)
SELECT :resolution, subject, time - time % :resolution, attempts / seconds, failed / seconds
FROM points WHERE resolution = :finest AND time >= :since AND time < :until AND seconds > 0
ON CONFLICT DO UPDATE SET throughput = max(throughput, excluded.throughput), failed = max(failed, excluded.failed)
"""
TRIM_TENANTS = """
DELETE FROM points WHERE (resolution, subject, time) IN (
    SELECT resolution, subject, time FROM (
        SELECT resolution, subject, time,
            row_number() OVER (PARTITION BY resolution, time ORDER BY running DESC, waiting DESC) AS rank
        FROM points WHERE time + resolution >= ? AND json_extract(subject, '$[1]') IS NOT NULL
    ) WHERE rank > ?
)
"""
DELETE_UNUSED_PEAKS = """
DELETE FROM peaks WHERE NOT EXISTS (
    SELECT 1 FROM points WHERE (resolution, subject, time) = (peaks.resolution, peaks.subject, peaks.time)
)
"""
# In SQLite, a division by zero gives NULL, which is how an unknown value is returned. max() passes it on.
# Where no peak was recorded, the average stands in for it.
SELECT_POINTS = """
SELECT follows_gap, time,
    max(points.waiting / count, ifnull(peaks.waiting, 0)),
    max(points.running / count, ifnull(peaks.running, 0)),
    max(points.latency / latency_count, ifnull(peaks.latency, 0)),
    max(attempts / seconds, ifnull(peaks.throughput, 0)),
    max(points.failed / seconds, ifnull(peaks.failed, 0)),
    attempts / seconds, slots
FROM points LEFT JOIN peaks USING (resolution, subject, time)
WHERE resolution = ? AND subject = ? AND time > ? ORDER BY time
"""


class Subject(NamedTuple):
    """What a time series measures: a queue, a tenant of a queue, a task, or without any name the whole broker.

    An empty tenant stands for the jobs of a queue that have none.
    """

    queue: str | None = None
    tenant: str | None = None
    task: str | None = None


class Sample(NamedTuple):
    """One measurement of a subject. None means unknown."""

    waiting: int | None = None
    running: int | None = None
    latency: float | None = None
    #: The time in which ``attempts`` have ended and ``failed`` of them have failed. 0 if those are unknown.
    seconds: float = 0
    attempts: int = 0
    failed: int = 0
    #: Whether the subject was not measured just before.
    follows_gap: bool = False
    #: The slots of the workers that serve the broker or a queue.
    slots: int | None = None


class Point(NamedTuple):
    """The peaks of the samples from ``time`` on. None means unknown, which a chart draws as a gap."""

    time: int
    waiting: float | None = None
    running: float | None = None
    latency: float | None = None
    #: Per second, as are the next two.
    throughput: float | None = None
    failed: float | None = None
    mean_throughput: float | None = None
    slots: int | None = None


class History:
    """The database. Every call opens its own connection, so threads and processes can share an instance.

    If the file cannot be opened for writing, as in a read-only container, the history is kept in memory instead.

    Args:
        path: The SQLite file. It is created if missing.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        #: Why the history is kept in memory, or None while it is in the file.
        self.file_error: str | None = None
        self._memory = sqlite3.connect(":memory:", check_same_thread=False)
        weakref.finalize(self, self._memory.close)
        self._memory_lock = threading.RLock()
        self._last_cleanup = 0
        #: The peaks include the rates of the finest points before this time.
        self._rates_until = 0
        self.create_tables(SCHEMA)

    def create_tables(self, script: str) -> None:
        """Run an SQL script that sets up the database."""
        self._memory.executescript(script)
        try:
            with self.open_transaction() as database:
                database.execute("PRAGMA journal_mode = WAL")
                database.executescript(script)
        except sqlite3.Error as error:
            self._leave_file(error)

    def _leave_file(self, error: sqlite3.Error) -> None:
        """Keep the history in memory from now on."""
        self.file_error = f"{self.path}: {error}"
        logger.warning(
            "Cannot write the history file %s. The charts start empty at each restart",
            self.file_error,
        )

    def _connect(self) -> sqlite3.Connection | None:
        """Return a new connection to the file, or None if the history is in memory."""
        if self.file_error is None:
            try:
                return sqlite3.connect(self.path, timeout=10)
            except sqlite3.Error as error:
                self._leave_file(error)
        return None

    @contextmanager
    def open_transaction(self) -> Iterator[sqlite3.Connection]:
        """Connect for a ``with`` block, whose changes are committed together."""
        if (database := self._connect()) is None:
            with self._memory_lock, self._memory:
                yield self._memory
            return
        with closing(database), database:
            # Losing a few seconds of history in a crash is acceptable.
            database.execute("PRAGMA synchronous = OFF")
            yield database

    def add_samples(self, now: int, samples: Mapping[Subject, Sample]) -> None:
        """Record samples taken at *now*, and periodically delete those that no chart shows any more."""
        rows = [
            {
                **sample._asdict(),
                "subject": json.dumps(subject),
                "resolution": resolution,
                "time": now - now % resolution,
            }
            for subject, sample in samples.items()
            for _, resolution in PERIODS.values()
        ]
        with self.open_transaction() as database:
            database.executemany(UPSERT_POINT, rows)
            database.executemany(UPSERT_PEAKS, rows)
            self._add_peak_rates(database, now - now % FINEST)
            if now >= self._last_cleanup + CLEANUP_INTERVAL_SECONDS:
                expired = [(resolution, now - seconds) for seconds, resolution in PERIODS.values()]
                database.executemany(
                    "DELETE FROM points WHERE resolution = ? AND time < ?", expired
                )
                database.execute(TRIM_TENANTS, (self._last_cleanup, MAX_TENANTS))
                database.execute(DELETE_UNUSED_PEAKS)
                self._last_cleanup = now

    def _add_peak_rates(self, database: sqlite3.Connection, until: int) -> None:
        """Let the peaks include the finest points that have been completed since the last call."""
        if until != self._rates_until:
            times = {"finest": FINEST, "since": self._rates_until, "until": until}
            rows = [{**times, "resolution": resolution} for _, resolution in PERIODS.values()]
            database.executemany(UPSERT_PEAK_RATES, rows)
            self._rates_until = until

    def get_first_time(self, now: int) -> int | None:
        """Return a time before which nothing was recorded, as late a one as the points tell."""
        first = None
        with self.open_transaction() as database:
            for seconds, resolution in reversed(PERIODS.values()):
                # An old point means that this period may have lost still older ones.
                if first is None or first > now - seconds:
                    query = "SELECT min(time) FROM points WHERE resolution = ? AND subject = ?"
                    [(time,)] = database.execute(query, (resolution, json.dumps(Subject())))
                    first = first if time is None else time
        return first

    def get_mean_running(
        self, queue: str | None
    ) -> dict[int, tuple[float, dict[str | None, float]]]:
        """Return for each of the finest points how many jobs ran on average: in total, and for each sampled tenant.

        Args:
            queue: Count only the jobs of this queue.
        """
        query = "SELECT subject, time, count, running FROM points WHERE resolution = ? AND (running OR subject = ?)"
        whole, totals = Subject(queue), {}
        sums = defaultdict[int, Counter[str | None]](Counter)
        with self.open_transaction() as database:
            for text, time, count, running in database.execute(query, (FINEST, json.dumps(whole))):
                subject = Subject(*json.loads(text))
                if subject == whole:
                    totals[time] = running, count
                elif subject.tenant is not None and queue in (None, subject.queue):
                    sums[time][subject.tenant or None] += running
        # A tenant is sampled only while it has jobs, so its own count of samples would be too low.
        return {
            time: (running / count, {name: each / count for name, each in sums[time].items()})
            for time, (running, count) in totals.items()
        }

    def get_points(self, subject: Subject, period: Period, now: int) -> list[Point]:
        """Return a subject's points up to *now*, with an empty point wherever it was not measured."""
        points: list[Point] = []
        with self.open_transaction() as database:
            parameters = (period.resolution, json.dumps(subject), now - period.seconds)
            for follows_gap, time, *values in database.execute(SELECT_POINTS, parameters):
                if follows_gap and points and time > points[-1].time + period.resolution:
                    points.append(Point(points[-1].time + period.resolution))
                points.append(Point(time, *values))
        return points
