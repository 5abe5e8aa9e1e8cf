"""Run all system checks, and check the workers against the server and the app."""

from __future__ import annotations

import json
import math
import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from statistics import fmean
from typing import Any

import kombu
from celery import Celery
from kombu.exceptions import KombuError

from celery_strategies.admin.collect.authors import add_authors
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.collect.tenants import estimate_backlogs
from celery_strategies.admin.connection import connect, describe_errors
from celery_strategies.admin.diagnosis.versions import check_versions
from celery_strategies.admin.formatting import (
    build_command,
    format_count,
    format_names,
    format_subjects,
    spell_setting,
)
from celery_strategies.admin.repair import repair_store
from celery_strategies.admin.snapshot import Queue, Snapshot
from celery_strategies.broker.connection import ResponseError, is_out_of_memory
from celery_strategies.broker.constants import NEARLY_FULL
from celery_strategies.broker.models import QueueOptions, RecordState
from celery_strategies.broker.operations import diagnostics, queries
from celery_strategies.broker.operations.browse import MessageReader
from celery_strategies.broker.operations.workers import RegisteredWorker
from celery_strategies.broker.probe import UnsupportedServer, probe_server
from celery_strategies.broker.queues import build_queue_options
from celery_strategies.broker.refusals import describe_refusal
from celery_strategies.checks.registry import (
    Finding,
    Scope,
    register,
    remove_effects,
    remove_silenced,
    run,
)
from celery_strategies.checks.server import (
    OUT_OF_MEMORY,
    Poll,
    get_memory_share,
    poll_stock_workers,
)
from celery_strategies.checks.setup import find_unknown_queues
from celery_strategies.consumer.queues import validate_strategy
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.partitions import PartitionStore
from celery_strategies.settings import DEFAULT_PRIORITY_STEPS, Settings, read_settings
from celery_strategies.settings.models import DEFAULT_PARTITION

#: About how many connections a worker has besides those of its slots.
WORKER_CONNECTIONS = 9
MAX_CLIENTS_HINT = "raise maxclients, or run fewer workers or slots"
#: A backlog is blamed for a nearly full server if it takes this part of the used memory.
MIN_BACKLOG_SHARE = 0.1
#: The suggested ``strategies_max_backlog`` lets a tenant take at most these shares of ``maxmemory``, and of the backlog
#: that has filled Redis. Several tenants can flood at once, and other data needs room too.
SUGGESTED_MEMORY_SHARE = 0.1
SUGGESTED_BACKLOG_SHARE = 0.25
#: About how many bytes a small job takes.
SMALL_JOB_BYTES = 1000
#: Fair share without any tenant is reported after this many jobs. The first one or two may be system jobs.
MIN_STARTS = 3
#: Seconds for which the replies of stock workers are remembered.
POLL_INTERVAL = 60
#: The checks that ``status`` runs.
INCIDENT_SCOPES: tuple[Scope, ...] = ("server", "jobs", "workers")


def run_checks(app: Celery) -> list[Finding]:
    """Check an app's settings, its Redis server and its queues.

    Args:
        app: The Celery app.

    Returns:
        The problems that are not silenced, most urgent first. An unusable broker is a finding, not an exception.
    """
    return Checker(app).run()


class Checker:
    """Runs all checks, as often as a dashboard asks. It remembers what is slow to find out and rarely changes."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        self.settings, self._errors = read_settings(app.conf)
        self._stock_workers: dict[str, set[str]] = {}
        self._next_poll = 0.0
        #: How many findings the last run has left out.
        self.silenced_count = 0

    def run(self, snapshot: Snapshot | None = None) -> list[Finding]:
        """Return the problems, most urgent first. Without a snapshot, take one, and also run the probes."""
        of_app = self._app_findings
        scopes: list[Scope] = [*INCIDENT_SCOPES, "stock", "fleet"]
        if snapshot is None:
            scopes.append("probe")
        found = list[Finding]()
        try:
            with connect(self.app) as store:
                # One by one, because an earlier finding may explain why a later check fails.
                found.extend(self._check_broker(store, snapshot, scopes))
        except UnsupportedServer as error:
            found.append(Finding("broker", error.problem, error.hint))
        except (StrategiesError, ImproperlyConfigured) as error:
            is_crowded = "max number of clients" in str(error)
            hint = MAX_CLIENTS_HINT if is_crowded else "check broker_url and the server"
            found.append(Finding("broker", str(error), hint))
        found = list(dict.fromkeys(found + of_app))
        shown = remove_silenced(found, self.settings)
        self.silenced_count = len(found) - len(shown)
        return sorted(remove_effects(shown), key=lambda finding: finding.sort_key)

    def find_incidents(self, store: PartitionStore, snapshot: Snapshot) -> list[Finding]:
        """Return what is going wrong now, most urgent first. This leaves out advice on the configuration."""
        with describe_errors(self.app, store):
            found = dict.fromkeys(self._check_broker(store, snapshot, INCIDENT_SCOPES))
        shown = [
            finding for finding in remove_silenced(found, self.settings) if not finding.is_advice
        ]
        return sorted(remove_effects(shown), key=lambda finding: finding.sort_key)

    @cached_property
    def _app_findings(self) -> list[Finding]:
        """What would keep a worker from starting, and what it would log about the app."""
        found = [
            Finding("settings", error.message, "correct the setting") for error in self._errors
        ]
        try:
            self.app.loader.import_default_modules()
        except Exception as error:  # From the user's modules. The other checks do not need them.
            message = f"cannot import the task modules: {error!r}"
            found.append(Finding("settings", message, "correct the import"))
        try:
            found += run("app", self.app, self.settings, {})
            validate_strategy(self.app.amqp.queues.values(), self.settings)
        except ImproperlyConfigured as invalid:
            found.append(Finding("settings", invalid.message, "correct the setting"))
        return [*found, *check_versions()]

    def _check_broker(
        self, store: PartitionStore, snapshot: Snapshot | None, scopes: Sequence[Scope]
    ) -> Iterator[Finding]:
        """Check the single server or each reachable partition, and then the whole."""
        of_server = [scope for scope in scopes if scope in ("server", "probe")]
        if store.partition is None:
            yield from (finding for scope in of_server for finding in run(scope, store))
        if "probe" in scopes:
            yield from _check_subscription(self.app)
        snapshot = snapshot or add_authors(store, collect_snapshot(self.app, store, thorough=True))
        yield from run("jobs", snapshot)
        poll = partial(self._poll, [worker.name for worker in snapshot.workers if worker.is_alive])
        if not snapshot.partitions:
            yield from self._check_workers(store, snapshot, poll, scopes)
        for name, partition in snapshot.partitions.items():
            if part := partition.snapshot:
                own = store.partitions.get(name)
                found = [finding for scope in of_server for finding in run(scope, own)]
                part = replace(
                    part,
                    queues={
                        queue: part.queues[queue]
                        for queue in partition.queues
                        if queue in part.queues
                    },
                )
                # Stock workers read only the default partition. Another check reports a partition without workers.
                if name == DEFAULT_PARTITION or partition.workers:
                    found += self._check_workers(
                        own, part, poll if name == DEFAULT_PARTITION else dict, scopes
                    )
                for finding in found:
                    yield replace(finding, message=f"partition {name}: {finding.message}")
        if "fleet" in scopes:
            yield from run("fleet", self.app, self.settings, store, snapshot)

    def _poll(self, own_workers: list[str]) -> dict[str, set[str]]:
        """Return the queues of each stock worker, asking at most once in ``POLL_INTERVAL``."""
        if time.monotonic() >= self._next_poll:
            self._stock_workers = poll_stock_workers(self.app, own_workers)
            self._next_poll = time.monotonic() + POLL_INTERVAL
        return {
            name: queues for name, queues in self._stock_workers.items() if name not in own_workers
        }

    def _check_workers(
        self, store: PartitionStore, snapshot: Snapshot, poll: Poll, scopes: Sequence[Scope]
    ) -> list[Finding]:
        """Check the memory and the workers of one server, and the stock workers beside them."""
        consumed = [name for name, queue in snapshot.queues.items() if queue.consumers]
        found = list(_check_full_server(self.app, self.settings, store, snapshot))
        found += run("workers", store, snapshot, poll)
        if "stock" in scopes:
            found += run("stock", consumed, poll)
            found += _check_ordered_queues(self.settings, consumed, poll)
        return found


def _check_ordered_queues(settings: Settings, consumed: list[str], poll: Poll) -> Iterator[Finding]:
    """Report the queues with a single active consumer that only stock workers consume."""
    for queue in settings.single_active_consumer:
        if queue in consumed:
            continue
        if names := sorted(name for name, queues in poll().items() if queue in queues):
            message = f"{queue} is not run in order, because it has only stock workers: {format_names(names)}"
            hint = "start them with -P strategies"
            yield Finding.warning("stock workers", message, hint, queue=queue)


@register("probe")
def _check_commands(store: PartitionStore) -> Iterator[Finding]:
    """Raise UnsupportedServer unless Redis accepts the commands that workers use. The other checks need them too."""
    probe_server(store)
    try:
        diagnostics.probe_worker_commands(store)
    except ResponseError as error:
        if is_out_of_memory(error):
            yield OUT_OF_MEMORY
        elif reason := describe_refusal(error):
            yield Finding("broker", f"{reason}: {error}", "check broker_url and the server")
        else:
            raise UnsupportedServer("a command", str(error)) from None
    try:
        diagnostics.probe_client_tracking(store)
    except ResponseError as error:
        hint = "allow HELLO, CLIENT TRACKING and BZPOPMIN if the server has them, or silence this check"
        yield Finding.warning("polling", f"idle workers must poll: {error}", hint)


def _check_subscription(app: Celery) -> Iterator[Finding]:
    """Report a server on which workers cannot listen for remote control. Unlike other probes, this needs the app."""
    if not app.conf.worker_enable_remote_control:
        return
    with app.connection_for_read() as connection:
        unreachable: Any = (KombuError, *connection.connection_errors)
        try:
            diagnostics.probe_subscription(connection, f"{app.conf.control_exchange}.pidbox")
        except ResponseError as error:
            if describe_refusal(error):
                return  # Other checks report a server that is full, for example.
            message = f"the server refuses PSUBSCRIBE, which Celery's remote control needs: {error}"
            hint = (
                "allow it and Celery's channels for the user in broker_url, or else turn off "
                "worker_enable_remote_control and start workers with --without-gossip"
            )
            yield Finding("broker", message, hint)
        except unreachable:
            return  # Other checks report a server that is unreachable.


@register("probe")
def _check_keys(store: PartitionStore) -> Iterator[Finding]:
    """Report the jobs that no index lists."""
    for problem in repair_store(store, dry_run=True):
        yield Finding("keys", problem, "celery strategies repair")


@register("fleet")
def _check_connections(
    app: Celery, _: Settings, store: PartitionStore, snapshot: Snapshot
) -> Iterator[Finding]:
    """Warn if a server has too few connections left for a deploy that starts new workers before the old ones stop."""
    parts = {name: partition.snapshot for name, partition in snapshot.partitions.items()}
    for name, part in parts.items() or [(None, snapshot)]:
        if part is None:
            continue
        info = store.partitions.get(name).get_server_info()
        needed = sum(
            _estimate_connections(app, worker) for worker in part.workers if worker.is_alive
        )
        clients = int(info.get("connected_clients", 0))
        max_clients = int(info.get("maxclients", 0))
        if max_clients and max(clients, needed) + needed > max_clients:
            server = f"partition {name}: Redis" if name else "Redis"
            message = (
                f"{server} has {clients:,} connections, and maxclients is {max_clients:,}. The workers need about "
                f"{needed:,} if their jobs publish or retry, and as many again while a deploy replaces them"
            )
            yield Finding.warning("connections", message, MAX_CLIENTS_HINT)


def _estimate_connections(app: Celery, worker: RegisteredWorker) -> int:
    """Return how many connections a busy worker needs whose jobs publish others. See ``docs/operate/redis.md``."""
    own_tasks = (task for name, task in app.tasks.items() if not name.startswith("celery."))
    has_results = not app.conf.task_ignore_result or any(
        not task.ignore_result for task in own_tasks
    )
    for_results = worker.slots if has_results and _stores_results_on_broker(app) else 0
    if worker.pool in ("prefork", "solo"):
        return WORKER_CONNECTIONS + 2 * worker.slots + for_results
    for_publishing = min(worker.slots, app.conf.broker_pool_limit or worker.slots)
    return WORKER_CONNECTIONS + 1 + for_publishing + for_results


def _stores_results_on_broker(app: Celery) -> bool:
    """Return whether the URLs of the result backend and the broker name the same server, in any database."""

    def get_address(url: object) -> str:
        return (
            str(url).partition("://")[2].partition("/")[0].rpartition("@")[2].removesuffix(":6379")
        )

    backend = app.backend_cls or app.conf.result_backend
    return "://" in str(backend) and get_address(backend) == get_address(app.conf.broker_url)


def _check_full_server(
    app: Celery, settings: Settings, store: PartitionStore, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report a server that is nearly full, and its largest backlog if that is a cause."""
    info = store.get_server_info()
    if (share := get_memory_share(info)) < NEARLY_FULL:
        return
    maxmemory = int(info["maxmemory"])
    state = f"Redis is {100 * min(1, share):.0f} % full ({maxmemory / 10**6:,.0f} MB)"
    sizes = {name: _estimate_bytes(store, queue) for name, queue in snapshot.queues.items()}
    if sum(sizes.values()) >= MIN_BACKLOG_SHARE * min(1, share) * maxmemory:
        queue = snapshot.queues[max(sizes, key=sizes.__getitem__)]
        tenant, count = _find_largest_backlog(store, queue)
        backlog = f"about {format_count(count)} of {tenant}" if tenant else format_count(count)
        message = f"{state}, and its largest backlog is {backlog} in {queue.name}"
        hint = build_command("jobs cancel", queue=queue.name, tenant=tenant)
        config: tuple[str, ...] = ()
        if tenant and not queue.options.ordered:  # The setting does not apply to groups.
            job_bytes = sizes[queue.name] / _count_waiting(queue)
            number = min(
                SUGGESTED_MEMORY_SHARE * maxmemory / job_bytes, SUGGESTED_BACKLOG_SHARE * count
            )
            config = _suggest_max_backlog(app, settings, queue.name, max(1, int(number)))
        yield Finding(
            "memory", message, hint, is_error=False, config=config, jobs=_count_waiting(queue)
        )
    elif share <= 1:  # A full server has an error of its own.
        hint = "raise maxmemory, or find the other data with `redis-cli --memkeys`. For results, lower result_expires"
        yield Finding.warning("memory", f"{state}, and little of that is waiting jobs", hint)


def _estimate_bytes(store: PartitionStore, queue: Queue) -> int:
    """Return roughly how much memory a queue's waiting jobs take, by a few jobs of each kind."""
    reader = MessageReader(store, with_bodies=False)
    first_jobs = reader.peek(queue.job_lists)
    queued = sum(job_list.total * max(SMALL_JOB_BYTES, job.size) for job_list, job in first_jobs)
    scheduled = next(reader.iter_set(queue.name, RecordState.SCHEDULED, None), [])
    size = fmean(job.size for job in scheduled) if scheduled else 0
    return queued + int(queue.counts.scheduled * max(SMALL_JOB_BYTES, size))


def _count_waiting(queue: Queue) -> int:
    return queue.counts.backlog + queue.counts.scheduled


def _find_largest_backlog(store: PartitionStore, queue: Queue) -> tuple[str | None, int]:
    """Return a queue's largest tenant and its waiting jobs, or None and all waiting jobs if more have no tenant."""
    tenants = estimate_backlogs(store, queue)
    [(tenant, count)] = tenants.most_common(1) or [("", 0)]
    if tenant and count >= _count_waiting(queue) - tenants.total():
        return tenant, count
    return None, _count_waiting(queue)


def _suggest_max_backlog(
    app: Celery, settings: Settings, queue: str, number: int
) -> tuple[str, ...]:
    """Return the lines that limit a queue's backlogs to about *number* jobs, unless the limit is that low already."""
    number -= number % 10 ** (len(str(number)) - 1)  # 2,340 becomes 2,000.
    if (settings.get_max_backlog(queue) or math.inf) <= number:
        return ()
    by_queue = settings.max_backlog
    value = {**by_queue, queue: number} if isinstance(by_queue, Mapping) else number
    return (
        "# Afterwards, keep one tenant from filling Redis:",
        f"{spell_setting(app, 'strategies_max_backlog')} = {json.dumps(value)}",
    )


@register("workers")
def _check_lost_jobs(store: PartitionStore, snapshot: Snapshot, _: Poll) -> Iterator[Finding]:
    """Report the jobs of which workers have found only the reference, until a day after the last one."""
    for queue, count in queries.count_lost(store, snapshot.queues).items():
        message = f"{queue} has lost {format_count(count)}, because keys were evicted or deleted"
        yield Finding(
            "keys", message, "set maxmemory-policy to noeviction, and publish the jobs again"
        )


@register("workers")
def _check_consumers(store: PartitionStore, snapshot: Snapshot, poll: Poll) -> Iterator[Finding]:
    """Report queues that have jobs but no consumer, or jobs that their stock workers cannot see."""
    options = f" --partition {store.partition}" if store.partition else ""
    for name, queue in snapshot.queues.items():
        if queue.consumers:
            continue
        ready = snapshot.count_ready_jobs(queue) or queue.counts.throttled
        hidden = queue.hidden_from_stock_workers
        has_stock = (ready or hidden) and any(name in queues for queues in poll().values())
        if has_stock and hidden:
            message = (
                f"only stock workers consume {name}, and they cannot see {format_count(hidden)}"
            )
            yield Finding("consumers", message, build_command("rollback", queue=name))
        elif ready and not has_stock:
            hint = f"start one with -Q {shlex.quote(name)}{options}"
            message = f"no worker consumes {name}"
            if gone := sorted({worker.name for worker in queue.usage.workers.values()}):
                message += f". In the last five minutes, {format_subjects('worker', gone)} did"
            yield Finding("consumers", message, hint, jobs=ready)


@register("fleet")
def _check_settings(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report jobs in priority lists that a worker with this app's settings does not consume, and other mismatches."""
    with app.connection_for_read() as connection:
        steps = (connection.transport_options or {}).get("priority_steps", DEFAULT_PRIORITY_STEPS)
    for queue in snapshot.queues.values():
        consumed = settings.get_priority_steps(app.amqp.queues.get(queue.name, queue.name), steps)
        for job_list in queue.kombu_lists:
            if job_list.priority not in consumed:
                jobs = f"{format_count(job_list.length)} with priority {job_list.priority}"
                message = f"{queue.name} has {jobs}, which no worker consumes"
                hint = "strategies_priority_levels must be the same for producers and workers"
                yield Finding("priorities", message, hint)
        yield from _check_queue(settings, queue)


def _check_queue(settings: Settings, queue: Queue) -> Iterator[Finding]:
    """Warn about workers whose settings differ from this app's."""
    expected = build_queue_options(kombu.Queue(queue.name), settings)
    if settings.fair_share and queue.consumers and not queue.has_tenants:
        message = f"the workers of {queue.name} do not use fair share, but this app enables it"
        yield Finding.warning("fair share", message, "restart them with the same settings")
    elif queue.consumers and _normalize_limits(expected) != _normalize_limits(queue.options):
        message = f"the workers of {queue.name} and this app have different strategies_limits"
        hint = "use the same settings everywhere: those of the newest live worker apply"
        yield Finding.warning("limits", message, hint)


@register("fleet")
def _check_queue_names(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report the queues in the settings that the app, the workers and Redis know nothing of."""
    if snapshot.workers:  # Before the first deploy, any name may be right.
        yield from find_unknown_queues(app, settings, snapshot.queues)


@register("fleet")
def _check_tenants(
    _: Celery, settings: Settings, __: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Warn about waiting jobs that lack their tenant, or else if no job has ever had one."""
    queues = [queue for queue in snapshot.queues.values() if queue.has_tenants]
    has_any_tenant = any(map(_has_seen_tenants, queues))
    # An ordered queue keeps one order only if its jobs have no tenants.
    queues = [queue for queue in queues if not queue.options.single_active]
    if settings.has_resolver:
        hint = "check what the tenant function returns, and that producers import celery_strategies"
    else:
        example = {settings.tenant_header: "acme"}
        hint = f"pass the tenant in a header, as in apply_async(headers={example})"
        if has_any_tenant:  # The callers have chosen which queues have tenants.
            queues = list(filter(_has_seen_tenants, queues))
    messages = list(_describe_jobs_without_tenant(queues))
    starts = sum(queue.usage_counters.total.starts for queue in queues)
    if settings.fair_share and not (messages or has_any_tenant) and starts >= MIN_STARTS:
        messages = [f"fair share is on, but {format_count(starts)} started, and none had a tenant"]
    return (Finding.warning("fair share", message, hint) for message in messages)


def _describe_jobs_without_tenant(queues: list[Queue]) -> Iterator[str]:
    for queue in queues:
        if (no_tenant := queue.tenants.get(None)) and no_tenant.backlog:
            yield f"{queue.name} has {format_count(no_tenant.backlog)} with no tenant"


def _has_seen_tenants(queue: Queue) -> bool:
    """Return whether a queue has a job of any tenant, or has had one since its counters were created."""
    counters = queue.usage_counters
    return any(queue.tenants) or any(counters.tenants) or counters.others.starts > 0


def _normalize_limits(options: QueueOptions) -> object:
    """Return the configured limits in a comparable form. Floats are rounded, since Lua stores fewer digits."""
    limits = (options.queue_limit, options.tenant_default_limit, dict(options.tenant_limits))
    return json.loads(json.dumps(limits), parse_float=lambda text: round(float(text), 6))
