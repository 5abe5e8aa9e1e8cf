"""The dashboard's SQLite database, which holds the time series of the charts.

Times are Unix timestamps in seconds.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import NamedTuple

from celery_strategies.errors import StrategiesError


class Period(NamedTuple):
    """The time range of a chart. Samples are kept for just that long."""

    seconds: int
    #: Seconds per point.
    resolution: int


PERIODS = {
    "10 min": Period(600, 5),
    "2 h": Period(7200, 60),
    "24 h": Period(86_400, 600),
    "30 days": Period(30 * 86_400, 10_800),
}
CLEANUP_INTERVAL_SECONDS = 60

SCHEMA = """
CREATE TABLE IF NOT EXISTS points (
    resolution INTEGER, subject TEXT, time INTEGER, follows_gap INTEGER,
    count INTEGER, waiting REAL, running REAL, latency_count INTEGER, latency REAL,
    seconds REAL, attempts REAL, failed REAL,
    PRIMARY KEY (resolution, subject, time)
) WITHOUT ROWID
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
# In SQLite, a division by zero gives NULL, which is how an unknown value is returned.
SELECT_POINTS = """
SELECT follows_gap, time, waiting / count, running / count, latency / latency_count,
    attempts / seconds, failed / seconds
FROM points WHERE resolution = ? AND subject = ? AND time > ? ORDER BY time
"""


class Subject(NamedTuple):
    """What a time series measures: a queue, a tenant of a queue, a task, or without any name the whole broker."""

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


class Point(NamedTuple):
    """The averages of the samples from ``time`` on. None means unknown, which a chart draws as a gap."""

    time: int
    waiting: float | None = None
    running: float | None = None
    latency: float | None = None
    #: Per second, as is ``failed``.
    throughput: float | None = None
    failed: float | None = None


class History:
    """The database. Every call opens its own connection, so threads and processes can share an instance.

    Args:
        path: The SQLite file. It is created if missing.

    Raises:
        StrategiesError: The file cannot be opened.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._next_cleanup = 0
        try:
            with self._open_transaction() as database:
                database.execute("PRAGMA journal_mode = WAL")
                database.execute(SCHEMA)
        except sqlite3.Error as error:
            raise StrategiesError(f"cannot open the history file {path}: {error}") from None

    @contextmanager
    def _open_transaction(self) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(self.path, timeout=10)) as database, database:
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
        with self._open_transaction() as database:
            database.executemany(UPSERT_POINT, rows)
            if now >= self._next_cleanup:
                self._next_cleanup = now + CLEANUP_INTERVAL_SECONDS
                database.executemany(
                    "DELETE FROM points WHERE resolution = ? AND time < ?",
                    [(resolution, now - seconds) for seconds, resolution in PERIODS.values()],
                )

    def get_points(self, subject: Subject, period: Period, now: int) -> list[Point]:
        """Return a subject's points up to *now*, with an empty point wherever it was not measured."""
        points: list[Point] = []
        with self._open_transaction() as database:
            parameters = (period.resolution, json.dumps(subject), now - period.seconds)
            for follows_gap, time, *values in database.execute(SELECT_POINTS, parameters):
                if follows_gap and points and time > points[-1].time + period.resolution:
                    points.append(Point(points[-1].time + period.resolution))
                points.append(Point(time, *values))
        return points
