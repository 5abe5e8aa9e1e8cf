"""A Sentinel that watches the broker and one replica."""

from __future__ import annotations

import signal
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from redis import ResponseError

from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until

MASTER_NAME = "broker"


class Sentinel:
    """Fails over once, and only when told to: the checker's load and its other faults must not cause a failover."""

    def __init__(self, folder: Path, primary: RedisServer, replica: RedisServer) -> None:
        self.primary, self.replica = primary, replica
        self._primary: Any = primary.client
        self._replica: Any = replica.client
        self._replica.replicaof("127.0.0.1", primary.port)
        self._folder = Path(tempfile.mkdtemp(prefix="sentinel-", dir=folder))

    def is_replicating(self) -> bool:
        """Return whether the replica follows the primary."""
        return bool(self._primary.info("replication").get("slave0", {}).get("state") == "online")

    def start(self) -> None:
        """Start the Sentinel. It looks for replicas only every ten seconds, so the replica should be connected."""
        config = self._folder / "sentinel.conf"
        config.write_text(
            f"sentinel monitor {MASTER_NAME} 127.0.0.1 {self.primary.port} 1\n"
            f"sentinel down-after-milliseconds {MASTER_NAME} 600000\n"
            f"sentinel failover-timeout {MASTER_NAME} 10000\n"
        )
        self.server = RedisServer(self._folder, str(config), "--sentinel")
        self._sentinel: Any = self.server.client

    def can_fail_over(self) -> bool:
        """Return whether the Sentinel knows a replica that it could promote."""
        replicas = self._sentinel.sentinel_slaves(MASTER_NAME)
        return self.is_replicating() and any(
            each["flags"] == "slave" and each["master-link-status"] == "ok" for each in replicas
        )

    def is_watched(self) -> bool:
        """Return whether a worker's sidecar would hear of a failover. One that has just started does not yet."""
        return any(int(each["sub"]) for each in self._sentinel.client_list())

    def fail_over(self) -> None:
        """Begin a planned failover, during which the old primary goes on accepting writes.

        The guarantees assume that a worker reacts before the replica is promoted, 0.2 s later. The checker's proxies
        can stall for longer than that, so the Sentinel is held until then, for up to a second on an idle machine.
        """
        with suppress(
            ResponseError
        ):  # Since Redis 7. A Sentinel that is held for long would stop working for 30 s.
            self._sentinel.execute_command("SENTINEL", "DEBUG", "tilt-trigger", 600_000)
        self._sentinel.execute_command("SENTINEL", "FAILOVER", MASTER_NAME)
        self._sentinel.ping()  # The announcement has been sent when this returns.
        self.server.process.send_signal(signal.SIGSTOP)
        try:
            with suppress(AssertionError):
                wait_until(self._is_paused, timeout=1)
        finally:
            self.server.process.send_signal(signal.SIGCONT)

    def _is_paused(self) -> bool:
        return any(each["cmd"] == "client|pause" for each in self._primary.client_list())

    def pause_writes(self) -> None:
        """Let the replica catch up. The guarantees assume that Redis keeps what it has accepted."""
        self._primary.execute_command("CLIENT", "PAUSE", 600_000, "WRITE")

    def has_caught_up(self) -> bool:
        """Return whether the replica has all writes."""
        written = self._primary.info("replication")["master_repl_offset"]
        return bool(self._replica.info("replication")["slave_repl_offset"] >= written)

    def crash(self) -> None:
        """Kill the primary, and let the Sentinel notice that soon."""
        self.primary.stop(signal.SIGKILL)
        self._sentinel.sentinel_set(MASTER_NAME, "down-after-milliseconds", 1500)

    def has_ended_failover(self) -> bool:
        """Return whether the Sentinel has promoted the replica, or has aborted and seen the replica again since."""
        if "failover_in_progress" in self._sentinel.sentinel_master(MASTER_NAME)["flags"]:
            return False
        replicas = self._sentinel.sentinel_slaves(MASTER_NAME)
        return self.has_failed_over() or all(each["last-ok-ping-reply"] < 1000 for each in replicas)

    def has_failed_over(self) -> bool:
        """Return whether the Sentinel names the replica as the primary."""
        return bool(self._sentinel.sentinel_master(MASTER_NAME)["port"] == self.replica.port)

    def settle(self) -> None:
        """Keep the Sentinel from taking a later fault for a crash."""
        self._sentinel.sentinel_set(MASTER_NAME, "down-after-milliseconds", 600_000)
