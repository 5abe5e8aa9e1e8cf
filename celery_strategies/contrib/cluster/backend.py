"""The result backend for ``redis-cluster://``.

Results are spread over all shards by their task id, and the keys of a chord by its group id.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import cached_property
from typing import Any

from celery import states
from celery.app.defaults import DEFAULTS
from celery.backends import redis as celery_redis
from kombu.utils.encoding import bytes_to_str
from kombu.utils.url import maybe_sanitize_url

from celery_strategies.contrib.cluster.clients import RoutingClient, skipping_unavailable
from celery_strategies.contrib.cluster.nodes import Cluster
from celery_strategies.contrib.cluster.transport import parse_seeds
from celery_strategies.settings import CLUSTER_SCHEMES

#: The shortest time between two polls of the results that a process waits for, in seconds.
POLL_INTERVAL = 1
#: Seconds until the next poll, per second that a poll has taken.
IDLE_TO_POLL_RATIO = 10


class ResultConsumer(celery_redis.ResultConsumer):
    """Wait for results with Pub/Sub, and also poll them: nodes do not resend messages, for example after a failover."""

    _next_poll = 0.0

    def _reconnect_pubsub(self) -> None:
        """Subscribe again. Results on a shard that is down are left to the poll, since ``.delay()`` may be waiting."""
        with skipping_unavailable():
            super()._reconnect_pubsub()

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait for one message, for up to *timeout* seconds, and poll if that is due."""
        super().drain_events(POLL_INTERVAL if timeout is None else min(timeout, POLL_INTERVAL))
        started_at = time.monotonic()
        if started_at < self._next_poll:
            return
        # The caller may be waiting for a result on a shard that works, so the others must not raise.
        for value in self.backend.client.get_available(list(self.subscribed_to)):
            meta = self.backend.decode_result(value)
            if meta["status"] in states.READY_STATES:
                self.on_state_change(meta, None)
        now = time.monotonic()
        self._next_poll = now + max(POLL_INTERVAL, IDLE_TO_POLL_RATIO * (now - started_at))


class ClusterBackend(celery_redis.RedisBackend):
    """Celery's Redis backend on a Redis Cluster or Valkey Cluster."""

    ResultConsumer = ResultConsumer

    def as_uri(self, include_password: bool = False) -> str:
        """Return the URL, by default with each password masked."""
        urls = str(self.url).split(";")
        return ";".join(urls if include_password else map(maybe_sanitize_url, urls))

    def get_key_for_group(self, group_id: Any, key: str = "") -> Any:
        """Return one of a group's keys. They share a hash tag, because a chord changes several of them at once."""
        return super().get_key_for_group(group_id and f"{{{bytes_to_str(group_id)}}}", key)

    @cached_property
    def _chord_part_return_script(self) -> Callable[..., list[Any]]:
        """The script with which Celery counts a chord's member from version 5.7 on, made safe to repeat.

        The last member's call claims the right to publish the body. If its reply is lost, the repeated call is refused
        that claim, and the chord would never end.
        """
        script = super()._chord_part_return_script

        def run(keys: list[Any], args: list[Any], client: Any) -> list[Any]:
            """Run the script, and also report a claim that already has this call's token."""
            ready, difference, size, is_claimed = script(keys=keys, args=args, client=client)
            if not is_claimed and size and ready == int(size) + int(difference or 0):
                claim_key = keys[-1]
                token = args[-1]
                is_claimed = bytes_to_str(self.get(claim_key)) == token
            return [ready, difference, size, is_claimed]

        return run

    def _params_from_url(self, url: str, defaults: dict[str, Any]) -> dict[str, Any]:
        """Let Celery parse the first URL, as that of a single server."""
        scheme, _, rest = url.split(";")[0].partition("://")
        plain_scheme = "rediss" if CLUSTER_SCHEMES[scheme] else "redis"
        return super()._params_from_url(f"{plain_scheme}://{rest}", defaults)

    def _create_client(self, **params: Any) -> RoutingClient:
        """Return a client that sends each command to the primary of its key."""
        options = self.app.conf.result_backend_transport_options or {}
        # A stalled primary gets as long as a single server would, two minutes by default, unless it is replaced.
        stall_timeout = params["socket_timeout"] or math.inf
        if stall_timeout == DEFAULTS["redis_socket_timeout"]:
            del params["socket_timeout"]
        seeds = parse_seeds(str(self.url).split(";"))
        return RoutingClient(
            Cluster(seeds, params, options, "result_backend_transport_options"), stall_timeout
        )
