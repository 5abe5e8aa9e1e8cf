"""The servers and workers of one seed."""

from __future__ import annotations

import os
import re
import signal
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from celery import Celery

from tests.support.processes import send_signal
from tests.support.proxy import Proxy
from tests.support.redis_cluster import RedisCluster
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.support.worker import GREEN_POOLS
from tests.system.checker.configuration import (
    JOBS,
    QUEUES,
    Configuration,
    WorkerSpec,
    build_settings,
)
from tests.system.checker.events import Event, Journal
from tests.system.checker.messages import register_serializers
from tests.system.checker.processes import Launcher, Monitor, read_proc
from tests.system.checker.sentinel import MASTER_NAME, Sentinel

#: In seconds. The checker overloads its machine, which must not make the nodes replace each other.
NODE_TIMEOUT = 8


@dataclass(eq=False)
class Worker:
    """A worker whose main process has not been reaped."""

    name: str
    spec: WorkerSpec
    pid: int
    proxy: Proxy
    is_ready: bool = False
    is_stopping: bool = False
    #: The process of each job that has started and has neither ended nor failed.
    running: dict[str, int] = field(default_factory=dict)


class Cluster:
    """A broker, a result backend, which usually is another server, and workers that are replaced when they die."""

    def __init__(self, config: Configuration, folder: Path) -> None:
        self._launcher = Launcher()
        self._launched = 0
        self.config, self.folder = config, folder
        self.journal = Journal(folder)
        self.monitor = Monitor(self.journal)
        self.workers: list[Worker] = []
        self.redis_cluster: RedisCluster | None = None
        self.sentinel: Sentinel | None = None

    def start(self) -> None:
        """Start the servers and two workers, and a stock worker if the configuration has one."""
        config = self.config
        if config.cluster:
            self.redis_cluster = RedisCluster(self.folder, node_timeout=NODE_TIMEOUT)
        #: On a cluster, the primary of the workers' partition.
        self.broker = (
            self.redis_cluster.get_primary(config.partition)
            if self.redis_cluster
            else self.start_redis()
        )
        self.backend = self.broker if config.shares_redis else RedisServer(self.folder)
        if config.has_sentinel:
            self.sentinel = Sentinel(self.folder, self.broker, self.start_redis())
            wait_until(self.sentinel.is_replicating, "the replica is connected")
            self.sentinel.start()
        register_serializers()
        self.app = Celery("checker")
        self.app.conf.update(self._build_settings(WorkerSpec(), self._create_proxy()))
        # Green workers are the slowest to start, and only prefork has children.
        needs_prefork = config.pool in GREEN_POOLS or any("child" in kind for kind in config.faults)
        self.launch(WorkerSpec(config.pool, config.lease))
        self.launch(
            WorkerSpec("prefork" if needs_prefork else config.pool, config.lease, config.standby)
        )
        if config.stock_worker:
            self.launch(
                WorkerSpec("solo", release="stock")
            ).proxy.on_reply = self._record_stock_jobs

    def start_redis(self) -> RedisServer:
        """Start a server whose data survives a SIGKILL. That takes no fsync, which a busy disk would delay."""
        folder = Path(tempfile.mkdtemp(prefix="redis-", dir=self.folder))
        server = RedisServer(folder, "--repl-diskless-sync-delay", "0", keep=True)
        server.client.config_set("appendfsync", "no")
        server.command += ["--appendfsync", "no"]
        return server

    def launch(self, spec: WorkerSpec) -> Worker:
        """Start a worker without waiting for it."""
        self._launched += 1
        name, proxy = f"w{self._launched}", self._create_proxy()
        is_stock = spec.release == "stock"
        arguments = [
            *(
                "-A",
                "tests.system.checker.project",
                "worker",
                "-n",
                f"{name}@checker",
                "-l",
                "INFO",
            ),
            *("-P", spec.pool if is_stock or spec.pool in GREEN_POOLS else "strategies"),
            *("-c", str(spec.slots), "-Q", JOBS if is_stock else ",".join(QUEUES)),
            *("--without-mingle", "--without-gossip"),
        ]
        settings = self._build_settings(spec, proxy)
        options = {
            "name": name,
            "spec": spec,
            "config": vars(self.config),
            "settings": settings,
        }
        self.journal.record("launch", worker=name, fields=spec._asdict())
        pid = self._launcher.launch(arguments, options, self.folder / f"{name}.log")
        self.workers.append(Worker(name, spec, pid, proxy))
        return self.workers[-1]

    def stop(self, worker: Worker) -> None:
        """Begin a warm shutdown."""
        if worker in self.workers:
            worker.is_stopping = True
            self.journal.record("stop", worker=worker.name)
            os.kill(worker.pid, signal.SIGTERM)

    def get_own_workers(self) -> list[Worker]:
        """Return the workers other than the stock worker."""
        return [worker for worker in self.workers if worker.spec.release != "stock"]

    def is_ready(self) -> bool:
        """Return whether all workers have started."""
        return all(worker.is_ready for worker in self.workers)

    def find_pids(self, worker: Worker, part: str) -> list[int]:
        """Return a worker's ``main`` process, its ``sidecar``, a ``child`` (preferably busy), or else all."""
        family = [pid for pid, root in self.monitor.find_processes().items() if root == worker.pid]
        commands = {pid: read_proc(f"{pid}/cmdline") for pid in family if pid != worker.pid}
        sidecars = [
            pid for pid in commands if b"celery_strategies.consumer.sidecar" in commands[pid]
        ]
        children = [pid for pid in commands if commands[pid] and pid not in sidecars]
        children.sort(key=lambda pid: pid not in worker.running.values())
        main = [pid for pid in family if pid == worker.pid]
        return {"main": main, "sidecar": sidecars, "child": children[:1]}.get(part, family)

    def get_primaries(self) -> list[RedisServer]:
        """Return the servers that have the broker's keys."""
        return self.redis_cluster.get_primaries() if self.redis_cluster else [self.broker]

    def get_clock(self) -> float:
        """Return a time in seconds that stands still during stalls."""
        return time.monotonic() - self.monitor.stalled

    def supervise(self) -> list[Event]:
        """Update the workers from the new events, replace workers that have died, and return the events."""
        events = self.journal.read()
        self.monitor.watched.update({each.process.pid: "" for each in (self.broker, self.backend)})
        for worker in list(self.workers):
            for event in (event for event in events if event.worker == worker.name):
                if event.kind in ("ready", "start"):  # Before that, its stalls delay no job.
                    self.monitor.watched[worker.pid] = worker.name
                if event.kind == "ready":
                    worker.is_ready = True
                elif event.kind == "start":
                    worker.running[event.job] = event.pid
                elif event.kind in ("end", "yield", "cancelled", "errback", "revoke", "died"):
                    worker.running.pop(event.job, None)
            pid, status = os.waitpid(worker.pid, os.WNOHANG)
            if pid:
                code = os.waitstatus_to_exitcode(status)
                self.journal.record("exit", worker=worker.name, text=str(code))
                self.workers.remove(worker)
                if code > 0 and not worker.is_ready:
                    raise RuntimeError(f"{worker.name} cannot start: see its log")
                if not worker.is_stopping and worker.spec.release in ("current", "new"):
                    self.launch(worker.spec)
        return events

    def close(self) -> None:
        """Kill and reap every process that this seed has started."""
        for signum in (signal.SIGSTOP, signal.SIGKILL):
            send_signal(self.monitor.find_processes(), signum)
        with suppress(ChildProcessError):
            while True:
                os.wait()

    def _build_settings(self, spec: WorkerSpec, proxy: Proxy) -> dict[str, Any]:
        settings = build_settings(self.config, spec)
        url = f"redis://{proxy.addresses[0]}/0"
        if self.sentinel:
            url = f"sentinel://{proxy.addresses[0]}/0"
            settings["broker_transport_options"]["master_name"] = MASTER_NAME
            settings["strategies_sentinel_pause"] = (
                "redis_failover:sentinel_planned" in self.config.faults
            )
        if self.redis_cluster:
            url = f"redis-cluster://{proxy.addresses[0]}"
            announced = (f"127.0.0.1:{port}" for port in self.redis_cluster.ports)
            settings["broker_transport_options"]["address_map"] = dict(
                zip(announced, proxy.addresses, strict=True)
            )
        return {**settings, "broker_url": url, "result_backend": self.backend.url}

    def _create_proxy(self) -> Proxy:
        """Return a proxy to the current primary, to each node of a cluster, or to a Sentinel and its servers."""
        if sentinel := self.sentinel:
            servers = sentinel.server, sentinel.primary, sentinel.replica
            proxy = Proxy(*(partial(int, each.port) for each in servers))
            proxy.sentinel_port = sentinel.server.port
            return proxy
        if self.redis_cluster:
            return Proxy(*(partial(int, port) for port in self.redis_cluster.ports))
        return Proxy(lambda: self.broker.port)

    def _record_stock_jobs(self, reply: bytes) -> None:
        """Record the jobs in a reply to the stock worker, which may lose them before any signal is sent."""
        for job_id in re.findall(rb'"id": ?"(job-\d+)"', reply):
            self.journal.record("stock", job=job_id.decode())
