"""The fetch loop: fetch a job, which acks the previous one, process it, and settle it.

The loop is part of a Kombu consumer mixin, where it replaces Kombu's polling. It has two users. A plain Kombu program
subclasses the mixin, and so does ``execution.runner.TaskConsumer``, which runs each slot of a Celery worker.
"""

from __future__ import annotations

import logging
import socket
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, cast

from kombu import Connection, Consumer
from kombu.exceptions import OperationalError
from kombu.mixins import ConsumerMixin

from celery_strategies.broker.connect import (
    get_cluster_transport,
    place_worker,
    validate_broker,
    validate_layout,
)
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.full_redis import allow_declarations_when_full
from celery_strategies.broker.models import (
    CancelledJob,
    Disposal,
    ExceptionDetails,
    FailureCause,
    PendingReport,
    QueueSpec,
    RequeueReason,
    Reservation,
    is_broadcast_queue,
)
from celery_strategies.broker.pool import StorePool
from celery_strategies.broker.queues import is_broadcast
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.delivery import Delivery, get_delivery
from celery_strategies.consumer.ipc.control_log import ControlCommand
from celery_strategies.consumer.ipc.shared import ERROR_LOG_INTERVAL
from celery_strategies.consumer.ipc.table import Phase
from celery_strategies.consumer.locks import ConsumerLocks
from celery_strategies.consumer.outcomes import Aborted, Failed, Finished, Outcome, Requeued
from celery_strategies.consumer.queues import (
    resolve_queues,
    validate_queue_names,
    validate_strategy,
)
from celery_strategies.consumer.slot import Slot
from celery_strategies.consumer.system import validate_platform
from celery_strategies.errors import (
    ImproperlyConfigured,
    StrategiesError,
    invalid_setting,
    truncate_line,
)
from celery_strategies.settings import CONSUMER_ATTRIBUTES, load_settings
from celery_strategies.strategies import Strategy, call_custom_strategy
from celery_strategies.upstream.broker import run_callbacks
from celery_strategies.values import to_plain_queue

logger = logging.getLogger(__name__)

#: Reports go before jobs for this many seconds. Then jobs go first for as long, so that a mass revoke stalls no queue.
#: With only one report for each job, a revoked chord would stay open while later jobs ran.
REPORT_TURN = 1


class KombuDelivery(Delivery):
    """A delivery to the callbacks of a Kombu consumer."""

    _was_rejected = False

    def run(self, consumer: Any) -> None:
        """Run the callbacks. An exception requeues the message unless it was acked or rejected, and propagates."""
        self.slot.table.set_label(self.slot.index, f"a message of queue {self.reservation.queue}")
        if refusal := self.confirm_start(ack=consumer.no_ack):
            self.settle(refusal)
            return
        self.is_acked = bool(consumer.no_ack)
        self.mark_started()
        self.start_run()
        try:
            run_callbacks(consumer, self.message)
        except ConnectionLost:
            raise
        except Exception as error:
            if self.is_acked:
                message = truncate_line(repr(error))
                details = ExceptionDetails(type(error).__name__, message, traceback.format_exc())
                self._stop_sequence(details)
                self.settle(Finished())
            else:
                self.settle(Requeued(RequeueReason.FAILED))
            self.slot.set_phase(Phase.FINISHED)
            raise
        self.count_as("failed" if self._was_rejected else "succeeded")

    def ack(self) -> None:
        """Ack the message in Redis at once, since the callback may keep running."""
        super().ack()
        self.slot.set_phase(Phase.FINISHED)
        self.ack_early()

    def reject(self, requeue: bool) -> None:
        """Requeue or drop the message. A dropped one counts as failed, but is kept only to stop its sequence."""
        self._was_rejected = True
        is_kept = False
        if not requeue and not self.reject_as:
            is_kept = self._stop_sequence(
                ExceptionDetails("Reject", "rejected by the consumer", "")
            )
        if not is_kept:
            super().reject(requeue)

    def _stop_sequence(self, error: ExceptionDetails) -> bool:
        """Keep the message as failed if its ordered sequence stops at a failure, and return whether it does."""
        if not self.reservation.sequence_id:
            return False
        if self.reservation.queue not in self.context.settings.stop_at_failure:
            return False
        self.count_as("failed")
        self.settle(Failed(error))
        return True


class StrategyConsumerMixin(ConsumerMixin):
    """Kombu's `ConsumerMixin`, consuming by strategy, rank, priority and tenant.

    As with Kombu's mixin, set `connection`, define `get_consumers()`, call `run()`, and set `should_stop` to finish.
    The consumer handles one message at a time. A message that the callbacks neither ack nor reject is redelivered.

    These settings are attributes, without the `strategies_` prefix: `consumer_priority`, `fair_concurrency_header`,
    `fair_key_header`, `fair_share`, `fair_share_by`, `fair_share_exclude`, `fair_weight_header`, `group_key_header`,
    `group_mode`, `heartbeat_interval`, `lease`, `limits`, `lost_job_grace`, `max_deliveries`, `partition`,
    `polling_interval`, `priority_across_queues`, `priority_levels`, `ranks`, `sentinel_pause`,
    `single_active_consumer`, `stop_at_failure`, `strategy`.

    Example:
        ```python
        class Mailer(StrategyConsumerMixin):
            connection = Connection("redis://localhost")
            strategy = "round_robin"
            fair_share = True  # Tenants are named by the fair_key header.

            def get_consumers(self, Consumer, channel):
                return [Consumer([Queue("alerts"), Queue("emails")], callbacks=[self.send])]

            def send(self, body, message):
                print(body)
                message.ack()

        Mailer().run()
        ```
    """

    connection: Connection
    # These names, and those of the hooks below, are private so that they stay out of the way of a program's own.
    _slot: Slot
    _create_delivery: Callable[[Slot, Reservation], Delivery] = KombuDelivery
    _should_stop = False
    #: The seconds that reports have used of their turn, and the end of the jobs' turn by ``time.monotonic()``.
    _report_time = 0.0
    _jobs_first_until = 0.0

    @property
    def should_stop(self) -> bool:
        """Whether `run()` returns after the current message. Other threads and signal handlers may set this."""
        return self._should_stop

    @should_stop.setter
    def should_stop(self, value: bool) -> None:
        """Set the flag. While `run()` is active, also set the worker's `stopping` flag and wake the slot."""
        self._should_stop = value
        if slot := vars(self).get("_slot"):
            slot.table.worker.stopping = value
            slot.context.slot_wakeup.notify()

    # The fetch loop

    def consume(  # type: ignore[override]  # Kombu's method is a generator too, despite its stub.
        self, limit: None = None, safety_interval: float = 1, **options: object
    ) -> Iterator[None]:
        """Process jobs until `should_stop` is set, or until the connection fails. Called by `run()`.

        Args:
            limit: Not supported.
            safety_interval: The longest time between two calls of `on_iteration()` while idle, in seconds.
            **options: Passed to `on_consume_ready()`.

        Yields:
            After each job, and after each wait for one.
        """
        assert hasattr(self, "_slot"), "call run(), not consume()"
        with self.consumer_context(**options):
            must_fetch = True
            while not self.should_stop:
                self.on_iteration()
                has_worked = False
                if must_fetch:
                    has_worked = self.consume_one()
                if not has_worked and not self.should_stop:
                    must_fetch = self._slot.wait_for_work(safety_interval)
                yield

    def consume_one(self) -> bool:
        """Fetch, process and settle one job. Return False if the slot has to wait for work, or must stop."""
        slot = self._slot
        # Before the replay, or the first fetch might know only some of the worker's queues.
        is_starting = slot.table.worker.starting
        slot.context.control_log.replay(self._apply_command)
        if slot.should_stop:
            self._on_slot_idle()
            self._should_stop = True
            return False
        if is_starting:
            slot.set_phase(Phase.IDLE)
            has_worked = False
        elif slot.table.worker.has_unreported_jobs:
            has_worked = self._report_or_deliver()
        else:
            has_worked = self._deliver_next(*self._order_queues())
        if not has_worked:
            self._on_slot_idle()
        return has_worked

    def _report_or_deliver(self) -> bool:
        """Report a job that has ended outside a slot, or else deliver the next. Return False if there is neither."""
        started_at = time.monotonic()
        queues, strategy = self._order_queues()
        jobs_go_first = started_at < self._jobs_first_until
        # Even a fetch from no queue acks the previous job, which frees its limits, and shows that the slot isn't stuck.
        has_delivered = self._deliver_next(queues if jobs_go_first else (), strategy)
        if has_delivered:
            return True
        has_reported = self._report_next_job()
        if not has_reported:
            self._report_time = 0
            return self._deliver_next(queues, strategy)
        self._report_time += time.monotonic() - started_at
        if self._report_time >= REPORT_TURN:
            self._report_time = 0
            self._jobs_first_until = time.monotonic() + REPORT_TURN
        return True

    def _deliver_next(self, queues: Sequence[QueueSpec], strategy: Strategy) -> bool:
        """Fetch a job, which acks the previous one, and settle it. Return False if there is none."""
        slot = self._slot
        previous_ack = slot.last_ack
        reservation = slot.fetch(queues, strategy)
        if reservation is None:
            return False
        delivery = self._create_delivery(slot, reservation)
        try:
            if (
                reservation.message is None
                or reservation.tag == previous_ack
                or slot.table.has_ended(slot.index, reservation.prompt_call)
            ):
                # The job has run. Redis has lost its end in a failover.
                delivery.settle(Finished())
            elif refusal := self._open_delivery(delivery):
                delivery.settle(refusal)
            else:
                self._process_delivery(delivery)
                if delivery.outcome is None:
                    delivery.settle(delivery.get_default_outcome())
        finally:
            delivery.close()
        slot.set_phase(Phase.FINISHED)
        return True

    def _order_queues(self) -> tuple[Sequence[QueueSpec], Strategy]:
        """Return the queues and the strategy for a fetch. A custom strategy runs here, and the others in Redis."""
        context = self._slot.context
        queues = context.control_log.queues
        strategy = context.settings.strategy
        if isinstance(strategy, str):
            return queues, strategy
        named = {queue.name: queue for queue in queues if not is_broadcast_queue(queue.name)}
        try:
            order = call_custom_strategy(strategy, list(named))
        except ImproperlyConfigured as error:
            if time.monotonic() > context.table.worker.next_strategy_log_at:
                context.table.worker.next_strategy_log_at = time.monotonic() + ERROR_LOG_INTERVAL
                logger.error("Fetching by rank, because the strategy has failed: %s", error)
            return queues, "priority"
        broadcasts = [queue for queue in queues if queue.name not in named]
        return [*broadcasts, *(named[name] for name in order)], "priority"

    def _open_delivery(self, delivery: Delivery) -> Outcome | None:
        """Prepare a job for processing. Return an outcome if it must not be processed now."""
        control_log = self._slot.context.control_log
        # A command that preceded the message, such as a revoke, must apply to it.
        control_log.replay(self._apply_command)
        if delivery.reservation.queue not in control_log.options:
            return Requeued(RequeueReason.NOT_STARTED)  # The worker no longer consumes the queue.
        return delivery.open()

    def _report_next_job(self) -> bool:
        """Claim and report one failed or cancelled job of the worker's queues, and return whether that was done."""
        slot = self._slot
        context = self._slot.context
        slot.table.worker.has_unreported_jobs = False
        claim_ms = int(context.settings.short_lease * 1000)
        with slot.stores.acquire() as store:
            job = store.claim_report(context.control_log.options, claim_ms)
        if job is None:
            return False
        slot.table.worker.has_unreported_jobs = True
        try:
            disposal = self._report_job(job)
        except Exception:  # The claim expires, and a slot tries again.
            logger.exception(
                "Cannot report the end of job %s of queue %s",
                job.reference.decode(errors="replace"),
                job.queue,
            )
            return False  # While the result backend is down, reports must not hold up all jobs.
        slot.call_with_retry(lambda store: store.confirm_report(job, disposal))
        return True

    # The hooks of the loop, which a Celery worker overrides

    def _process_delivery(self, delivery: Any) -> None:
        """Pass a job to the code that runs it, and that acks or rejects its message."""
        delivery.run(self._consumers_by_queue[delivery.reservation.queue])

    def _apply_command(self, command: ControlCommand) -> None:
        """Apply a command from the main process, on behalf of all slots of this process."""

    def _report_job(self, job: PendingReport | CancelledJob) -> Disposal:
        """Tell a job's callers how it has ended, if this kind of job has any. Return what becomes of the record."""
        return Disposal.KEEP

    def _on_slot_idle(self) -> None:
        """Prepare for the slot's sleep, or its end."""

    # A Kombu program, which is a worker with one slot

    def run(self, _tokens: int = 1, **options: object) -> None:
        """Handle messages until `should_stop` is set, reconnecting as needed.

        Args:
            _tokens: How much of Kombu's restart limit each connection attempt uses.
            **options: Passed to `consume()`.

        Raises:
            ImproperlyConfigured: An attribute or a queue is invalid, the broker is not Redis, an exchange is a fanout,
                or the platform is Windows.
            StrategiesError: The sidecar process cannot start.
        """
        validate_platform()
        validate_broker(self.connection)
        settings = load_settings(
            {f"strategies_{name}": getattr(self, name, None) for name in CONSUMER_ATTRIBUTES}
        )
        placement = place_worker(settings, self.connection)
        name = f"{type(self).__name__}@{socket.gethostname()}"
        context = WorkerContext(
            self.connection,
            settings,
            name=name,
            max_slots=1,
            has_own_strategy=True,
            placement=placement,
        )
        context.run_in_background(partial(self._supervise, context), "Watchdog")
        self._slot = Slot(context, 0, StorePool(context.broker))
        locks = ConsumerLocks(context)
        locks.enter()
        try:
            try:
                super().run(_tokens, **options)
            except OperationalError:
                if not self.should_stop:
                    raise
            context.table.worker.stopping = True
            self._slot.send_last_ack()
        finally:
            del self._slot
            locks.withdraw()
            context.close()
        if context.sidecar.failure:
            raise StrategiesError(context.sidecar.failure)

    def _supervise(self, context: WorkerContext) -> None:
        """Keep the bindings and the sidecar alive, and stop consuming if the sidecar cannot start."""
        context.bindings.run_if_due()
        context.supervise_sidecar()
        if context.sidecar.failure:
            self.should_stop = True

    @contextmanager
    def establish_connection(self) -> Iterator[Any]:  # type: ignore[override]  # The stub omits the decorator.
        """Connect as Kombu does, so that the queues can be declared even if Redis is full."""
        connect: Any = super().establish_connection()
        with connect as connection:
            yield allow_declarations_when_full(connection)

    @contextmanager
    def consumer_context(self, **options: Any) -> Iterator[Any]:  # type: ignore[override]  # The stub omits the decorator.
        """Let Kombu connect and declare the queues of `get_consumers()`, and make the slot fetch from them."""
        context = cast("WorkerContext", self._slot.context)
        declare: Any = super().consumer_context(**options)
        with declare as (connection, channel, consumers):
            queues = [to_plain_queue(queue) for consumer in consumers for queue in consumer.queues]
            for queue in queues:
                if is_broadcast(queue):
                    rule = "is not a list in Redis: consume it with kombu.mixins.ConsumerMixin"
                    raise invalid_setting(f"exchange type of queue {queue.name!r}", "fanout", rule)
            validate_queue_names(queues, context.settings, connection)
            validate_layout(context.store)
            if not context.queues:  # After a reconnect, an error of the strategy is only logged.
                validate_strategy(queues, context.settings)
            self._consumers_by_queue = {
                queue.name: consumer for consumer in consumers for queue in consumer.queues
            }
            context.broker.select_server(connection)
            if cluster := get_cluster_transport(context.broker.servers[0]):
                cluster.prepare_queues(queues, context.settings, context.config.placement)
            context.set_queues(resolve_queues(queues, context.settings, channel.priority_steps))
            context.bindings.set_queues(queues, channel)
            yield connection, channel, consumers

    def on_connection_error(self, exc: Exception, interval: int) -> None:
        """Log a failed connection attempt, and stop retrying if `should_stop` is set."""
        super().on_connection_error(exc, interval)
        if self.should_stop:
            raise exc

    def on_decode_error(self, message: Any, exc: Exception) -> None:
        """Keep a message whose body cannot be decoded as failed. Kombu would drop it."""
        reason = f"cannot be decoded: {truncate_line(repr(exc))}"
        get_delivery(message).reject_as = Aborted(reason, FailureCause.INVALID)
        message.reject()

    def _consume_from(self, *consumers: Consumer) -> Any:
        """Override Kombu's hook so that the consumers do not start reading from their queues."""
        return nullcontext(consumers)
