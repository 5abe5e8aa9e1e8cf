"""Inject faults into a cluster, and record each with its victim and duration."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from kombu.exceptions import OperationalError

from celery_strategies.admin.connection import connect
from celery_strategies.broker.operations.workers import get_workers
from tests.support.processes import send_signal
from tests.support.proxy import Mode
from tests.system.checker.cluster import Worker
from tests.system.checker.configuration import (
    JOBS,
    MAX_STEPS,
    UNKNOWN_TASK_GRACE,
    FaultKind,
    WorkerSpec,
)
from tests.system.checker.events import Job
from tests.system.checker.workload import TIMEOUT, Workload

#: Seconds between two batches of a resharding, so that jobs end while the keys are on two nodes.
MIGRATION_PAUSE = 0.05
#: In seconds. Longer than every lease, and than the usual socket timeout of five seconds.
REDIS_FREEZE = 6.5
#: The jobs that fill Redis, and the bytes of each.
BALLAST_JOBS, BALLAST_SIZE = 30, 50_000
#: Seconds for which a full Redis may keep a worker from starting, or from finishing any job.
FULL_PATIENCE = 10
#: The bytes that a nearly full Redis has left, and the jobs that are published then.
FREE_BYTES, FLOOD_JOBS = 400_000, 120
DAY = 24 * 3600


def _get_seconds(length: str, victim: Worker) -> float:
    """Return the duration of a long or a short fault."""
    lease = victim.spec.lease
    return lease + 1 if length == "long" else 0.95 * (lease * 2 / 3 - 1)


class Injector:
    """Inject one fault after another. A fault may begin before the jobs of the previous one are recovered."""

    def __init__(self, workload: Workload) -> None:
        self.workload, self.cluster, self.config = workload, workload.cluster, workload.config
        self.rng = random.Random(f"faults {self.config.seed}")
        self._overlap_pending = self.config.overlap
        self._newcomer_pending = self.config.newcomer
        self._producer = ThreadPoolExecutor(1)

    def inject(self, kind: FaultKind) -> None:
        """Give the workers something to lose, then inject a fault and return when it is over."""
        self.workload.require(self.cluster.is_ready, "all workers are ready")
        if kind == "redis_full:results":
            self.fill_with_backlog(kind)
        elif kind == "redis_full:nearly":
            self.flood_nearly_full_redis(kind)
        elif kind == "silent:outlasted":
            self.outlast_lease(kind)
        elif kind in ("silent:survived", "cut:survived"):
            self.survive_outage(kind)
        elif kind.startswith("redis"):
            self._inject_into_redis(kind, self._choose_victim(needs_child=False))
        else:
            self._inject_into_worker(kind, self._choose_victim(needs_child="child" in kind))

    def _inject_into_redis(self, kind: FaultKind, victim: Worker) -> None:
        name, _, variant = kind.removeprefix("redis_").partition(":")
        match name:
            case "restart":
                self.restart_redis(kind, _get_seconds(variant, victim))
            case "failover" | "reshard" if self.config.cluster:
                self.change_primary(name)
            case "failover" if variant:
                self.fail_over_by_sentinel(kind)
            case "failover":
                self.fail_over()
            case "freeze":
                self.freeze_redis()
            case _:
                self.fill_redis()

    def _inject_into_worker(self, kind: FaultKind, victim: Worker) -> None:
        name, _, length = kind.partition(":")
        lease, seconds = victim.spec.lease, _get_seconds(length, victim)
        match name.split("_"):
            case ["kill", part]:
                self.kill(victim, part)
            case ["freeze", part]:
                self.freeze(kind, victim, part, seconds if length else lease + 0.5)
            case ["term", "container"]:
                self.terminate(victim)
            case ["poison"]:
                self.publish_poison()
            case ["deploy"]:
                self.deploy()
            case ["old", "worker"]:
                self.run_old_worker()
            case _:
                self.disrupt_network(kind, victim, cast("Mode", name), seconds)

    def kill(self, victim: Worker, part: str) -> None:
        """Kill a part of a worker. Its processes are suspended first, so that none sees another die.

        A ``container`` and a ``machine`` both lose all processes, but Redis sees no socket of a machine close.
        """
        if not (pids := self._find_pids(victim, part)):
            return
        with self._record(f"kill_{part}", victim):
            since = time.time()
            send_signal(pids, signal.SIGSTOP)
            if part == "machine":
                victim.proxy.set_mode("silent")
            send_signal(pids, signal.SIGKILL)
            if part != "sidecar":
                self.cluster.journal.record(
                    "died", since, worker=victim.name, pid=pids[0], text=part
                )
        if victim.pid in pids:
            self.workload.require(lambda: victim not in self.cluster.workers, "the worker is gone")

    def terminate(self, victim: Worker) -> None:
        """Replace a worker after SIGTERM to each of its processes, in any order. This excuses no lost or second run."""
        if not (pids := self._find_pids(victim, "container")):
            return
        with self._record("term_container", victim):
            self.rng.shuffle(pids)
            for pid in pids:
                if pid == victim.pid:
                    self.cluster.stop(victim)
                else:
                    send_signal([pid], signal.SIGTERM)
                self.workload.run(self.rng.choice([0, 0.1]))
            self.workload.require(lambda: victim not in self.cluster.workers, "the worker is gone")
            if victim.is_stopping:  # Otherwise a poison job has killed it, and it was replaced.
                self.cluster.launch(victim.spec)

    def freeze(self, kind: FaultKind, victim: Worker, part: str, seconds: float) -> None:
        """Suspend a part of a worker."""
        if not (pids := self._find_pids(victim, part)):
            return
        with self._record(kind, victim):
            send_signal(pids, signal.SIGSTOP)
            self.workload.run(seconds)
            send_signal(pids, signal.SIGCONT)

    def disrupt_network(self, kind: FaultKind, victim: Worker, mode: Mode, seconds: float) -> None:
        """Disrupt all connections between one worker and the broker."""
        with self._record(kind, victim):
            victim.proxy.set_mode(mode)
            self.workload.run(seconds / 2)
            self._kill_during_outage(victim)
            self.workload.run(seconds / 2)
            victim.proxy.set_mode("healthy")

    def outlast_lease(self, kind: FaultKind) -> None:
        """Cut a worker off until the others have declared it dead, while a job without ``acks_late`` runs on."""
        workload, workers = self.workload, self.cluster.get_own_workers()
        seconds = workers[0].spec.lease + 2
        job = workload.draw_job(task="plain", acks="early", duration=seconds + 1)
        workload.publish(job._replace(queue=workload.draw_own_queue()))
        workload.wait(lambda: any(job.id in each.running for each in workers), 5)
        victim = max(workers, key=lambda each: job.id in each.running)
        self.disrupt_network(kind, victim, "silent", seconds)

    def survive_outage(self, kind: FaultKind) -> None:
        """Cut a worker off for longer than its lease, while it holds a job and has its subscription."""
        workload, workers = self.workload, self.cluster.get_own_workers()
        seconds = workers[0].spec.lease + 2
        workload.require(self._have_all_subscribed, "all workers have their subscriptions")
        job = workload.draw_job(task="plain", priority=0, duration=seconds + 1)
        workload.publish(job._replace(queue=workload.draw_own_queue()))
        workload.wait(lambda: any(job.id in each.running for each in workers), 5)
        victim = max(workers, key=lambda each: job.id in each.running)
        with self._record(kind, victim):
            victim.proxy.set_mode(cast("Mode", kind.partition(":")[0]))
            workload.run(seconds)
            victim.proxy.set_mode("healthy")

    def _have_all_subscribed(self) -> bool:
        client: Any = self.cluster.broker.client
        with connect(self.cluster.app) as store:
            workers = get_workers(store.partitions.get(self.config.partition), time.time())
        channels = {each.name.partition("@")[0]: each.presence_channel for each in workers}
        return all(
            client.pubsub_numsub(channels.get(each.name, ""))[0][1]
            for each in self.cluster.get_own_workers()
        )

    def freeze_redis(self) -> None:
        """Suspend the broker while a task is publishing. Redis loses nothing, and every connection survives."""
        workload, pids = self.workload, [self.cluster.broker.process.pid]
        job = workload.draw_job(task="plain", behavior="spawn", duration=1.5)
        workload.publish(job._replace(queue=workload.draw_own_queue()))
        count = len(workload.jobs)
        workload.wait(lambda: len(workload.jobs) > count + 1, 5)
        with self._record_outage("redis_freeze") as carry_on:
            send_signal(pids, signal.SIGSTOP)
            carry_on(REDIS_FREEZE)
            send_signal(pids, signal.SIGCONT)

    def restart_redis(self, kind: FaultKind, seconds: float) -> None:
        """Kill the broker, and start it again from its append-only file."""
        with self._record_outage(kind) as carry_on:
            self.cluster.broker.stop(signal.SIGKILL)
            self._kill_during_outage(self.cluster.get_own_workers()[0])
            carry_on(seconds)
            self.cluster.broker.start()

    def fail_over(self) -> None:
        """Promote a replica without losing writes. The old primary answers READONLY for a moment, and then dies."""
        old: Any = self.cluster.broker
        new: Any = self.cluster.start_redis()
        new.client.replicaof("127.0.0.1", old.port)

        def is_synchronized() -> bool:
            info = new.client.info()
            is_saving = info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]
            return info["master_link_status"] == "up" and not is_saving

        self.workload.require(is_synchronized, "the replica is synchronized")
        self.workload.publish_mixed(4)
        with self._record("redis_failover"):
            old.client.execute_command("FAILOVER")
            self.workload.require(
                lambda: new.client.role()[0] == "master", "the replica is promoted"
            )
            self.cluster.broker = new
            self.workload.sleep(0.5)
            old.stop(signal.SIGKILL)

    def fail_over_by_sentinel(self, kind: FaultKind) -> None:
        """Let the Sentinel promote the replica, on request or after a crash of the primary."""
        workload, sentinel = self.workload, self.cluster.sentinel
        assert sentinel is not None
        workload.require(sentinel.can_fail_over, "the Sentinel knows the replica")
        workload.publish_mixed(8)
        if kind == "redis_failover:sentinel_planned":
            workload.require(sentinel.is_watched, "a sidecar listens to the Sentinel")
            # The Sentinel would discard what a producer writes to the old primary, so nothing is offered.
            with self._record(kind):
                # A Sentinel that has stalled for five seconds, such as on a busy disk, aborts the failover.
                while not sentinel.has_failed_over():
                    sentinel.fail_over()
                    workload.require(sentinel.has_ended_failover, "the failover ends")
                workload.sleep(2)
                sentinel.primary.stop(signal.SIGKILL)
        else:
            with self._record_outage(kind) as carry_on:
                sentinel.pause_writes()
                workload.require(sentinel.has_caught_up, "the replica has all writes")
                sentinel.crash()
                carry_on(1)
                workload.require(sentinel.has_failed_over, "the replica is promoted")
                sentinel.settle()
                self.cluster.broker = sentinel.replica
        self.cluster.broker = sentinel.replica

    def change_primary(self, change: str) -> None:
        """Fail over or reshard the workers' partition, while the workload goes on."""
        nodes, partition = self.cluster.redis_cluster, self.config.partition
        assert nodes is not None
        self.workload.publish_mixed(4)
        with ThreadPoolExecutor(1) as executor, self._record(f"redis_{change}"):
            if change == "failover":
                done = executor.submit(nodes.fail_over, partition)
            else:
                done = executor.submit(
                    nodes.reshard, partition, lambda: time.sleep(MIGRATION_PAUSE)
                )
            while not done.done():
                self.workload.publish_mixed(1)
                self.workload.sleep(0.2)
            done.result()
        self.cluster.broker = nodes.get_primary(partition)

    def fill_redis(self) -> None:
        """Make the broker refuse every command that needs memory."""
        with self._record_outage("redis_full") as carry_on:
            self.cluster.broker.client.config_set("maxmemory", 1)
            carry_on(2.5)
            if not self.workload.wait(self.cluster.is_ready, FULL_PATIENCE):
                self.cluster.journal.record("stuck", text="a new worker did not become ready")
            self.cluster.broker.client.config_set("maxmemory", 0)

    def fill_with_backlog(self, kind: FaultKind) -> None:
        """Fill the server of the broker and the results with a backlog. Jobs must wait for room, and not fail."""
        workload = self.workload
        client: Any = self.cluster.broker.client
        base = client.info("memory")["used_memory"]
        fields: dict[str, Any] = {"task": "plain", "duration": 0.1, "padding": BALLAST_SIZE}
        for _ in range(BALLAST_JOBS):
            workload.publish(workload.draw_job(**fields))
        with self._record_outage(kind) as carry_on:
            # As if the buffers of other clients had grown after the last job that Redis accepted.
            used = client.info("memory")["used_memory"]
            client.config_set("maxmemory", max(used - 6 * BALLAST_SIZE, base + 12 * BALLAST_SIZE))
            carry_on(2.5)
            client.config_set("maxmemory", 0)

    def flood_nearly_full_redis(self, kind: FaultKind) -> None:
        """Publish a flood while Redis has hardly any room. Workers must take all of it, and in a fair order."""
        workload = self.workload
        client: Any = self.cluster.broker.client

        def keep_nearly_full() -> None:
            info = client.info("memory")
            used = info["used_memory"] - info["mem_not_counted_for_evict"]
            client.config_set("maxmemory", used + FREE_BYTES)

        def are_lists_empty() -> bool:
            keep_nearly_full()
            return not self.cluster.broker.find_lists(f"*{JOBS}*")

        def is_accepted(job: Job) -> bool:
            keep_nearly_full()
            try:
                workload.publish(job)
            except OperationalError as error:
                # Clients that reconnect after an earlier fault can take all the room for their buffers. A refused call
                # that had stored its job would make it run twice.
                if "maxmemory" not in str(error):
                    raise
                return False
            return True

        with self._record(kind):
            for number in range(FLOOD_JOBS):
                delay: dict[str, Any] = {"countdown": 1} if self.config.eta and number % 2 else {}
                job = workload.draw_job(queue=JOBS, duration=0.03, **delay)
                workload.require(partial(is_accepted, job), "Redis accepts a job of the flood")
            if not workload.wait(are_lists_empty, TIMEOUT):
                self.cluster.journal.record("stuck", text="a nearly full Redis was not drained")
            client.config_set("maxmemory", 0)

    def expire_keys(self) -> None:
        """Delete the keys that would expire during a day without jobs. The workers must be idle."""
        with self._record("redis_expiry"):
            for server in self.cluster.get_primaries():
                client: Any = server.client
                for key in client.keys("*strategies:*"):
                    if 0 <= client.ttl(key) <= DAY:
                        client.delete(key)

    def flush_redis(self) -> None:
        """Delete all keys. The runner does this before the first job, so only the workers' state is lost."""
        with self._record("redis_flush"):
            for server in self.cluster.get_primaries():
                server.client.flushall()

    def publish_poison(self) -> None:
        """Publish a job that kills every process that runs it."""
        with self._record("poison"):
            self.workload.publish(self.workload.draw_job(behavior="poison", acks="late_reject"))
        self.workload.run(1)

    def deploy(self) -> None:
        """Replace each worker by one with another strategy, lease and limit, and with a new task."""
        cluster, workload = self.cluster, self.workload
        with self._record("deploy"):
            workload.publish(workload.draw_job(task="missing", queue=JOBS, tenant=None))
            while outdated := [each for each in cluster.workers if each.spec.release == "current"]:
                spec = outdated[0].spec
                cluster.launch(spec._replace(release="new", lease=4))
                workload.require(cluster.is_ready, "the new worker is ready")
                for _ in range(4):
                    workload.publish(workload.draw_job(task="new"))
                # If the worker that retires has this job, the job must move to another.
                workload.publish(workload.draw_job(duration=1, steps=MAX_STEPS))
                workload.run(UNKNOWN_TASK_GRACE / 4)
                # A poison job may have caused the worker to be replaced in the meantime.
                workload.require(cluster.is_ready, "all workers are ready")
                self._retire(next(each for each in cluster.workers if each.spec == spec))

    def run_old_worker(self) -> None:
        """Let a worker without any queue options join for a moment."""
        with self._record("old_worker"):
            worker = self.cluster.launch(WorkerSpec("threads", self.config.lease, release="old"))
            self.workload.require(self.cluster.is_ready, "the old worker is ready")
            self.workload.publish_mixed(8)
            self.workload.run(1)
            self._retire(worker)
        self.workload.publish_mixed(8)

    def _retire(self, worker: Worker) -> None:
        self.cluster.stop(worker)
        self.workload.require(
            lambda: worker not in self.cluster.workers, f"{worker.name} has stopped"
        )

    def _choose_victim(self, *, needs_child: bool) -> Worker:
        """Publish a long job and a burst of short ones. Return the worker of the long job, or else a random one."""
        workers = self.cluster.get_own_workers()
        workers = [each for each in workers if each.spec.pool == "prefork" or not needs_child]
        self.rng.shuffle(workers)
        target = self.workload.publish_targets()
        self.workload.wait(lambda: any(target.id in each.running for each in workers), 1)
        if not self.config.measure_recovery:
            self.workload.publish_mixed(5)
        return max(workers, key=lambda each: target.id in each.running)

    def _find_pids(self, victim: Worker, part: str) -> list[int]:
        """Return the processes of a part, after waiting for the replacement of one that has just died."""
        self.workload.wait(lambda: self.cluster.find_pids(victim, part), 2)
        return self.cluster.find_pids(victim, part)

    def _kill_during_outage(self, victim: Worker) -> None:
        if self._overlap_pending:
            self._overlap_pending = False
            children = ["child"] * 3 if victim.spec.pool == "prefork" else []
            self.kill(victim, self.rng.choice(["main", "sidecar", "container", *children]))

    @contextmanager
    def _record_outage(self, kind: str) -> Iterator[Callable[[float], None]]:
        """Record a fault of Redis. Yield a function that lets seconds pass, in which clients may start and publish."""
        workload, cluster = self.workload, self.cluster
        spec = cluster.get_own_workers()[-1].spec
        has_newcomer, self._newcomer_pending = self._newcomer_pending, False
        calls: list[Future[None]] = []

        def carry_on(seconds: float) -> None:
            if has_newcomer:
                cluster.launch(spec)
            for _ in range(4):
                if self.config.outage_publishing:
                    tenant = f"outage-{len(workload.jobs)}" if self.config.sharing else None
                    job = workload.draw_job(queue=JOBS, tenant=tenant)
                    calls.append(self._producer.submit(workload.offer, job))
                workload.sleep(seconds / 4)

        with self._record(kind):
            yield carry_on
        workload.require(lambda: all(call.done() for call in calls), "the producer has returned")
        if has_newcomer:
            workload.require(cluster.is_ready, "the new worker is ready")
            self._retire([each for each in cluster.workers if each.spec == spec][-1])

    @contextmanager
    def _record(self, kind: str, victim: Worker | None = None) -> Iterator[None]:
        since, was_writable = time.time(), self.workload.is_broker_writable
        self.workload.is_broker_writable &= not kind.startswith("redis")
        try:
            yield
        finally:
            self.workload.is_broker_writable = was_writable
            self.cluster.journal.record(
                "fault", since, text=kind, worker=victim.name if victim else ""
            )
