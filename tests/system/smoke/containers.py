"""Local processes with the interface that pytest-celery's nodes expect of Docker containers."""

from __future__ import annotations

from collections.abc import Callable
from signal import Signals

from tests.support.redis_server import RedisServer
from tests.support.worker import Worker


class ProcessContainer:
    """The operations that Redis and worker containers share."""

    name: str
    service: RedisServer | Worker

    @property
    def status(self) -> str:
        return "running" if self.service.process.poll() is None else "exited"

    def ready(self) -> bool:
        return self.service.is_ready()

    def logs(self) -> str:
        return self.service.log()

    def kill(self, signal: str) -> None:
        self.service.process.send_signal(Signals[signal])

    def reload(self) -> None:
        """Do nothing: unlike a Docker container's, this object's state is never cached."""

    def teardown(self) -> None:
        self.service.close()


class RedisContainer(ProcessContainer):
    """A Redis server that acts as a broker or as a result backend."""

    def __init__(self, server: RedisServer) -> None:
        self.service = server
        self.id = self.name = f"redis-{server.port}"
        self.celeryconfig = {"url": server.url, "host_url": server.url}

    def restart(self, timeout: float) -> None:
        self.service.restart()


class WorkerContainer(ProcessContainer):
    """A worker that *start* launches, at first and on every restart."""

    def __init__(self, start: Callable[[], Worker]) -> None:
        self.start = start
        self.service = start()

    @property
    def name(self) -> str:
        return self.service.name

    @property
    def id(self) -> str:
        return self.name.partition("@")[2]

    def worker_name(self) -> str:
        return self.name.partition("@")[0]

    def worker_queue(self) -> str:
        return "celery"

    def restart(self, timeout: float) -> None:
        self.service.end()
        self.service = self.start()
