"""What the sidecar receives from its worker, and what its duties share."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kombu import Connection

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.models import QueueSpec
from celery_strategies.consumer.ipc.credentials import CredentialRelay
from celery_strategies.consumer.ipc.notices import NoticeWriter
from celery_strategies.consumer.ipc.shared import SharedState, WorkerConfig
from celery_strategies.consumer.sidecar.presence import Presence


@dataclass(frozen=True)
class SidecarConfig:
    """The arguments of a sidecar, pickled to its standard input."""

    worker: WorkerConfig
    #: The broker's failover list, without credential providers.
    servers: list[Connection]
    #: The file of a ``CredentialRelay``, if the broker has a credential provider.
    credentials_fd: int | None
    max_deliveries: int
    sentinel_pause: bool = False
    #: The listening socket of ``--health-socket``.
    health_fd: int | None = None

    @property
    def inherited_fds(self) -> tuple[int, ...]:
        """The file descriptors that the sidecar must inherit."""
        optional = (fd for fd in (self.credentials_fd, self.health_fd) if fd is not None)
        return *self.worker.inherited_fds, *optional


class SidecarContext(SharedState):
    """The sidecar's handles on the worker's shared state, its store and its subscription."""

    def __init__(self, config: SidecarConfig, notices: NoticeWriter) -> None:
        """Attach to the worker's inherited files, and create a store that connects on first use."""
        super().__init__(config.worker)
        self.max_deliveries = config.max_deliveries
        self.notices = notices
        get_credentials = None
        if config.credentials_fd is not None:
            relay = CredentialRelay(self.table.worker, config.credentials_fd)
            get_credentials = partial(relay.request, self.dormancy.note_activity)
        self.broker = Broker(config.servers, self.table.worker, get_credentials)
        #: Short enough to renew the lease over a new connection after one has gone silent.
        self.socket_timeout = (self.info.short_lease or self.info.lease) / 3
        self.store = self.broker.open_store(timeout=self.socket_timeout)
        self.presence = Presence(self, self.broker, self.store, self.socket_timeout)

    @property
    def queue_names(self) -> tuple[str, ...]:
        """The queues that the worker consumes, in rank order."""
        return tuple(queue.name for queue in self.control_log.queues)

    @property
    def tenant_queues(self) -> list[QueueSpec]:
        """Those of the worker's queues whose jobs are classified by tenant or group."""
        log = self.control_log
        return [queue for queue in log.queues if log.options[queue.name].tenant_header]
