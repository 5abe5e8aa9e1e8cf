"""Begin a warm shutdown promptly, and receive revokes during it, because it may last for hours.

Celery closes remote control before it waits for the running jobs. Nobody could then terminate those jobs, and if no
other worker runs, nobody would store a revoke.

All other commands still go unanswered, as on a stock worker. In a rolling deploy, the worker's successor may have the
same node name. An answer to ``ping`` would make the successor look ready, and ``add_consumer`` is meant for it alone.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker import WorkController, state
from celery.worker.components import Pool
from celery.worker.consumer import Control
from kombu import Connection, Consumer

from celery_strategies.broker.connect import REPLY_TIMEOUT, get_routing_broker
from celery_strategies.broker.full_redis import allow_declarations_when_full
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.ipc.dormancy import get_interval
from celery_strategies.consumer.ipc.table import WorkerState
from celery_strategies.upstream import worker as upstream
from celery_strategies.worker.control import REVOKE_COMMANDS

logger = get_logger(__name__)

#: Seconds between two checks whether the worker has stopped.
POLL_INTERVAL = 0.2
#: Seconds between two attempts to connect.
RETRY_DELAY = 1


def _is_set(flag: object) -> bool:
    """Return whether one of Celery's shutdown flags is set. Its value may be an exit code, such as 0."""
    return flag is not None and flag is not False


def end_waits_at_shutdown(connection: Connection, worker: WorkerState) -> None:
    """Make ``drain_events`` on *connection* time out early in a warm shutdown.

    In a green worker, a signal does not interrupt that call. Celery's loop would wait for up to two seconds, and then
    that of remote control for another. A dormant worker, whose shutdown is never urgent, checks less often.
    """
    drain_events: Callable[..., object] = connection.drain_events

    def drain_in_steps(timeout: float | None = None, **options: object) -> object:
        while timeout is not None and timeout > (step := get_interval(worker, POLL_INTERVAL)):
            try:
                return drain_events(timeout=step, **options)
            except TimeoutError:
                # In a cold shutdown, the signal handler's greenlet stops the pool, and needs that time.
                if _is_set(state.should_stop) and not _is_set(state.should_terminate):
                    raise
                timeout -= step
        return drain_events(timeout=timeout, **options)

    vars(connection)["drain_events"] = drain_in_steps


class RevokeListener:
    """Pass revokes to a worker's handlers, on a connection of its own.

    Args:
        context: The stopping worker.
        node: The pidbox node of its consumer, which has the handlers and the node name.
    """

    def __init__(self, context: WorkerContext, node: Any) -> None:
        self._context = context
        self._node = node
        self._has_warned = False

    def run(self) -> None:
        """Listen until the worker has stopped, and connect again after each error."""
        worker = self._context.table.worker
        while not worker.stopped:
            try:
                self._listen()
            except Exception as error:  # A credential provider may raise anything.
                if not (self._has_warned or worker.stopped):
                    logger.warning(
                        "Cannot receive revokes during the shutdown: %s. Retrying", error
                    )
                self._has_warned = True
                time.sleep(RETRY_DELAY)

    def _listen(self) -> None:
        """Subscribe to remote control, and handle its messages until the worker has stopped."""
        mailbox = self._node.mailbox
        worker = self._context.table.worker
        # Not the node's own queue, whose binding may be that of a successor by now.
        queue = mailbox.get_queue(self._context.worker_id)
        channel: Any
        with get_routing_broker(self._context.broker).open_channel(REPLY_TIMEOUT) as channel:
            upstream.unshare_fanout_queues(channel)
            consumer: Any = Consumer(
                channel,
                [queue],
                no_ack=True,
                auto_declare=False,
                accept=mailbox.accept,
                callbacks=[self._on_message],
                on_decode_error=lambda _, error: logger.error("Cannot decode a command: %r", error),
            )
            connection = allow_declarations_when_full(consumer.connection)
            consumer.declare()
            consumer.consume()
            # Pub/Sub needs no binding, and the process may exit before this thread could remove it.
            channel.queue_delete(queue.name)
            self._poll(connection)  # The first poll subscribes.
            logger.info("Waiting for the running jobs. Of remote control, only revokes still work")
            self._has_warned = False
            while not worker.stopped:
                self._poll(connection)

    @staticmethod
    def _poll(connection: Any) -> None:
        """Handle the next message, if one arrives within ``POLL_INTERVAL``."""
        with suppress(TimeoutError):
            connection.drain_events(timeout=POLL_INTERVAL)

    def _on_message(self, body: object, message: object) -> None:
        """Handle a command if it is a revoke."""
        if isinstance(body, dict) and body.get("method") in REVOKE_COMMANDS:
            self._node.handle_message(body, message)


class RevokeListenerStep(bootsteps.StartStopStep):
    """Start a :class:`RevokeListener` when a warm shutdown has to wait for jobs."""

    requires = (Pool,)

    def close(self, worker: WorkController) -> None:
        """Start a daemon thread. Nothing waits for it, so an unreachable server cannot delay the shutdown."""
        context: WorkerContext = worker.pool.context
        if _is_set(state.should_terminate) or not context.table.count_busy():
            return
        for step in worker.consumer.steps:
            if isinstance(step, Control):
                listener = RevokeListener(context, step.box.node)
                threading.Thread(target=listener.run, name="Revoke listener", daemon=True).start()
