"""The dashboard's SQLite database: time series for the charts, and the audit log.

Times are Unix timestamps in seconds.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import NamedTuple, TypedDict

from celery_strategies.errors import StrategiesError
from celery_strategies.web.actions import ActionDetails, ActionName

#: Resolution in seconds -> how long samples of that resolution are kept.
RETENTION_SECONDS = {1: 600, 60: 86_400, 3600: 100 * 86_400}
CLEANUP_INTERVAL_SECONDS = 60
MAX_TENANTS_PER_CHART = 7
MAX_AUDIT_ENTRIES = 10_000

# A primary key cannot contain NULL, so the statements below store a missing tenant as ''.
SCHEMA = """
CREATE TABLE IF NOT EXISTS samples (
    resolution INTEGER, queue TEXT, is_total INTEGER, tenant TEXT, time INTEGER,
    count INTEGER, backlog REAL, running REAL, fair_share REAL, latency_count INTEGER, latency REAL,
    PRIMARY KEY (resolution, queue, is_total, tenant, time)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS audit_log (
    id INTEGER PRIMARY KEY, time REAL, user TEXT, action TEXT, queue TEXT, tenant TEXT, details TEXT
);
"""
# Each sample is summed into one bucket per resolution, so no roll-up job is needed.
UPSERT_SAMPLE = """
INSERT INTO samples VALUES (
    :resolution, :queue, :is_total, ifnull(:tenant, ''), :time,
    1, :backlog, :running, :fair_share, :latency IS NOT NULL, ifnull(:latency, 0)
)
ON CONFLICT DO UPDATE SET
    count = count + 1, backlog = backlog + excluded.backlog, running = running + excluded.running,
    fair_share = fair_share + excluded.fair_share,
    latency_count = latency_count + excluded.latency_count, latency = latency + excluded.latency
"""
SELECT_AVERAGES = """
SELECT time, backlog / count, running / count, fair_share / count, latency / latency_count FROM samples
WHERE resolution = ? AND queue = ? AND time > ? AND is_total = ? AND tenant = ifnull(?, '') ORDER BY time
"""
SELECT_BUSIEST_TENANTS = """
SELECT nullif(tenant, '') FROM samples WHERE resolution = ? AND queue = ? AND time > ? AND NOT is_total
GROUP BY tenant ORDER BY sum(backlog + running) DESC LIMIT ?
"""


class Sample(NamedTuple):
    """One measurement of a tenant, or of a whole queue if ``is_total`` is set."""

    queue: str
    tenant: str | None
    backlog: int
    running: int
    #: The number of running jobs that the tenant's weight entitles it to.
    fair_share: float
    #: Seconds that the next job has been queued, if known.
    latency: float | None = None
    is_total: bool = False


class Series(TypedDict):
    """Averaged samples of a tenant or a whole queue, with one value per timestamp of the chart."""

    tenant: str | None
    is_total: bool
    backlog: list[float]
    running: list[float]
    fair_share: list[float]
    latency: list[float | None]


class Chart(TypedDict):
    """Several series over the same timestamps."""

    times: list[int]
    series: list[Series]


@dataclass(frozen=True)
class AuditEntry:
    """A change that a user made through the dashboard."""

    time: float
    user: str
    action: ActionName
    queue: str | None
    tenant: str | None
    details: ActionDetails


class _Averages(NamedTuple):
    """One time bucket. The defaults apply to a tenant that had too few jobs to be sampled."""

    backlog: float = 0
    running: float = 0
    fair_share: float = 0
    latency: float | None = None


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
                database.executescript(SCHEMA)
        except sqlite3.Error as error:
            raise StrategiesError(f"cannot open the history file {path}: {error}") from None

    @contextmanager
    def _open_transaction(self) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(self.path, timeout=10)) as database, database:
            # Losing a few seconds of history in a crash is acceptable.
            database.execute("PRAGMA synchronous = OFF")
            yield database

    def add_samples(self, now: int, samples: Iterable[Sample]) -> None:
        """Record samples taken at *now*, and periodically delete those past their retention."""
        rows = [
            {**sample._asdict(), "resolution": resolution, "time": now - now % resolution}
            for sample in samples
            for resolution in RETENTION_SECONDS
        ]
        with self._open_transaction() as database:
            database.executemany(UPSERT_SAMPLE, rows)
            if now >= self._next_cleanup:
                self._next_cleanup = now + CLEANUP_INTERVAL_SECONDS
                for resolution, retention in RETENTION_SECONDS.items():
                    database.execute(
                        "DELETE FROM samples WHERE resolution = ? AND time < ?",
                        (resolution, now - retention),
                    )

    def get_chart(self, queue: str, tenant: str | None, resolution: int, now: int) -> Chart:
        """Return the retained time series of a queue.

        Args:
            queue: The queue name.
            tenant: Return only this tenant's series. None returns the queue total, then its busiest tenants.
            resolution: Seconds per value; a key of ``RETENTION_SECONDS``.
            now: The end of the time range.
        """
        window = (resolution, queue, now - RETENTION_SECONDS[resolution])
        with self._open_transaction() as database:
            times = [row[0] for row in database.execute(SELECT_AVERAGES, (*window, True, None))]

            def load_series(name: str | None, is_total: bool = False) -> Series:
                rows = database.execute(SELECT_AVERAGES, (*window, is_total, name))
                by_time = {time: _Averages(*values) for time, *values in rows}
                buckets = [by_time.get(time, _Averages()) for time in times]
                return Series(
                    tenant=name,
                    is_total=is_total,
                    backlog=[bucket.backlog for bucket in buckets],
                    running=[bucket.running for bucket in buckets],
                    fair_share=[bucket.fair_share for bucket in buckets],
                    latency=[bucket.latency for bucket in buckets],
                )

            if tenant is not None:
                return Chart(times=times, series=[load_series(tenant)])
            busiest = database.execute(SELECT_BUSIEST_TENANTS, (*window, MAX_TENANTS_PER_CHART))
            tenants = [load_series(name) for (name,) in busiest]
            return Chart(times=times, series=[load_series(None, is_total=True), *tenants])

    def add_audit_entry(self, entry: AuditEntry) -> None:
        """Append to the audit log, which keeps the latest ``MAX_AUDIT_ENTRIES`` entries."""
        with self._open_transaction() as database:
            database.execute(
                "INSERT INTO audit_log VALUES (NULL, :time, :user, :action, :queue, :tenant, :details)",
                {**vars(entry), "details": json.dumps(entry.details)},
            )
            database.execute(
                "DELETE FROM audit_log WHERE id <= last_insert_rowid() - ?", (MAX_AUDIT_ENTRIES,)
            )

    def get_audit_log(
        self, max_entries: int = 200, queue: str | None = None, since: float = 0
    ) -> list[AuditEntry]:
        """Return the entries after *since*, newest first, for one queue or for all."""
        with self._open_transaction() as database:
            rows = database.execute(
                "SELECT time, user, action, queue, tenant, details FROM audit_log"
                " WHERE (:queue IS NULL OR queue = :queue) AND time > :since ORDER BY id DESC LIMIT :limit",
                {"queue": queue, "since": since, "limit": max_entries},
            )
            return [
                AuditEntry(time, user, action, queue_name, tenant, json.loads(details))
                for time, user, action, queue_name, tenant, details in rows
            ]
