"""Celery's requests for what child processes run.

The main process makes one when somebody wants it: remote control, a time limit, or the death of a child.
"""

from __future__ import annotations

from base64 import b64decode
from typing import Any

from celery.utils.imports import symbol_by_name
from celery.worker import state
from celery.worker.strategy import proto1_to_proto2
from kombu.serialization import prepare_accept_content
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connection import LostError
from celery_strategies.broker.store import Where
from celery_strategies.ipc.table import RUNNING
from celery_strategies.pools.base import SlotPool


class Outcome:
    """The channel of such a message: it notes what becomes of it.

    Redis hears of that only once the child is dead. Until then the child would get its next message.
    """

    no_ack_consumers = None
    where: Where | None = None

    def decode_body(self, body: Any, encoding: str | None = None) -> Any:
        return b64decode(body) if encoding == "base64" else body

    def basic_ack(self, tag: str, multiple: bool = False) -> None:
        self.where = "done"

    def basic_reject(self, tag: str, requeue: bool = False) -> None:
        self.where = "lost" if requeue else "done"


def make_request(app: Any, hostname: str, payload: dict[str, Any], eventer: Any = None) -> Any:
    """Return Celery's request for a message as it lies in Redis, decoded."""
    channel: Any = Outcome()
    message = Message(payload, channel=channel)
    message.accept = prepare_accept_content(app.conf.accept_content)
    body, headers, decoded, utc = message.body, message.headers, False, True
    if "task" not in headers:
        body, headers, decoded, utc = proto1_to_proto2(message, message.decode())
    task = app.tasks[headers["task"]]
    return symbol_by_name(task.Request)(
        message,
        on_ack=message.ack_log_error,
        on_reject=message.reject_log_error,
        app=app,
        hostname=hostname,
        eventer=eventer,
        task=task,
        connection_errors=(LostError,),
        body=body,
        headers=headers,
        decoded=decoded,
        utc=utc,
    )


class ChildRequests:
    """The requests of a worker's children, by slot."""

    def __init__(self, pool: SlotPool) -> None:
        self.pool = pool
        self._known: dict[int, Any] = {}

    def get(self, slot: int) -> Any:
        """Return the request that a slot runs now; None if it runs none, or its message is gone."""
        shared, job = self.pool.shared, self.pool.shared.table.job[slot]
        if shared.table.phase[slot] != RUNNING:
            return None
        known = self._known.get(slot)
        if known is not None and known.job == job:
            return known
        reservation = shared.store.reservations(shared.worker).get(slot)
        if reservation is None or not reservation["tag"].endswith(f":{job}"):
            return None
        payload, acknowledged = shared.store.message(reservation["tag"])
        if payload is None:
            return None
        payload["properties"]["delivery_tag"] = reservation["tag"]
        request = make_request(self.pool.app, self.pool.hostname, payload, self.pool.eventer)
        request.job = job
        request.is_over = False  # A time limit has ended it.
        request.time_start = shared.table.start[slot]
        request.worker_pid = self.pool.slots[slot].pid
        request.acknowledged = acknowledged
        self._known[slot] = request
        return request

    def forget(self, slot: int) -> None:
        """Drop the request of a slot that has ended."""
        request = self._known.pop(slot, None)
        if request is not None:
            state.task_ready(request)

    def show(self) -> None:
        """Fill Celery's own tables, which remote control, heartbeats and the shutdown read."""
        table = self.pool.shared.table
        active = {}
        for slot in list(self.pool.slots):
            request = self.get(slot)
            if request is not None:
                active[request.id] = request
        state.requests.clear()
        state.requests.update(active)
        for requests in (state.active_requests, state.reserved_requests):
            requests.clear()
            requests.update(active.values())
        totals = {name: count for name, count in table.totals().items() if count}
        state.total_count.clear()
        state.total_count.update(totals)
        state.all_total_count[0] = sum(totals.values())
