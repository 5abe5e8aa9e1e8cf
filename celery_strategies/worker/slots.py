"""The consumer bootstep that connects Celery's main process to the slots."""

from __future__ import annotations

import time
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker.consumer import Consumer, Control, Tasks
from celery.worker.pidbox import gPidbox
from kombu import Connection
from kombu.pools import ProducerPool

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.full_redis import allow_declarations_when_full
from celery_strategies.broker.idle_connections import close_unused_connections, watch_publisher
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.ipc.dormancy import get_interval
from celery_strategies.consumer.ipc.table import WorkerState
from celery_strategies.upstream import worker as upstream
from celery_strategies.utils import override_item
from celery_strategies.worker.control import (
    ControlHandlers,
    get_task_limits,
    warn_about_hidden_commands,
)
from celery_strategies.worker.queue_declarer import QueueDeclarer
from celery_strategies.worker.reconnect import (
    add_timeouts,
    check_before_waiting,
    raise_if_demoted,
    reconnect_on_temporary_errors,
    shorten_reconnect_delay,
)
from celery_strategies.worker.restore import StateRestorer
from celery_strategies.worker.shutdown import end_waits_at_shutdown

logger = get_logger(__name__)

#: Seconds between two checks of the slots. The exit of a child process triggers a check at once.
SUPERVISE_INTERVAL = 0.1
#: Seconds between two updates of ``celery.worker.state``, which heartbeat events, bootsteps and autoscalers read.
SYNC_INTERVAL = 0.5
#: Seconds between two checks whether Redis has forgotten the worker.
LEASE_CHECK_INTERVAL = 0.5
#: Seconds between two autoscaler runs. A stock worker runs the autoscaler for each message that it receives.
AUTOSCALE_INTERVAL = 1
#: Seconds between two checks of a connection whose loss Celery would not notice.
HEALTH_CHECK_INTERVAL = 3


class SlotsStep(bootsteps.StartStopStep):
    """Route queues, remote control and timers to the pool. Celery restarts this step after each reconnect."""

    requires = (Tasks, Control)
    #: How often the step has started. Each start replaces the timers of the last.
    _starts = 0
    handlers: ControlHandlers | None = None
    restorer: StateRestorer
    #: Celery's step for remote control, unless that is turned off.
    _control: Control | None = None
    #: When the consumer has last connected, in ``time.monotonic()`` seconds.
    connected_at = 0.0

    def create(self, consumer: Consumer) -> None:
        """Replace the task consumer. Make remote control reconnect promptly, also in a green worker."""
        start_steps = consumer.blueprint.start
        self.restorer = StateRestorer(consumer)

        @reconnect_on_temporary_errors()
        def start_without_connection(consumer: Consumer) -> None:
            """Forget a lost connection, which Celery 5.6 keeps. Its successor would look like an additional one."""
            consumer.connection = None
            start_steps(consumer)

        consumer.blueprint.start = start_without_connection
        consumer.ensure_connected = partial(self._connect, consumer, consumer.ensure_connected)
        upstream.call_after(consumer, "on_ready", partial(self._release_slots, consumer))
        warn_about_hidden_commands()
        self.task_limits = get_task_limits(consumer.app)  # Before the children inherit them.
        upstream.call_after(consumer, "reset_rate_limits", self._propagate_changes)
        upstream.call_after(consumer, "update_strategies", consumer.pool.rebuild_handlers)
        for step in consumer.steps:
            if isinstance(step, Tasks):
                step.start = partial(start_queue_declarer, step.start)
            elif isinstance(step, Control):
                self._control = step
                reply_over_own_connection(consumer, step.box.node)
                if step.is_green:
                    step.box.loop = partial(run_with_reconnect, step.box, self.restorer.invalidate)

    def _connect(
        self,
        consumer: Consumer,
        ensure_connected: Callable[[Connection], Connection],
        connection: Connection,
    ) -> Connection:
        """Let Kombu choose a server of the failover list, and make the slots and the sidecar follow."""
        broker = consumer.pool.context.broker
        if consumer.connection is not None:
            # An additional connection, such as a green worker's for remote control, must not cause a failback.
            broker.start_at_selected_server(connection)
        connection = ensure_connected(
            shorten_reconnect_delay(add_timeouts(connection), consumer.pool.table.worker)
        )
        broker.select_server(connection)
        if consumer.pool.is_green:
            end_waits_at_shutdown(connection, consumer.pool.table.worker)
        if self._control and self._control.is_green:
            add_pidbox_health_check(connection, self._control.box.node, consumer.pool.context)
        if consumer.connection is None:
            self.connected_at = time.monotonic()
            self.restorer.on_consumer_connect()
        return allow_declarations_when_full(connection)

    def start(self, consumer: Consumer) -> None:
        """Install the remote control handlers, and start the timers.

        Also sends the revokes and the event setting to the slots, and gives the pool the event dispatcher.
        """
        pool = consumer.pool
        pool.event_dispatcher = dispatcher = consumer.event_dispatcher
        if dispatcher is not None:
            # If buffered, the event about a dead child could arrive after the events of the job's next run.
            dispatcher.buffer_group = frozenset()
            # A cold shutdown sends events from a signal handler, which may have interrupted the sending of another.
            dispatcher.mutex = upstream.ReentrantMutex()
            watch_publisher(dispatcher.connection)
        consumer.task_consumer.channel.pool.disconnect()  # It has declared the queues, and sends nothing more.
        if not self._starts:
            # Mingle has used this producer. Acquiring it makes its connections watched, so that they can be closed.
            with consumer.app.producer_or_acquire():
                close_unused_connections()
        self.handlers = handlers = ControlHandlers(consumer, self.task_limits)
        handlers.broadcast_state()
        periodic = [
            (SUPERVISE_INTERVAL, pool.supervise),
            (SYNC_INTERVAL, pool.sync_worker_state),
            (LEASE_CHECK_INTERVAL, self.restorer.run_if_needed),
            (LEASE_CHECK_INTERVAL, pool.context.bindings.run_if_due),
        ]
        check_primary = partial(raise_if_demoted, pool.table.worker, self.connected_at)
        if consumer.hub is None:
            check_before_waiting(consumer.connection, check_primary)
        else:
            periodic.append((LEASE_CHECK_INTERVAL, check_primary))
        if control := self._control:
            control.box.node.handlers = handlers
        elif len(pool.context.broker.servers) > 1:
            periodic.append((HEALTH_CHECK_INTERVAL, partial(fail_over_if_unreachable, consumer)))
        autoscaler = consumer.controller.autoscaler
        # Without a hub, the autoscaler has its own thread. Two concurrent runs would both add the missing slots.
        if autoscaler is not None and consumer.hub is not None:
            periodic.append((AUTOSCALE_INTERVAL, autoscaler.maybe_scale))
        # Celery 5.6 clears its timers at a reconnect, and 5.7 keeps them.
        self._starts += 1
        for interval, function in periodic:
            self._repeat(consumer, interval, function)

    def _repeat(self, consumer: Consumer, interval: float, function: Callable[[], object]) -> None:
        """Call *function* every *interval* seconds until the next start, and less often while the worker is dormant."""
        start = self._starts
        worker = consumer.pool.table.worker

        def plan() -> None:
            period = get_interval(worker, interval)
            # At a multiple of the period, so that the process wakes once for all timers.
            consumer.timer.call_after(period - time.monotonic() % period, run)

        def run() -> None:
            if start == self._starts:
                try:
                    function()
                finally:
                    plan()

        plan()

    def _release_slots(self, consumer: Consumer) -> None:
        """Let the slots start jobs, once they have what the receivers of ``worker_ready`` have changed."""
        self._propagate_changes()
        consumer.pool.on_ready()

    def _propagate_changes(self) -> None:
        """Pass changes in the main process to the slots. Earlier changes are passed on by :meth:`start`."""
        if self.handlers is not None:
            self.handlers.propagate_changes()

    def info(self, consumer: Consumer) -> dict[str, object]:
        """Return the ``strategies`` section of ``inspect stats``."""
        context: WorkerContext = consumer.pool.context
        fields = ("name", "pid", "pool", "strategy", "consumer_priority", "lease")
        partition = context.config.placement.partition
        return {
            "strategies": {
                **{name: getattr(context.info, name) for name in fields},
                "worker": context.worker_id,
                **({"partition": partition} if partition else {}),
                "queues": [queue.name for queue in context.queues],
            }
        }


class ReplyProducers(ProducerPool):
    """The producers of replies to remote control."""

    def release(self, resource: Any) -> None:
        """Also keep the producer from holding a second connection, or from using a stale one."""
        watch_publisher(resource.connection)
        super().release(resource)


def reply_over_own_connection(consumer: Consumer, node: Any) -> None:
    """Send the replies to remote control with a timeout. The app's producers have none, and would block the loop."""
    connections = add_timeouts(consumer.app.connection_for_write()).Pool(1)
    node.mailbox = copy(node.mailbox)
    node.mailbox.producer_pool = ReplyProducers(connections, limit=1)


def start_queue_declarer(start_tasks_step: Callable[[Consumer], None], consumer: Consumer) -> None:
    """Start Celery's ``Tasks`` step, with a :class:`QueueDeclarer` as its task consumer."""
    amqp = consumer.app.amqp
    original = amqp.Consumer

    def create_consumer(connection: object, *args: object, **kwargs: object) -> object:
        """Return a QueueDeclarer for the consumer's own connection, and an ordinary consumer for any other."""
        # A task in another thread is creating a consumer.
        if connection is not consumer.connection:
            return original(connection, *args, **kwargs)
        declarer_class = type(QueueDeclarer.__name__, (QueueDeclarer, original), {})
        return declarer_class(consumer.pool.context, connection, *args, **kwargs)

    with override_item(vars(amqp), "Consumer", create_consumer):
        start_tasks_step(consumer)


def _is_unreachable(worker: WorkerState) -> bool:
    """Return whether the sidecar's heartbeat is long overdue."""
    return (
        worker.sidecar_started
        and time.monotonic() > worker.next_heartbeat_at + HEALTH_CHECK_INTERVAL
    )


def fail_over_if_unreachable(consumer: Consumer) -> None:
    """Choose a server anew if Redis is unreachable. Without remote control, Celery would not notice."""
    if not _is_unreachable(consumer.pool.table.worker):
        return
    # A sidecar is also late while it starts, or on a busy machine. A new connection would be no test: a server at
    # maxclients refuses it, and Kombu would then move the worker away from its jobs.
    try:
        consumer.pool.context.store.ping()
    except REDIS_ERRORS:
        consumer.connection_for_read().release()


def run_with_reconnect(pidbox: gPidbox, on_error: Callable[[], None], consumer: Consumer) -> None:
    """Run a green worker's remote control loop, calling *on_error* and restarting after each connection error.

    A stock worker restarts the loop along with its task consumer. Here the task consumer reads nothing, and so never
    notices a lost connection.
    """
    while consumer.blueprint.state == bootsteps.RUN:
        try:
            with reconnect_on_temporary_errors():
                type(pidbox).loop(pidbox, consumer)
            return
        # Eventlet raises EOFError if another greenlet closes the socket. Escaping from here, it would end the worker.
        except (*consumer.connection_errors, EOFError) as error:
            stop_requested = upstream.get_stop_event(pidbox)
            logger.warning("Remote control lost its connection (%s). Reconnecting", error)
            on_error()
            if stop_requested.wait(1):
                return  # If Celery is reconnecting too, it starts a new loop.


def add_pidbox_health_check(connection: Connection, node: Any, context: WorkerContext) -> None:
    """Check a green worker's connection between its waits, if it is the one on which *node* listens.

    A timer must not do this. It has a greenlet of its own, and if two greenlets read from a socket, one of them dies.
    """
    checked_at = time.monotonic()

    def check_if_due() -> None:
        nonlocal checked_at
        if node.channel is None or node.channel.connection is not connection.transport:
            return
        interval = get_interval(context.table.worker, HEALTH_CHECK_INTERVAL)
        if time.monotonic() >= checked_at + interval:
            checked_at = time.monotonic()
            check_pidbox_health(node, context)

    check_before_waiting(connection, check_if_due)


def check_pidbox_health(node: Any, context: WorkerContext) -> None:
    """Ping a green worker's remote control connection, and drop it if silent. Kombu's hub does so for other pools.

    The connection is kept while the only server is silent to the sidecar too. If that server has merely stalled, it
    will deliver the commands of that time, such as revokes, to this connection.

    In any other stall, the connection may be dropped, and the worker then misses those commands.
    """
    if len(context.broker.servers) == 1 and _is_unreachable(context.table.worker):
        return
    channel = node.channel
    if channel.subclient.connection is not None:  # Until Kombu has connected, redis-py would raise.
        cycle = channel.connection.cycle
        cycle.maybe_check_subclient_health()
        upstream.forget_closed_sockets(cycle)
