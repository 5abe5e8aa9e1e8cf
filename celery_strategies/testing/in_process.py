"""A worker in the test's own process, which does nothing until the test tells it to.

It consists of the package's own slots, task runner, app overrides, control handlers and sidecar duties, and uses a real
Redis and Celery's tracer. It has no child process and none of Celery's bootsteps. Only an ``async def`` task starts a
thread, which runs the event loop.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import Any
from unittest.mock import Mock, patch

from celery import Celery, current_app
from celery.utils.collections import AttributeDict
from celery.worker import state
from celery.worker.consumer import Consumer
from kombu.serialization import prepare_accept_content

from celery_strategies.broker.connect import place_worker
from celery_strategies.broker.models import Reservation
from celery_strategies.broker.pool import StorePool
from celery_strategies.consumer import features
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.ipc.table import Phase
from celery_strategies.consumer.locks import ConsumerLocks
from celery_strategies.consumer.sidecar.context import SidecarConfig, SidecarContext
from celery_strategies.consumer.sidecar.main import Sidecar
from celery_strategies.consumer.slot import Slot
from celery_strategies.settings import load_settings
from celery_strategies.utils import get_app_name
from celery_strategies.worker.control import ControlHandlers, get_task_limits
from celery_strategies.worker.execution.admission import get_prompt_tasks
from celery_strategies.worker.execution.deadlines import TimeLimits
from celery_strategies.worker.execution.delivery import TaskDelivery
from celery_strategies.worker.execution.failures import get_private_tasks
from celery_strategies.worker.execution.overrides import override_app
from celery_strategies.worker.execution.runner import TaskConsumer, TaskRunner
from celery_strategies.worker.queue_declarer import QueueDeclarer


class ContextWithoutSidecar(WorkerContext):
    """A worker's context that starts neither a sidecar process nor a thread."""

    def _start_sidecar(self) -> Any:
        return Mock(stop=lambda mark_stopped: mark_stopped(), failure=None)

    def run_in_background(self, *args: Any, **options: Any) -> None:
        """Start no thread."""


class MainConsumer(Consumer):
    """What remote control commands use of the consumer in a worker's main process."""

    def __init__(self, app: Celery, context: WorkerContext, declarer: QueueDeclarer) -> None:
        self.app = app
        self.hostname = context.info.name
        self.task_consumer = declarer
        self.pool = Mock(app=app, context=context)
        self.controller = Mock(state=state)
        self.hub = None
        self.event_dispatcher = Mock(enabled=False, groups=set())
        self.task_buckets: dict[str, object] = {}

    def call_soon(self, function: Callable[..., object], *args: object, **kwargs: object) -> None:
        """Call *function* now, since there is no event loop."""
        function(*args, **kwargs)


class InProcessWorker:
    """A worker that the test drives step by step.

    Args:
        app: The app whose tasks and settings the worker has. Producers and other workers may share it.
        queues: The names of the queues, as for ``-Q``. By default, the configured queues.
        slots: The largest number of slots, which is also the number that the worker starts with.
        create_delivery: As for ``TaskConsumer``.
    """

    def __init__(
        self,
        app: Celery,
        queues: Sequence[str] = (),
        slots: int = 1,
        create_delivery: Callable[[Slot, Reservation], TaskDelivery] = TaskDelivery,
    ) -> None:
        self.app = app
        self.name = f"{uuid.uuid4().hex[:8]}@test"
        with ExitStack() as cleanup:
            self._start(cleanup, queues, slots, create_delivery)
            self._cleanup = cleanup.pop_all()

    def _start(
        self,
        cleanup: ExitStack,
        queues: Sequence[str],
        slots: int,
        create_delivery: Callable[[Slot, Reservation], TaskDelivery],
    ) -> None:
        """Create the parts of the worker, and register it in Redis."""
        app = self.app
        cleanup.enter_context(patch.object(app, "use_fast_trace_task", True))
        cleanup.callback(current_app.set_current)
        app.set_current()
        app.loader.import_default_modules()
        cleanup.enter_context(override_app(app))
        #: Broadcast jobs arrive when the test calls its ``drain_events``.
        self.connection = connection = cleanup.enter_context(app.connection_for_read())
        settings = load_settings(app.conf, default_ranks=features.get_queue_ranks(app))
        placement = place_worker(settings, connection, [app.amqp.queues[name] for name in queues])
        self.context = context = ContextWithoutSidecar(
            connection,
            settings,
            name=self.name,
            max_slots=slots,
            target_slots=slots,
            pool=settings.pool,
            task_names=tuple(app.tasks),
            prompt_tasks=get_prompt_tasks(app, settings),
            private_tasks=get_private_tasks(app),
            app_name=get_app_name(app),
            placement=placement,
        )
        for fd in context.config.inherited_fds:
            cleanup.callback(os.close, fd)
        cleanup.enter_context(closing(context.store))

        config = SidecarConfig(
            context.config, list(context.broker.servers), None, settings.max_deliveries
        )
        self._sidecar_context = SidecarContext(config, Mock())
        cleanup.enter_context(closing(self._sidecar_context.store))
        cleanup.enter_context(closing(self._sidecar_context.presence))

        stores = StorePool(context.broker)
        with stores.acquire() as store:
            cleanup.enter_context(closing(store))
        self.runner = TaskRunner(app, context, stores, TimeLimits(None, None))
        self.slots = [
            TaskConsumer(self.runner, Slot(context, index, stores), create_delivery)
            for index in range(slots)
        ]
        context.table.worker.peak_slots = slots
        for index in range(slots):
            context.table.phases[index] = Phase.IDLE

        consumed = [app.amqp.queues[name] for name in queues] or app.amqp.queues.values()
        self.locks = ConsumerLocks(context)
        self.locks.enter()
        declarer = QueueDeclarer(context, connection.default_channel, list(consumed))
        declarer.consume()
        self._consumer = MainConsumer(app, context, declarer)
        self._handlers = ControlHandlers(self._consumer, get_task_limits(app))
        self._handlers.broadcast_state()

    def step(self, slot: int = 0) -> bool:
        """Let an idle slot fetch once, which acks its previous job. Return whether it found something to do."""
        self.context.slot_wakeup.drain(4096)  # Otherwise the sidecar takes the slots for stuck.
        with self.tracing():
            return self.slots[slot].consume_one()

    @contextmanager
    def tracing(self) -> Iterator[None]:
        """Let Celery's tracer run this worker's jobs inside the block."""
        # Celery keeps these in a global variable, and a test may have several workers.
        accepted = prepare_accept_content(self.app.conf.accept_content)
        with patch("celery.app.trace._localized", [self.app.tasks, accepted, self.name]):
            yield

    def consume_only(self, queues: Sequence[str]) -> None:
        """Replace the worker's queues."""
        declarer = self._consumer.task_consumer
        declarer.queues = [self.app.amqp.queues[name] for name in queues]
        declarer.consume()

    def create_sidecar(self) -> Sidecar:
        """Return a new sidecar for this worker. All of its duties are due."""
        with patch(f"{Sidecar.__module__}.open_exit_notifier", return_value=None):
            return Sidecar(self._sidecar_context)

    def run_sidecar(self) -> None:
        """Run each duty of the sidecar to its end: heartbeat, promote, classify, recover and maintain."""
        sidecar = self.create_sidecar()
        sidecar.run_duties()
        while sidecar.has_unfinished_work:
            sidecar.run_duties()

    def control(self, command: str, **arguments: object) -> Any:
        """Handle a remote control command, and return the reply."""
        panel = AttributeDict(app=self.app, hostname=self.name, consumer=self._consumer)
        handler: Callable[..., object] = self._handlers[command]
        return handler(panel, **arguments)

    def close(self) -> None:
        """Release the worker's resources, and undo its changes to the app. Close several in reverse order."""
        self._forget_revokes()
        self._cleanup.close()

    @staticmethod
    def _forget_revokes() -> None:
        """Celery keeps revokes in global variables, which would outlive the worker."""
        state.revoked.clear()
        state.revoked_stamps.clear()
