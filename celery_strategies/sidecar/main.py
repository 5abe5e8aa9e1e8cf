"""The pulse: a worker's helper process, which no job can hold up.

It says in Redis that the worker lives, wakes an idle slot when there is something new, lets run what is due, and
returns what dead workers held, its own among them. It ends with the worker. Run as ``python -m
celery_strategies.sidecar.main`` by :class:`~celery_strategies.consumer.context.Shared`, which writes the facts to its
standard input.
"""

from __future__ import annotations

import json
import os
import pickle
import random
import signal
import sys
import time
from contextlib import suppress
from typing import Any

from kombu import Connection
from redis.exceptions import ResponseError

from celery_strategies.broker.connect import open_channel, open_store
from celery_strategies.broker.connection import Listener, LostError
from celery_strategies.broker.keys import Queue, lists_of
from celery_strategies.ipc.table import Orders, Table
from celery_strategies.ipc.wakeup import Bell

#: Seconds between two beats.
BEAT = 0.5
#: A worker that was woken for nothing stays away for up to this long, in seconds: at first, and at most.
AWAY, LONGEST_AWAY = 0.05, 1.0
#: Seconds for which a pulse has to beat over one connection before it may say that other workers are dead: when Redis
#: was away, or a whole machine stood still, all seem to be.
STEADY = 5
#: Seconds between two looks for what killed stock workers held.
RESTORE = 60


def say(text: str) -> None:
    """Have the worker's main process log something. If that reads nothing for long, it is lost."""
    with suppress(OSError):
        os.write(sys.stdout.fileno(), f"{text}\n".encode())


class Pulse:
    """Beat and watch for one worker, until its main process has ended. Times are ``time.monotonic()``, in seconds."""

    def __init__(
        self,
        connection: Connection,
        worker: str,
        main_pid: int,
        about: dict[str, Any],
        slots: int,
        files: tuple[int, int, int, int],
        consumer_priority: int,
        max_deliveries: int,
        polling_interval: float,
        stale_after: float,
    ) -> None:
        table, orders, idle, bell = files
        self.connection, self.main_pid = connection, main_pid
        self.worker, self.about = worker, about
        self.table = Table(slots, file=table)
        self.orders = Orders(self.table, orders)
        self.idle = Bell(os.open(os.devnull, os.O_RDONLY), idle)
        self.bell = Bell(bell, os.open(os.devnull, os.O_WRONLY))
        self.priority, self.max_deliveries = consumer_priority, max_deliveries
        self.polling_interval, self.stale_after = polling_interval, stale_after
        # If a connection falls silent, there is time for a beat over the next one.
        self.timeout = stale_after / 3
        self.store = open_store(connection, Listener, self.timeout)
        self.link: Listener = self.store.link  # type: ignore[assignment]
        self.link.channel = self.store.keys.alive(worker)
        self.away = 0.0
        self.was_stopping = False
        self.next_restore = time.monotonic() + RESTORE
        self.files = [bell]
        # Can be read once that process has ended. Where the system has no such file, it looks twice a second.
        with suppress(AttributeError, OSError):
            self.files.append(os.pidfd_open(main_pid))

    def run(self) -> None:
        """Work until the worker's main process has ended; if it died, return what its slots held."""
        while self.is_wanted():
            try:
                self.connect()
                while self.is_wanted():
                    self.turn()
            except (LostError, ResponseError) as error:
                # Redis is away, still loads its data, or is full.
                if isinstance(error, ResponseError) and self.table.may_tell():
                    with suppress(LostError, ResponseError):
                        say(f"Cannot fetch jobs: {self.store.why(error, self.orders.queues)}")
                self.table.watched[0] = 0
                self.link.close()
                self.bell.wait(0.2)
        if not self.table.closed[0]:
            self.end_worker()

    def is_wanted(self) -> bool:
        """Whether the worker's main process lives and still has slots."""
        return os.getppid() == self.main_pid and not self.table.closed[0]

    def connect(self) -> None:
        """Connect, and say all that Redis may have lost, before the worker's slots may fetch again."""
        try:
            self.link.call("CLIENT", "TRACKING", "ON", "OPTIN")
            self.can_watch = True
        except ResponseError:  # Some proxies and hosted servers refuse it.
            self.can_watch = False
        self.connected = time.monotonic()
        self.next_beat = self.next_due = self.next_watch = 0.0
        self.backlog: list[Queue] = []
        self.signals: list[bytes | None] = []
        self.orders.follow(self.obey)
        for queue in self.orders.queues:
            self.store.set_queue(queue.name, **self.orders.options[queue.name])
        self.wake()  # Nobody heard what came meanwhile.

    def obey(self, order: dict[str, Any]) -> None:
        """Say at once which queues the worker reads now, and watch them."""
        if "read" in order or "drop" in order:
            self.next_beat = self.next_watch = 0.0
            self.signals = []

    def turn(self) -> None:
        """Do what is to be done now, then wait until there is something to do."""
        self.orders.follow(self.obey)
        now = time.monotonic()
        if now >= self.next_beat or self.table.stopping[0] != self.was_stopping:
            self.beat(now)
        if now >= self.next_due:
            wait = self.store.due([queue.name for queue in self.orders.queues])
            # Also with every beat: what is due earlier may come from a worker that is gone.
            self.next_due = min(self.next_beat, now + wait / 1000) if wait >= 0 else self.next_beat
        self.backlog = [
            queue for queue in self.backlog if self.store.assign(self.worker, queue) > 0
        ]
        if not self.table.watched[0] and now >= self.next_watch and self.table.is_idle():
            self.watch()

        soonest = min(self.next_beat, self.next_due)
        if not self.table.watched[0] and self.table.is_idle():
            soonest = min(soonest, self.next_watch)
        pause = 0.0 if self.backlog else soonest - time.monotonic()
        if self.link.listen(pause, *self.files):
            if any(self.signals):
                # Before a slot looks: what changes after that is news.
                self.signals = self.link.call("MGET", *self.signal_keys())
            self.wake()
        if self.bell.hear(4096):
            # A slot found nothing while nobody watched, or a job was put off.
            self.next_due = 0.0
            self.back_off()

    # Waking

    def wake(self) -> None:
        """Wake one idle slot. If it finds something, it wakes another; if not, it rings for :meth:`back_off`."""
        self.table.watched[0] = self.table.found[0] = 0
        self.woken = True
        self.next_watch = time.monotonic() + LONGEST_AWAY  # In case that slot has died.
        self.idle.ring()

    def watch(self) -> None:
        """Hear of the next change in the worker's queues. If something is there already, have a slot look."""
        lists = list(lists_of(self.store.keys.prefix, self.orders.queues))
        self.woken = False
        if not lists:
            return
        self.table.watched[0] = 1
        known = self.signals
        waiting, self.signals = self.link.watch(lists, self.signal_keys())
        if waiting or self.signals != known:
            self.wake()
            # What has changed since may be what a slot has seen already.
            self.woken = bool(waiting)
        elif not self.can_watch:
            self.table.watched[0] = 0
            self.next_watch = time.monotonic() + self.polling_interval

    def signal_keys(self) -> list[str]:
        """Name what tells that something may run in a queue that could not before."""
        return [self.store.keys.of_queue(queue.name, "signal") for queue in self.orders.queues]

    def back_off(self) -> None:
        """Look again later, at a time of its own: many idle workers hear of each new message, and one gets it."""
        if self.woken and not self.table.found[0]:
            self.away = min(max(2 * self.away, AWAY), LONGEST_AWAY)
        else:
            self.away = 0.0
        self.woken = False
        self.next_watch = time.monotonic() + self.away * random.random()

    # Life and death

    def beat(self, now: float) -> None:
        """Say that the worker lives, and see to those that do not."""
        if now > self.next_beat + 2 * BEAT:
            self.connected = now  # It stood still, and others may have, too.
        self.next_beat = now + BEAT
        age = now - self.connected
        table = self.table
        self.was_stopping = bool(table.stopping[0])
        queues, options = self.orders.queues, self.orders.options
        names = [queue.name for queue in queues]
        single = [name for name in names if options[name].get("single")]
        silent = self.store.beat(
            self.worker,
            silent=self.stale_after * 1000 if age > self.stale_after else 1e12,
            about={**self.about, "queues": names, "slots": table.present(), "works": table.works()},
            stopping=self.was_stopping,
            priority=self.priority,
            polling=self.polling_interval * 1000,
            queues=names,
            # Whoever has no slot for it leaves the lock to others.
            locked=single if table.is_idle() else (),
        )
        for worker, last_beat in silent.items() if age > STEADY else ():
            about = json.loads(
                self.store.link.call("HGET", self.store.keys.worker(worker), "about") or "{}"
            )
            returned, dead = self.store.leave(worker, last_beat, self.max_deliveries)
            if returned >= 0:
                jobs = f"Jobs that went back to their queues: {returned}; new dead letters: {dead}"
                say(f"Worker {about.get('name', worker)} has died. {jobs}")
        self.store.recount()
        self.backlog = [queue for queue in queues if options[queue.name].get("tenant")]
        if now >= self.next_restore:
            self.next_restore = now + RESTORE
            self.restore()

    def restore(self) -> None:
        """Let Kombu take back what stock workers held that were killed, as stock workers do."""
        try:
            with open_channel(self.connection, self.timeout) as channel:
                channel.qos.restore_visible(num=100)
        except Exception as error:  # Kombu raises whatever one bad record makes of it.
            say(f"Cannot return jobs of dead stock workers: {error!r}")

    def end_worker(self) -> None:
        """Return what the slots of a dead main process held. The system has killed its children with it."""
        with suppress(LostError, ResponseError):  # Without Redis, other workers see to it later.
            self.link.repeats = True
            self.store.leave(
                self.worker,
                deaths=None if self.table.stopping[0] else self.max_deliveries,
                jobs=self.table.jobs(self.worker),
            )


if __name__ == "__main__":
    # It ends when its worker does, whoever tells a whole group of processes to end.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    os.set_blocking(sys.stdout.fileno(), False)  # It never waits for its worker.
    Pulse(**pickle.load(sys.stdin.buffer)).run()  # from its own parent
