"""The consumer bootstep that connects Celery's main process to the slots."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker.consumer import Consumer, Control, Tasks
from kombu.asynchronous.timer import Entry

from celery_strategies.broker.connection import OutOfMemoryError, ReadOnlyError, ResponseError
from celery_strategies.broker.diagnostics import get_server_info
from celery_strategies.broker.store import Store
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.worker.control import ControlHandlers
from celery_strategies.worker.queue_declarer import QueueDeclarer
from celery_strategies.worker.reconnect import shorten_backoff

logger = get_logger(__name__)

#: Seconds between two checks of the slots. The exit of a child process triggers a check at once.
SUPERVISE_INTERVAL = 0.1
#: Seconds between two autoscaler runs. A stock worker runs the autoscaler for each message that it receives.
AUTOSCALE_INTERVAL = 1
#: Seconds between two health checks of a green worker's remote control connection.
HEALTH_CHECK_INTERVAL = 3


class SlotsStep(bootsteps.StartStopStep):
    """Route queues, remote control and timers to the pool. Celery restarts this step after each reconnect."""

    requires = (Tasks, Control)
    timers: tuple[Entry, ...] = ()

    def __init__(self, consumer: Consumer, **options: object) -> None:
        consumer.app.amqp.Consumer = lambda *args, **kwargs: QueueDeclarer(
            consumer.pool.context, *args, **kwargs
        )
        super().__init__(consumer, **options)

    def create(self, consumer: Consumer) -> None:
        """Make remote control reconnect promptly, and in a green worker also detect the loss of its connection."""
        # A full or demoted server refuses the declarations after a reconnect, on which Celery would end the worker.
        consumer.connection_errors += (OutOfMemoryError, ReadOnlyError)
        ensure_connected = consumer.ensure_connected
        consumer.ensure_connected = lambda connection: ensure_connected(
            shorten_backoff(connection, consumer.pool.table.worker)
        )
        for step in consumer.steps:
            if isinstance(step, Control) and step.is_green:
                step.box.loop = partial(run_with_reconnect, step.box.loop)
                consumer.timer.call_repeatedly(
                    HEALTH_CHECK_INTERVAL, check_pidbox_health, (step.box.node,)
                )

    def start(self, consumer: Consumer) -> None:
        """Install the remote control handlers, and start the supervision and autoscaler timers."""
        if not self.timers:
            warn_about_data_loss(consumer.pool.context.store)
        consumer.pool.event_dispatcher = consumer.event_dispatcher
        if consumer.event_dispatcher is not None:
            # If buffered, the event about a dead child could arrive after the events of the job's next run.
            consumer.event_dispatcher.buffer_group = frozenset()
        handlers = ControlHandlers(consumer)
        handlers.broadcast_state()
        for step in consumer.steps:
            if isinstance(step, Control):
                step.box.node.handlers = handlers
        for timer in self.timers:
            timer.cancel()
        self.timers = (consumer.timer.call_repeatedly(SUPERVISE_INTERVAL, consumer.pool.supervise),)
        autoscaler = consumer.controller.autoscaler
        # Without a hub, the autoscaler has its own thread. Two concurrent runs would both add the missing slots.
        if autoscaler is not None and consumer.hub is not None:
            self.timers += (
                consumer.timer.call_repeatedly(AUTOSCALE_INTERVAL, autoscaler.maybe_scale),
            )

    def info(self, consumer: Consumer) -> dict[str, object]:
        """Return the ``strategies`` section of ``inspect stats``."""
        context: WorkerContext = consumer.pool.context
        fields = ("name", "pid", "pool", "strategy", "consumer_priority", "stale_after")
        return {
            "strategies": {
                **{name: getattr(context.info, name) for name in fields},
                "worker": context.worker_id,
                "queues": [queue.name for queue in context.queues],
            }
        }


def warn_about_data_loss(store: Store) -> None:
    """Log the settings of the Redis server under which it may drop jobs."""
    try:
        server = get_server_info(store)
    except ResponseError as error:
        logger.info("Cannot check the persistence and eviction settings of Redis: %s", error)
        return
    if server.eviction_policy.startswith(("allkeys", "volatile")):
        logger.warning(
            "Redis has maxmemory-policy %s, and evicts %s when it is full. Set the policy to noeviction",
            server.eviction_policy,
            "jobs" if server.eviction_policy.startswith("allkeys") else "pauses and rate limits",
        )
    if not server.append_only:
        logger.warning(
            "Redis has appendonly no: without this persistence, a crash of Redis loses all jobs since its last snapshot"
        )


def run_with_reconnect(pidbox_loop: Callable[[Consumer], None], consumer: Consumer) -> None:
    """Run a green worker's remote control loop, restarting it after each connection error.

    A stock worker restarts the loop along with its task consumer. Here the task consumer reads nothing, and so never
    notices a lost connection.
    """
    while consumer.blueprint.state == bootsteps.RUN:
        try:
            pidbox_loop(consumer)
            return
        except consumer.connection_errors as error:
            logger.warning("Remote control lost its connection (%s). Reconnecting", error)
            time.sleep(1)


def check_pidbox_health(node: Any) -> None:
    """Ping a green worker's remote control connection, and drop it if silent. Kombu's hub does so for other pools."""
    if node.channel is not None and node.channel.connection is not None:
        node.channel.connection.cycle.maybe_check_subclient_health()
