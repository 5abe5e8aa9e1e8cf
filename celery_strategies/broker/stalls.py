"""Keep this package's default socket timeouts from making Kombu publish a message twice.

Kombu resends a publish that has timed out. But a server that has stalled, for example during a slow command, still runs
the first one when it resumes. A publish therefore waits for its reply, as it does without a timeout. It gives up only
if the server has been replaced, or answers on a new connection while the old one stays silent.

The same applies to opening a connection for a publish, which would otherwise fail where stock Celery waits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, ClassVar

from kombu.exceptions import OperationalError
from redis import exceptions

from celery_strategies.broker import upstream
from celery_strategies.broker.connect import Broker

#: An upper bound in seconds. On Linux, it is about 0.2 s more than a round trip.
FIRST_RETRANSMISSION_DELAY = 1
#: Seconds for which Linux tries to connect to a silent host if no timeout is set.
CONNECT_TIMEOUT = 127
#: Nobody subscribes to this channel.
PROBE_CHANNEL = "strategies:probe"

#: The failover list of each worker in this process.
_brokers: list[Broker] = []


class DefaultTimeout(float):
    """A ``socket_timeout`` in seconds that this package has set. One that the user has set applies as it is."""


class PatientConnection:
    """A mixin for a redis-py connection, whose socket timeout is then the interval between checks on the server."""

    #: Returns whether the caller may be publishing a job. A worker's main loop, for one, must not wait for Redis.
    is_publishing: ClassVar[Callable[[], bool]] = lambda: False

    def __init__(self, **params: Any) -> None:
        super().__init__(**params)
        self._probe_params = params
        self._is_probe = self._is_patient = False

    def should_wait(self, command: Any) -> bool:
        """Return whether to wait for the reply to a packed command."""
        # This includes the handshake and the declarations before a publish, which Kombu fails at its second timeout.
        return type(self).is_publishing()

    def should_keep_connecting(self) -> bool:
        """Return whether to repeat an attempt to connect that has timed out."""
        # Without a timeout of its own, redis-py applies ``socket_timeout``.
        has_own_timeout = self._probe_params.get("socket_connect_timeout")
        gives_up = self._is_probe or has_own_timeout or self._find_moved_broker()
        return not gives_up and type(self).is_publishing()

    def _find_moved_broker(self) -> Broker | None:
        """Return the worker's failover list if the worker uses another server of it than this connection does."""
        return next((broker for broker in _brokers if broker.has_left(_get_address(self))), None)

    def connect(self: Any) -> None:
        """Connect unless connected. Each attempt looks up the server again, so that a failover is noticed."""
        tried_at = time.monotonic()
        deadline = tried_at + CONNECT_TIMEOUT
        while True:
            try:
                return super().connect()  # type: ignore[misc]
            except (exceptions.TimeoutError, exceptions.ConnectionError):
                # By its duration, because Sentinels that time out cause a ConnectionError.
                now = time.monotonic()
                if (
                    not self.should_keep_connecting()
                    or now > deadline
                    or now - tried_at < 0.9 * self.socket_timeout
                ):
                    raise
                tried_at = now

    def send_packed_command(self: Any, command: Any, check_health: bool = True) -> None:
        """Send a command. A stalled server may take long to read a large one."""
        if self._is_probe or not self.should_wait(command):
            super().send_packed_command(command, check_health)  # type: ignore[misc]
            self._is_patient = False
            return
        if upstream.get_socket(self) is None:
            self.connect()
        if check_health:
            self.check_health()
        upstream.get_socket(self).settimeout(None)
        super().send_packed_command(command, False)  # type: ignore[misc]
        upstream.get_socket(self).settimeout(self.socket_timeout)
        self._is_patient = True

    def read_response(self: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the next reply. Raise redis-py's TimeoutError if none can be expected any more."""
        if self._is_patient:
            try:
                self._wait_while_stalled()
            except BaseException:  # As redis-py does. The next command would read this one's reply.
                self.disconnect()
                raise
        return super().read_response(*args, **kwargs)  # type: ignore[misc]

    def _wait_while_stalled(self: Any) -> None:
        """Block until a reply arrives. Raise TimeoutError if the server is replaced, or this connection is dead."""
        sent_at, deadline = time.monotonic(), None
        while not self.can_read(self.socket_timeout):
            address, now = self._find_responsive_server(), time.monotonic()
            if address is None:
                deadline = None
            elif address != _get_address(self) or (deadline is not None and now > deadline):
                if not self.can_read(0):
                    raise exceptions.TimeoutError("Redis answers only on other connections")
            elif deadline is None:
                # TCP doubles its delay between retransmissions. After a network cut, an old connection may therefore
                # stay silent for as long again, plus the first delay.
                deadline = now + (now - sent_at) + FIRST_RETRANSMISSION_DELAY

    def _find_responsive_server(self: Any) -> object:
        """Return the address at which a new connection gets a reply, or None.

        If the worker has moved on in its failover list, the selected server answers in place of this one. The move
        alone proves nothing, because both addresses may lead to one stalled server.
        """
        probe = type(self)(**self._probe_params)
        probe._is_probe = True
        try:
            if broker := self._find_moved_broker():
                probe = broker.connect(float(self.socket_timeout))
            else:
                probe.connect()
            # A server whose writes are paused, as during a managed upgrade, holds this back but answers a PING.
            probe.send_command("PUBLISH", PROBE_CHANNEL, "")
            with suppress(exceptions.ResponseError):  # A refusal is a reply too.
                probe.read_response()
            return _get_address(self if broker else probe)
        except (exceptions.RedisError, OperationalError):
            return None
        finally:
            probe.disconnect()


def _get_address(connection: Any) -> object:
    """Return the host and port that a connection has looked up. A Unix socket has neither."""
    return getattr(connection, "host", None), getattr(connection, "port", None)


def make_patient(connection_class: type, mixin: type = PatientConnection) -> type:
    """Return a subclass of a redis-py connection class that waits for a stalled server."""
    # Not cached. Kombu creates a class for each channel, which refers to that channel.
    return type(connection_class.__name__, (mixin, connection_class), {})


def wait_for_stalls(is_publishing: Callable[[], bool]) -> None:
    """Make Kombu's connections with a :class:`DefaultTimeout` wait for Redis whenever *is_publishing* returns True."""
    PatientConnection.is_publishing = is_publishing
    upstream.patch_connection_params(_use_patient_connections)


@contextmanager
def follow_failovers(broker: Broker) -> Iterator[None]:
    """Inside the block, give up on a silent server of a failover list if the selected one answers."""
    _brokers.append(broker)
    try:
        yield
    finally:
        _brokers.remove(broker)


def _use_patient_connections(params: dict[str, Any]) -> None:
    """Replace the connection class in the arguments of a pool, if the timeout is this package's."""
    if isinstance(params.get("socket_timeout"), DefaultTimeout):
        params["connection_class"] = make_patient(params["connection_class"])
