"""A Sentinel that watches the broker and one replica."""

from __future__ import annotations

import signal
import tempfile
from pathlib import Path
from typing import Any

from tests.support.redis_server import RedisServer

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

    def fail_over(self) -> None:
        """Begin a planned failover, during which the old primary goes on accepting writes."""
        self._sentinel.execute_command("SENTINEL", "FAILOVER", MASTER_NAME)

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

    def has_failed_over(self) -> bool:
        """Return whether the Sentinel names the replica as the primary."""
        return bool(self._sentinel.sentinel_master(MASTER_NAME)["port"] == self.replica.port)

    def settle(self) -> None:
        """Keep the Sentinel from taking a later fault for a crash."""
        self._sentinel.sentinel_set(MASTER_NAME, "down-after-milliseconds", 600_000)
