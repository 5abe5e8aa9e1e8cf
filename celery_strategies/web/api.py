"""The JSON endpoints that the dashboard's JavaScript calls."""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import islice
from threading import Lock

from celery import Celery
from flask import Response, abort, g, jsonify, request

from celery_strategies.admin import (
    Control,
    Snapshot,
    connect,
    explain_job,
    find_job,
    iter_dead_letters,
    peek_jobs,
)
from celery_strategies.errors import StrategiesError
from celery_strategies.web import serializers
from celery_strategies.web.actions import ActionRequest, apply_action
from celery_strategies.web.history import RETENTION_SECONDS, AuditEntry, History
from celery_strategies.web.sampler import IDLE_TO_CPU_RATIO, Sampler
from celery_strategies.web.serializers import MAX_ROWS

#: Seconds after which the search for a job is abandoned. It scans messages, since task ids are not indexed.
SEARCH_TIMEOUT = 10


class Api:
    """The view functions and the state they share. Parameters come from the current Flask request."""

    def __init__(
        self, app: Celery, history: History, read_only: bool, show_arguments: bool
    ) -> None:
        self.app = app
        self.history = history
        self.read_only = read_only
        self.show_arguments = show_arguments
        self.sampler = Sampler(app, history)
        self._search_lock = Lock()
        self._overview_cache: tuple[Snapshot, serializers.Overview] | None = None

    def get_overview(self) -> Response:
        """Return workers, queues and limits. Each snapshot is serialized once for all clients."""
        snapshot = self.sampler.get_snapshot()
        if self._overview_cache is None or self._overview_cache[0] is not snapshot:
            self._overview_cache = snapshot, serializers.serialize_overview(snapshot)
        _, overview = self._overview_cache
        return jsonify(**overview, warning=self.sampler.last_error, read_only=self.read_only)

    def list_tenants(self) -> Response:
        """Return the busiest tenants, optionally filtered by ``queue`` and by the substring ``search``."""
        snapshot = self.sampler.get_snapshot()
        tenants = snapshot.find_tenants(request.args.get("queue"), request.args.get("search"))
        rows = [serializers.serialize_tenant(*pair) for pair in tenants[:MAX_ROWS]]
        return jsonify(rows=rows, total=len(tenants))

    def list_jobs(self) -> Response:
        """Return a few running and upcoming jobs of ``queue``, or of one ``tenant`` in it."""
        snapshot = self.sampler.get_snapshot()
        with connect(self.app) as store:
            jobs = peek_jobs(store, snapshot, request.args["queue"], request.args.get("tenant"))
        return jsonify(rows=jobs)

    def get_history(self) -> Response:
        """Return chart data for ``queue`` or one ``tenant`` in it, at a ``resolution`` in seconds."""
        resolution, queue = int(request.args["resolution"]), request.args["queue"]
        if resolution not in RETENTION_SECONDS:
            raise StrategiesError(f"resolution must be one of {list(RETENTION_SECONDS)}")
        now = self.sampler.get_snapshot().now_ms // 1000
        chart = self.history.get_chart(queue, request.args.get("tenant"), resolution, now)
        entries = self.history.get_audit_log(MAX_ROWS, queue, now - RETENTION_SECONDS[resolution])
        return jsonify(**chart, audit_log=entries)

    def get_job(self) -> Response:
        """Find and explain the job with the task ``id``. Searches are expensive, so they run one at a time."""
        snapshot, cpu_start = self.sampler.get_snapshot(), time.thread_time()
        task_id = request.args.get("id") or abort(400, "A task id is required.")
        if not self._search_lock.acquire(timeout=1):
            abort(503, "Another search is in progress. Retrying.")
        try:
            with connect(self.app) as store:
                job = find_job(store, snapshot, task_id, timeout=SEARCH_TIMEOUT)
                reasons = explain_job(store, snapshot, job)
        finally:
            self._search_lock.release()
        return jsonify(
            **serializers.serialize_job(job, reasons, self.show_arguments),
            refresh_seconds=max(2, IDLE_TO_CPU_RATIO * (time.thread_time() - cpu_start)),
        )

    def list_dead_letters(self) -> Response:
        """Return the oldest dead letters of each queue, and the total per queue."""
        queues = self.sampler.get_snapshot().queues.values()
        totals = {queue.name: queue.counts.failed for queue in queues if queue.counts.failed}
        with connect(self.app) as store:
            rows = [
                letter if self.show_arguments else replace(letter, arguments=None)
                for queue in totals
                for letter in islice(iter_dead_letters(store, queue, MAX_ROWS), MAX_ROWS)
            ]
        return jsonify(rows=rows, totals=totals)

    def get_audit_log(self) -> Response:
        """Return the latest changes made through the dashboard."""
        return jsonify(rows=self.history.get_audit_log())

    def control(self) -> Response:
        """Apply the action in the request body, and return its audit log entry."""
        body = request.get_json()
        action = ActionRequest(
            body["action"], body.get("queue"), body.get("tenant"), body.get("params", {})
        )
        with connect(self.app) as store:
            details = apply_action(Control(self.app, store), action)
        entry = AuditEntry(time.time(), g.user, action.name, action.queue, action.tenant, details)
        self.history.add_audit_entry(entry)
        self.sampler.request_refresh()
        return jsonify(entry)
