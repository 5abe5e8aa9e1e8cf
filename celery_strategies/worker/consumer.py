"""Celery's consumer, as far as it is different here: it lists the task queues and does not read them."""

from __future__ import annotations

import json
import time
from typing import Any

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker import autoscale
from celery.worker.consumer import Control, Tasks
from kombu import Consumer
from redis.exceptions import ResponseError

from celery_strategies.consumer.queues import describe
from celery_strategies.worker.control import Commands

logger = get_logger(__name__)

#: Seconds between two looks at the slots. Celery hears of dead child processes at once, beside that.
TEND = 0.1
#: Seconds between two looks at how many slots there is work for. Celery's worker looks when it receives a task.
SCALE = 1
#: Seconds between two looks at the connection of remote control.
PING = 3
#: Seconds for which a message to all workers waits for a slot of this one.
BROADCAST_KEPT = 3600


class QueueList(Consumer):
    """The task consumer: declares the queues, and leaves them to the slots.

    Messages to all workers (``kombu.common.Broadcast``) are no queue in Redis. It reads those, and puts them into one
    that is this worker's own.
    """

    channel: Any
    #: Kombu's: the tags of what it reads, and its queues, by the names of the queues.
    _active_tags: dict[str, str]
    _queues: dict[str, Any]

    def __init__(self, pool: Any, *arguments: Any, **options: Any) -> None:
        self.pool = pool
        super().__init__(*arguments, **options)

    def declare(self) -> None:
        """Declare the queues. A key in the place of one must not end the worker: the slots say what is wrong."""
        for queue in self.queues:
            try:
                queue.declare()
            except ResponseError as error:
                if "WRONGTYPE" not in str(error):
                    raise

    def consume(self, no_ack: bool | None = None) -> None:
        """Have the slots read the queues, by rank, and in the order in which they were named."""
        steps = self.channel.priority_steps
        self.pool.shared.read(describe(self.queues, self.pool.settings, steps))
        for queue in self.queues:
            if queue.exchange.type == "fanout" and queue.name not in self._active_tags:
                self._basic_consume(queue, no_ack=True)

    def _receive_callback(self, message: Any) -> None:
        store = self.pool.shared.store
        name = store.keys.prefix + self._name_of(message)
        store.link.call("LPUSH", name, json.dumps(message.serializable()))
        store.link.call("EXPIRE", name, BROADCAST_KEPT)

    def _name_of(self, message: Any) -> str:
        tags = {tag: name for name, tag in self._active_tags.items()}
        return tags[message.delivery_info["consumer_tag"]]

    def consuming_from(self, queue: Any) -> bool:
        return getattr(queue, "name", queue) in self._queues

    def cancel_by_queue(self, queue: Any) -> None:
        self._queues.pop(getattr(queue, "name", queue), None)
        self.consume()

    def cancel(self) -> None:
        """Do nothing. Celery calls this at a shutdown, but also when it has lost its connection: the slots go on."""

    close = cancel


class SlotsStep(bootsteps.StartStopStep):
    """Connect Celery's consumer with the slots, each time that it connects with Redis."""

    requires = (Tasks, Control)
    timers: tuple[Any, ...] = ()

    def __init__(self, consumer: Any, **options: Any) -> None:
        consumer.app.amqp.Consumer = lambda *a, **kw: QueueList(consumer.pool, *a, **kw)
        super().__init__(consumer, **options)

    def create(self, consumer: Any) -> None:
        for step in consumer.steps:
            if isinstance(step, Control) and step.is_green:
                step.box.loop = keep_listening(step.box.loop)
                consumer.timer.call_repeatedly(PING, check_connection, (step.box.node,))

    def start(self, consumer: Any) -> None:
        consumer.pool.eventer = consumer.event_dispatcher
        if consumer.event_dispatcher is not None:
            # It reports dead children. Buffered, that could come after the events of the job's next run.
            consumer.event_dispatcher.buffer_group = frozenset()
        commands = Commands(consumer)
        commands.pass_on_all()
        for step in consumer.steps:
            if isinstance(step, Control):
                step.box.node.handlers = commands
        for timer in self.timers:
            timer.cancel()
        self.timers = (consumer.timer.call_repeatedly(TEND, consumer.pool.tend),)
        scaler = consumer.controller.autoscaler
        if scaler is not None:
            self.timers += (consumer.timer.call_repeatedly(SCALE, scaler.maybe_scale),)

    def info(self, consumer: Any) -> dict[str, Any]:
        """Tell ``inspect stats`` what the slots read."""
        shared = consumer.pool.shared
        return {
            "strategies": {
                **shared.about,
                "worker": shared.worker,
                "queues": [queue.name for queue in shared.queues],
            }
        }


def keep_listening(listen: Any) -> Any:
    """Return the loop of green workers' remote control, so that it survives a lost connection.

    Celery starts it again with its consumer. That reads nothing here, and does not see that its connection is lost.
    """

    def loop(consumer: Any) -> None:
        while consumer.blueprint.state == bootsteps.RUN:
            try:
                listen(consumer)
                return
            except consumer.connection_errors as error:
                logger.warning(
                    "Remote control has lost its connection (%s): connecting again", error
                )
                time.sleep(1)

    return loop


def check_connection(node: Any) -> None:
    """Drop the connection of green workers' remote control if it has fallen silent. Others have Kombu do so."""
    if node.channel is not None and node.channel.connection is not None:
        node.channel.connection.cycle.maybe_check_subclient_health()


class Autoscaler(autoscale.Autoscaler):
    """Want a slot for each task that runs or waits."""

    @property
    def qty(self) -> int:
        return int(self.pool.wanted())
