"""Connect to the Redis server of a Kombu connection, with Kombu's URL and transport options."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, NamedTuple, Protocol, cast

from kombu import Connection
from kombu.exceptions import OperationalError
from kombu.transport.redis import Channel, SentinelTransport
from redis.connection import AbstractConnection
from redis.exceptions import AuthenticationError, ClusterCrossSlotError, MovedError, ResponseError

from celery_strategies.broker import upstream
from celery_strategies.broker.connection import ConnectFailed, RedisConnection
from celery_strategies.broker.events import EventBuffer
from celery_strategies.broker.keys import KombuNames
from celery_strategies.broker.store import Store
from celery_strategies.cluster.nodes import Cluster, parse_failover_timeout
from celery_strategies.cluster.partitions import (
    DEFAULT_PARTITION,
    PARTITION_OPTION,
    get_partition,
    get_partition_map,
    is_cluster,
)
from celery_strategies.errors import ImproperlyConfigured, unsupported_broker

#: Seconds without a reply after which a connection counts as lost. No script takes nearly as long.
REPLY_TIMEOUT = 5


def validate_broker(connection: Connection) -> None:
    """Check the broker URL, without connecting.

    Raises:
        ImproperlyConfigured: The broker is not Redis, or its partitions are invalid.
    """
    name = str(connection.transport_cls)
    if connection.transport.driver_type != "redis" or (
        "cluster" in name and not is_cluster(connection)
    ):
        raise unsupported_broker(name)
    get_partition_map(connection)


def validate_server(store: Store) -> None:
    """Check that one script can reach all keys.

    Raises:
        ImproperlyConfigured: The URL's scheme does not match the kind of server, or an option of a cluster is invalid.
        ConnectionLost: Redis is unreachable.
    """
    try:
        [reply] = store.connection.pipeline(("EXISTS", store.keys.unacked, store.keys.workers))
    except ConnectFailed as error:
        if isinstance(error.__cause__, ImproperlyConfigured):
            raise error.__cause__ from None
        raise
    # redis-py 5 has these classes only in its cluster client.
    if isinstance(reply, (ClusterCrossSlotError, MovedError)) or str(reply).startswith(
        ("CROSSSLOT", "MOVED")
    ):
        raise ImproperlyConfigured(
            "the server is a cluster, so broker_url must start with redis-cluster:// or, for TLS, rediss-cluster://"
        )


def get_kombu_names(connection: Connection) -> KombuNames:
    """Return the names that a connection's channels use: the transport options, or else the channel's defaults."""
    transport: Any = connection.transport
    options = connection.transport_options or {}
    names = KombuNames._make(
        str(getattr(transport.Channel, name) if options.get(name) is None else options[name])
        for name in KombuNames._fields
    )
    if partition_map := get_partition_map(connection):
        key_prefix = partition_map.get_key_prefix(get_partition(connection))
        return names._replace(global_keyprefix=key_prefix)
    return names


def split_failover_list(connection: Connection, partition: str | None = None) -> list[Connection]:
    """Return a connection for each server in a broker URL.

    A list of Sentinels counts as one server. So does a cluster, whose connection is confined to *partition*, by default
    the default partition.
    """
    # The user's functions, such as an errback, are for Kombu's own retries, and the sidecar could not load them.
    options = {
        name: value
        for name, value in (connection.transport_options or {}).items()
        if not callable(value)
    }
    if is_cluster(connection):
        parse_failover_timeout(options, "broker_transport_options")
        # Slots and the sidecar have their own retry loops, which must not block.
        options |= {PARTITION_OPTION: partition, "failover_timeout": 0}
    arguments: dict[str, Any] = {
        **connection.info(),
        "failover_strategy": None,
        "transport_options": options,
    }
    connection = Connection(**arguments)  # Not clone(), which fails for a pooled connection.
    is_sentinel = isinstance(connection.transport, SentinelTransport)
    if not connection.alt or is_sentinel or is_cluster(connection):
        return [connection]
    servers = [connection.clone(alternates=None) for _ in connection.alt]
    for server, url in zip(servers, connection.alt, strict=True):
        server.switch(url)
    return servers


class Credentials(NamedTuple):
    """What a credential provider returns."""

    username: str | None
    password: str | None


class ServerSelection(Protocol):
    """Holds the choice of a server, in memory that the processes of a worker share."""

    server_index: int


class Broker:
    """The servers of a failover list, of which all parts of a worker use the same one.

    Args:
        servers: The result of :func:`split_failover_list`.
        selection: Without one, each new connection goes to the first server that responds.
        get_credentials: Called for each new connection, in place of the URL's credential provider.
    """

    def __init__(
        self,
        servers: Sequence[Connection],
        selection: ServerSelection | None = None,
        get_credentials: Callable[[], Credentials] | None = None,
    ) -> None:
        self.servers = servers
        self._selection = selection
        self._get_credentials = get_credentials

    @property
    def server_index(self) -> int:
        """The position of the selected server."""
        return self._selection.server_index if self._selection else 0

    def select_server(self, connection: Connection) -> None:
        """Select the server to which Kombu has connected. Open connections to another one fail at their next call.

        Does nothing if the broker has no *selection*, or if the server is not in its list.
        """
        for index, server in enumerate(self.servers):
            if self._selection and _get_address(server) == _get_address(connection):
                self._selection.server_index = index

    def start_at_selected_server(self, connection: Connection) -> None:
        """Make a new Kombu connection with this failover list try the selected server first."""
        index = self.server_index
        if 0 < index < len(connection.alt) and _get_address(connection) == _get_address(
            self.servers[0]
        ):
            connection.switch(connection.alt[index])

    def open_store(
        self,
        connection_class: type[RedisConnection] = RedisConnection,
        timeout: float = REPLY_TIMEOUT,
    ) -> Store:
        """Return a store that connects on first use, with a socket timeout in seconds."""
        server = self.servers[0]
        store = Store(connection_class(self, timeout), get_kombu_names(server))
        if partition_map := get_partition_map(server):

            def open_partition(partition: str) -> Store:
                """Return a store with the same options for another partition."""
                other = self._for_partition(partition).open_store(connection_class, timeout)
                other.connection.retry_stale = store.connection.retry_stale
                other.connection.redirect_timeout = store.connection.redirect_timeout
                return other

            store.set_partition(partition_map, get_partition(server), open_partition)
        return store

    def _for_partition(self, partition: str) -> Broker:
        """Return the broker of another partition of the cluster."""
        return Broker(split_failover_list(self.servers[0], partition), None, self._get_credentials)

    def open_routing_channel(self, timeout: float) -> AbstractContextManager[Channel]:
        """Open a Kombu channel to where bindings are kept: the selected server, or a cluster's default partition."""
        broker = self._for_partition(DEFAULT_PARTITION) if is_cluster(self.servers[0]) else self
        return broker._open_channel(timeout)

    def connect(self, timeout: float, *, prefer_resp3: bool = False) -> AbstractConnection:
        """Open a redis-py connection with Kombu's address, credentials and certificates."""
        with self._open_channel(timeout) as channel:
            pool = channel.client.connection_pool
            # Maintenance notifications need RESP3, and the health check would read the reply to another command.
            options = {
                name: value
                for name, value in pool.connection_kwargs.items()
                if "maint_notifications" not in name
            }
            options["health_check_interval"] = 0
            raw: AbstractConnection
            if prefer_resp3:
                raw = pool.connection_class(
                    **{**options, "protocol": 3, "parser_class": upstream.PUSH_PARSER}
                )
                try:
                    raw.connect()
                    return raw
                except (ResponseError, AuthenticationError):
                    # Redis asks for a password before it refuses HELLO.
                    raw.disconnect()
            raw = pool.connection_class(**{**options, "protocol": 2})
            raw.connect()
            return raw

    def restore_stock_messages(self, timeout: float) -> None:
        """Run Kombu's recovery of messages whose visibility timeout has passed, as a stock worker does."""
        with self._open_channel(timeout) as channel:
            channel.qos.restore_visible(num=100)

    def fetch_credentials(self) -> Credentials:
        """Return the current credentials of the selected server. Raise whatever its provider raises."""
        server = self.servers[self.server_index].clone()
        options = upstream.open_offline_channel(server, EventBuffer()).pool.connection_kwargs
        if provider := options.get("credential_provider"):
            *username, password = provider.get_credentials()
            return Credentials(username[0] if username else None, password)
        return Credentials(options.get("username"), options.get("password"))

    @contextmanager
    def _open_channel(self, timeout: float) -> Iterator[Channel]:
        """Open a Kombu channel on a new connection whose socket operations time out after *timeout* seconds."""
        *others, last = [self.servers[self.server_index]] if self._selection else self.servers
        for server in others:
            with suppress(OperationalError):
                connection = self._connect_kombu(server, timeout)
                break
        else:
            connection = self._connect_kombu(last, timeout)
        with connection:
            yield cast("Channel", connection.default_channel)

    def _connect_kombu(self, server: Connection, timeout: float) -> Connection:
        """Return a new, open Kombu connection to a server. Raise OperationalError if that fails."""
        # The user's own timeouts are meant for blocking commands.
        timeouts = {"socket_timeout": timeout, "socket_connect_timeout": timeout}
        options: dict[str, Any] = {**(server.transport_options or {}), **timeouts}
        # redis-py applies the timeouts above to Sentinels only if they have no options of their own.
        if options.get("sentinel_kwargs") is not None:
            options["sentinel_kwargs"] = {**options["sentinel_kwargs"], **timeouts}
        overrides: dict[str, Any] = {"transport_options": options}
        if self._get_credentials:
            overrides["userid"], overrides["password"] = self._get_credentials()
        return server.clone(**overrides).ensure_connection(max_retries=0)


def _get_address(connection: Connection) -> tuple[object, ...]:
    """Return what tells the servers of a failover list apart."""
    info = connection.info()
    return info["hostname"], info["port"], info["virtual_host"]


def open_store(connection: Connection, timeout: float = REPLY_TIMEOUT) -> Store:
    """Return a store outside a worker, which connects on first use.

    Args:
        connection: Provides the servers' addresses, the credentials and the key names.
        timeout: The socket timeout, in seconds.
    """
    # A connection that has failed over stays with its server.
    servers = sorted(
        split_failover_list(connection),
        key=lambda each: _get_address(each) != _get_address(connection),
    )
    store = Broker(servers).open_store(timeout=timeout)
    store.connection.redirect_timeout = timeout
    return store


def get_cluster(connection: Connection) -> Cluster:
    """Return the cluster of a Kombu connection that has a cluster's URL scheme, without connecting."""
    [server] = split_failover_list(connection)
    return upstream.open_offline_channel(server, EventBuffer()).cluster


def close_idle_connections(task_channel: Channel, event_connection: Any) -> None:
    """Close what Kombu would leave idle in a worker's main process, since hosted plans cap the connections.

    Args:
        task_channel: Has declared the queues, and will send no further commands.
        event_connection: A Kombu connection that only publishes, or None.
    """
    task_channel.pool.disconnect()
    if event_connection is not None:
        event_connection.default_channel.async_pool.disconnect()
