"""The classification of every entry. Each key names one entry, or several separated by spaces."""

from __future__ import annotations

from typing import Literal, NamedTuple

from celery_strategies.worker.checks.app import INEFFECTIVE_SETTINGS, INEFFECTIVE_TRANSPORT_OPTIONS


class Verdict(NamedTuple):
    """How an entry behaves with ``-P strategies``."""

    kind: Literal["same", "different", "refused", "untouched"]
    note: str = ""
    #: Flows and scenarios of ``tests/system/compatibility``, or tests that run with the ``stock`` fixture.
    tests: tuple[str, ...] = ()


def same(*tests: str, note: str = "") -> Verdict:
    return Verdict("same", note, tests)


def different(how: str) -> Verdict:
    return Verdict("different", how)


def no_effect(reasons: dict[str, str]) -> dict[str, Verdict]:
    """Classify the entries that a worker reports at startup."""
    return {
        name: different(f"No effect: {reason}. Reported at startup.")
        for name, reason in reasons.items()
    }


PRODUCER = Verdict("untouched", "Used by Celery when it publishes.")
MAIN = Verdict("untouched", "Used by Celery's own code in the main process.")
KOMBU = Verdict("untouched", "Kombu turns it into the address or the options of every connection.")
AMQP_ONLY = Verdict("untouched", "Not used with Redis.")
STOCK_RECOVERY = Verdict(
    "untouched", "Used by Kombu when it restores the jobs of dead stock workers."
)
NO_PREFETCH = different(
    "No effect, and none needed: slots do not prefetch, and only a free slot gets a job."
)
IN_THE_SLOT = different(
    "Sent by the process that has fetched the job, which with prefork is a child. Reported at startup."
)

BROADCAST = (
    "tests/worker/test_broadcast.py::test_every_worker_runs_a_broadcast_once_even_if_it_is_busy"
)
SEPARATOR = "tests/worker/servers/test_addresses.py::test_priorities_work_with_a_custom_separator"
SPLIT_URLS = "tests/worker/servers/test_addresses.py::test_events_go_to_the_write_url_and_jobs_come_from_the_read_url"
PURGE = "tests/upstream/test_purge.py::test_the_purge_option_also_deletes_jobs_that_an_earlier_worker_has_seen"
DEMANDING = "tests/system/compatibility/test_demanding.py::TestDemanding"
IDIOMS = "tests/worker/test_idioms.py"
DEFAULTS = "task defaults from settings and options"

SETTINGS = {
    "broker_url": same(
        "one task",
        note="With a failover list, all parts of a worker use the server that Kombu chooses.",
    ),
    "broker_read_url broker_write_url": same(SPLIT_URLS),
    "broker_transport": Verdict(
        "refused", "Any transport but Redis, because jobs are fetched by Lua scripts."
    ),
    "broker_transport_options": different(
        "On the main process's own connections, `socket_timeout` defaults to 5 s and `health_check_interval` to 3 s. "
        "Those on which tasks publish get no timeout by default, but are replaced after a minute without use. "
        "See also the options below."
    ),
    "broker_host broker_port broker_user broker_password broker_vhost broker_use_ssl broker_failover_strategy": KOMBU,
    "broker_connection_retry broker_connection_retry_on_startup broker_connection_max_retries "
    "broker_channel_error_retry": Verdict(
        "untouched",
        "Decide whether the main process reconnects or ends the worker. Slots retry while it lives.",
    ),
    "broker_connection_timeout broker_heartbeat broker_heartbeat_checkrate broker_login_method "
    "broker_native_delayed_delivery_queue_type": AMQP_ONLY,
    "broker_pool_limit broker_pool_acquire_timeout": PRODUCER,
    "task_acks_late": same("acknowledged early or late", "acknowledged late"),
    "task_acks_on_failure_or_timeout task_acks_on_failure task_acks_on_timeout": same(
        "not acknowledged after a failure", "a hard limit and a late acknowledgement"
    ),
    "task_reject_on_worker_lost": same(
        "its process is killed and it is requeued",
        note="A job that keeps killing its process becomes a failed job after `strategies_max_deliveries`.",
    ),
    "task_retry_on_worker_lost": same("its process is killed and it is retried"),
    "task_annotations task_compression task_inherit_parent_priority task_track_started": same(
        DEFAULTS
    ),
    "task_soft_time_limit task_time_limit": same(
        DEFAULTS,
        "a soft limit that is caught",
        "a hard limit",
        note="But a hard limit calls the errbacks only once: see [above](#what-a-program-can-notice).",
    ),
    "task_ignore_result": same("an ignored result"),
    "task_store_errors_even_if_ignored": same("a kept error of an ignored result"),
    "task_protocol": same("task protocol 1"),
    "task_queues": different(
        "`strategies_strategy` decides the order of the queues. A queue's `expires` does not delete "
        "its scheduled, throttled and classified jobs, which is reported at startup."
    ),
    "task_default_rate_limit": different(
        "The rate is multiplied by the number of the queue's workers, which share it. Throttled jobs wait in Redis. "
        "For a task in several queues, the queue with the most workers counts."
    ),
    "task_queue_max_priority": different(
        "Producers ignore it, as on stock Celery. Workers also read the lists of those levels, as 0.2.0 used them."
    ),
    "task_publish_retry_policy": different(
        "Unless it is set, a job tries to publish until Redis is back. A refused publish is always retried."
    ),
    "task_always_eager task_eager_propagates task_store_eager_result": Verdict(
        "untouched", "Eager tasks reach no worker, but get their tenant."
    ),
    "task_remote_tracebacks": Verdict("untouched", "Used by the client that reads a result."),
    "task_allow_error_cb_on_chord_header task_create_missing_queues task_create_missing_queue_type "
    "task_create_missing_queue_exchange_type task_default_delivery_mode task_default_exchange "
    "task_default_exchange_type task_default_priority task_default_queue task_default_queue_type "
    "task_default_routing_key task_publish_retry task_repr_maxlevels task_routes task_send_sent_event "
    "task_serializer": PRODUCER,
    **no_effect(INEFFECTIVE_SETTINGS),
    "worker_prefetch_multiplier": different(
        "No effect: slots do not prefetch. Reported at startup, unless it is 1."
    ),
    "worker_disable_prefetch worker_enable_prefetch_count_reduction worker_pool_putlocks": NO_PREFETCH,
    "worker_autoscaler": different(
        "Your class is extended: unless it overrides `qty`, that counts the running jobs and the backlog in Redis. It "
        "runs once a second, and is not called with each request."
    ),
    "worker_consumer": different(
        "The main process uses your class. Slots call its message hooks, such as `on_unknown_task`, without having "
        "called its `__init__`. Reported at startup."
    ),
    "worker_concurrency": same("statistics", "automatic concurrency"),
    "worker_pool": different(
        '`"strategies"` selects this package even with `-P prefork`. `strategies_pool` selects the pool.'
    ),
    "worker_pool_start_method": same("spawned children"),
    "worker_pool_restarts": same("a pool restart"),
    "worker_proc_alive_timeout": same("a child that hangs at startup"),
    "worker_max_tasks_per_child worker_max_memory_per_child": same(
        "child recycling", "the life of a child"
    ),
    "worker_soft_shutdown_timeout": same("a soft shutdown"),
    "worker_enable_soft_shutdown_on_idle": same("a soft shutdown of an idle worker"),
    "worker_direct": same("queues and exchanges"),
    "worker_disable_rate_limits": same(
        "disabled rate limits", note="`@limit` and `strategies_limits` still apply."
    ),
    "worker_deduplicate_successful_tasks": same("deduplicated successful tasks"),
    "worker_enable_remote_control": same("without remote control"),
    "worker_send_task_events": same("event fields", "events off and on"),
    "worker_state_db": same("revokes in a state database"),
    "worker_log_format worker_task_log_format worker_redirect_stdouts worker_redirect_stdouts_level": same(
        "a log file for each child"
    ),
    "worker_hijack_root_logger worker_log_color worker_log_datefmt worker_task_log_datefmt": Verdict(
        "untouched", "Celery sets up logging, also in children."
    ),
    "worker_agent worker_timer worker_timer_precision": MAIN,
    "worker_detect_quorum_queues": AMQP_ONLY,
}

OPTIONS = {
    "--concurrency": same("statistics", "automatic concurrency"),
    "--pool": different(
        "`strategies`, or `gevent` or `eventlet` together with `strategies_pool`, selects this package."
    ),
    "--pool-start-method": same("spawned children"),
    "--autoscale": same("autoscaling", "custom autoscaler and consumer"),
    "--max-tasks-per-child --max-memory-per-child": same("child recycling"),
    "--time-limit --soft-time-limit": same(DEFAULTS),
    "--task-events": same("event fields"),
    "--heartbeat-interval": same("worker state in bootsteps and heartbeats"),
    "--without-heartbeat": same("without remote control"),
    "--statedb": same("revokes in a state database"),
    "--logfile --loglevel": same("a log file for each child"),
    "--purge": same(PURGE),
    "--queues": different("`strategies_strategy` decides the order of the queues."),
    "--exclude-queues": same("queues and exchanges"),
    "--include": same("the life of a child", "spawned children"),
    "--prefetch-multiplier": different("As for `worker_prefetch_multiplier`."),
    "--optimization --disable-prefetch": NO_PREFETCH,
    "--hostname --detach --pidfile --uid --gid --umask --executable --without-gossip --without-mingle --beat "
    "--schedule-filename --scheduler": MAIN,
}

SIGNALS = {
    "task_prerun task_postrun task_success": same("one task"),
    "task_failure": same("a failure", "its process is killed"),
    "task_retry": same("retried and done"),
    "task_internal_error": Verdict("untouched", "Sent by Celery's tracer, which runs every job."),
    "task_received task_revoked task_rejected task_unknown": IN_THE_SLOT,
    "before_task_publish after_task_publish task_sent": Verdict(
        "untouched", "Sent by Celery when it publishes."
    ),
    "celeryd_init celeryd_after_setup worker_init worker_ready worker_shutting_down worker_shutdown": same(
        "a warm shutdown", "a cold shutdown"
    ),
    "worker_before_create_process worker_process_init worker_process_shutdown": same(
        "the life of a child", "signals of other pools"
    ),
    "heartbeat_sent": same("worker state in bootsteps and heartbeats"),
    "eventlet_pool_started eventlet_pool_preshutdown eventlet_pool_postshutdown eventlet_pool_apply": same(
        "signals of other pools"
    ),
    "import_modules setup_logging after_setup_logger after_setup_task_logger beat_init beat_embedded_init "
    "user_preload_options": Verdict("untouched", "Sent by Celery at startup."),
}

COMMANDS = {
    "ping registered active_queues clock": same("inspect worker"),
    "conf": same("inspect worker", note="It also shows the settings that the worker has changed."),
    "stats": same(
        "statistics",
        note="It also has sections for the strategy and the locks, and lacks the pool's pipes.",
    ),
    "active": same(
        "inspect tasks",
        note="With prefork, it also lists a terminated job until that job has stopped running.",
    ),
    "reserved": different("Empty, because a worker holds only its running jobs."),
    "scheduled": different(
        "The workers of a queue share its earliest scheduled jobs, up to 1,000, so that each is listed once. "
        "The share of a dead worker is missing until its lease ends. While all slots are busy, "
        "a new job with an ETA is listed if it is near the front of its queue, or of its tenant's backlog. "
        "With task protocol 1, it is listed only once a slot has seen it."
    ),
    "query_task": different(
        "Every worker of a queue finds its waiting jobs, as `scheduled` if their ETA is ahead, "
        "and otherwise as `reserved`. "
        "While all slots are busy, it may miss a new job behind a backlog, or behind more new jobs with an ETA than it "
        "can read in 0.6 seconds. `celery strategies explain` searches further."
    ),
    "revoke terminate": same(
        "revoked while it waits",
        "revoked before its eta",
        "terminated while it runs",
        note="A revoke also outlasts a restart, "
        "and [stops a job at a checkpoint](../operate/lifecycle.md#revoking-a-running-job). "
        "A child whose job survives a terminate is replaced after that job, unless the signal was `SIGUSR1`.",
    ),
    "revoke_by_stamped_headers": same("revoked by a stamp", "terminated by a stamp"),
    "revoked": different("With prefork, it does not list the jobs that have expired."),
    "rate_limit": same("rate limits by command", note="The workers of a queue share the rate."),
    "time_limit": different(
        "Takes effect for the next job. A stock worker applies it only after a reconnect."
    ),
    "enable_events disable_events": same("events off and on"),
    "heartbeat": same("event fields"),
    "add_consumer cancel_consumer": same(
        "add and cancel consumer", note="The change has taken effect when the worker replies."
    ),
    "pool_grow": different(
        "A pool grows to at most 256 slots, twice its initial size, or the maximum of `--autoscale`."
    ),
    "pool_shrink": different(
        "If no slot is idle, a busy one stops after its job. A stock worker refuses."
    ),
    "pool_restart": same("a pool restart"),
    "autoscale": same("autoscaling"),
    "shutdown": same("a shutdown by command"),
    "report hello election objgraph memsample memdump": MAIN,
}

EVENTS = {
    "task-received": different(
        "Sent when a slot is about to run the job, so after its ETA and its limits."
    ),
    "task-started task-succeeded task-failed task-revoked": same("event fields"),
    "task-retried": same("retried and done"),
    "task-rejected": same("rejected and requeued"),
    "task-ignored": same("a task that ignores itself", note="Celery sends it after version 5.7.0."),
    "task-cancelled": different(
        "Sent in a cold shutdown, but not after the loss of a connection, which cancels no job."
    ),
    "task-sent": PRODUCER,
    "worker-online worker-offline": same("a warm shutdown"),
    "worker-heartbeat": same(
        "worker state in bootsteps and heartbeats", note="The counts are up to a second old."
    ),
    "worker-elect worker-elect-ack": MAIN,
}

EXCHANGE_TYPES = {
    "direct": same("one task"),
    "topic": same(
        "queues and exchanges",
        note="But a retry returns to its job's queue alone, unless it has another routing key. A stock "
        "worker drops the retry without a word, or passes it to other queues whose bindings match.",
    ),
    "fanout": same(
        BROADCAST,
        note="A worker that loses its lease loses its waiting copies. The Kombu mixin refuses it.",
    ),
}

TRANSPORT_OPTIONS = {
    **no_effect(INEFFECTIVE_TRANSPORT_OPTIONS),
    "global_keyprefix unacked_key unacked_index_key": same(DEMANDING),
    "sep": same(
        SEPARATOR,
        DEMANDING,
        note="Refused if it gives a queue the name of another queue's priority list, such as `a:3`.",
    ),
    "priority_steps": same(SEPARATOR),
    "socket_timeout socket_connect_timeout health_check_interval": different(
        "Apply to Kombu's connections. Those of slots time out after 5 s, and the sidecar's after 3.3 s, "
        "or a third of `strategies_lease` if you set that. If you set a shorter timeout for connecting, or "
        "for Sentinels, slots and the sidecar use it."
    ),
    "max_connections": different(
        "Limits each of Kombu's pools, and also the connections that the slots of one process share."
    ),
    "socket_keepalive socket_keepalive_options retry_on_timeout client_name master_name min_other_sentinels "
    "sentinel_kwargs": KOMBU,
    "fanout_prefix fanout_patterns sentinel_fanout_compat": Verdict(
        "untouched", "Kombu names the topics of events and broadcasts, also for slots."
    ),
    "unacked_mutex_key unacked_mutex_expire": STOCK_RECOVERY,
    "unacked_restore_limit unacked_restore_interval unacked_restore_throttle": different(
        "The sidecar restores up to 100 jobs of dead stock workers once a minute, whatever these say."
    ),
    "body_encoding deadletter_queue": PRODUCER,
    "reauth_check_interval max_retries interval_start interval_step interval_max connect_retries_timeout errback "
    "callback": Verdict("untouched", "Used by Kombu for its own connections."),
}

INVENTORY = {
    "Settings": SETTINGS,
    "Worker options": OPTIONS,
    "Signals": SIGNALS,
    "Remote control commands": COMMANDS,
    "Events": EVENTS,
    "Exchange types": EXCHANGE_TYPES,
    "Redis transport options": TRANSPORT_OPTIONS,
}

#: What billiard's pool and worker, and Celery's pools, do without a setting. No introspection finds these.
BEHAVIOUR = {
    "A child's name, index and `%I` log file": same(
        "the life of a child", "a log file for each child"
    ),
    "Hooks in `billiard.pool.Worker.workloop`, and a child's exit code": same(
        "the life of a child"
    ),
    "A hard time limit also ends the process group that a task has made": same(
        "a process group at a hard time limit"
    ),
    "`sys.exit()` in a task": same("a task that calls sys.exit()"),
    "A custom `Request` class": same(
        "custom request class", "a request hook that raises in the main process"
    ),
    "`celery.worker.state` in the main process": same(
        "worker state in bootsteps and heartbeats",
        note="With prefork, the running jobs are copied twice a second, so a signal receiver may miss the newest.",
    ),
    "`celery.worker.state.successful_requests`": different(
        "With prefork, each child has the ids of its own jobs, and the main process has none. "
        "`worker_deduplicate_successful_tasks` still works, because it asks the result backend."
    ),
    "A base class whose `__call__` runs `async def` tasks": same(
        f"{IDIOMS}::test_a_base_class_can_run_coroutines_itself"
    ),
    "Removing an id from `celery.worker.state.revoked`": different(
        "The id stays revoked in prefork children, and the jobs that had it stay cancelled."
    ),
    "Callbacks in `consumer.on_task_message`": different("They are not called."),
    "Garbage collection in a prefork child": different(
        "The objects that it inherits are frozen. `gc.get_objects()` omits them, and a cycle among them is not freed."
    ),
    "A pool without children": same("pool shrink to zero"),
    "Children that keep crashing at startup": different(
        "They are restarted after a delay of up to 30 s. billiard ends the worker after 100 restarts in a second."
    ),
    "The hooks of a custom `Request`": different(
        "With prefork they run in the child, unless that has died. The main process then builds a second request."
    ),
    "A decoder with side effects, such as one that reads a database": different(
        "It runs before a job starts, after each wait for a limit, and in commands that cancel, retry or explain the "
        "job. A slot does not decode a job before its ETA, so a wrong signature is only noticed then. With prefork, "
        "the decoder also runs in the main process, while the job runs. If the decoder raises there, the body is read "
        "as plain JSON, and `on_failure` gets a dict in place of your object. If the body is not JSON, remote control "
        "cannot see the job. Should its process die, that job is kept as failed, but gets no result and no errback."
    ),
    "A task with its own `Strategy`, as in celery-batches": different(
        "It needs a stock worker, and its jobs stay queued for one. Reported at startup. "
        "A broadcast job of such a task is dropped, with an error in the log."
    ),
    "Calling `task_consumer.cancel()` from a bootstep or a command": different(
        "The slots keep fetching. Use `cancel_consumer`, or pause the queue."
    ),
    "`SIGTERM` to a prefork child": different(
        "The child finishes its job, and then exits. To end the job, use `revoke(terminate=True)` or `SIGKILL`."
    ),
    "Threads that a task starts": same(
        "tests/worker/pools/test_threads.py::test_a_worker_exits_after_a_tasks_thread_unless_that_is_a_daemon"
    ),
    "UUIDs, dates and decimals in headers and as task ids": same(
        f"{IDIOMS}::test_headers_and_task_ids_keep_their_types"
    ),
    "No job starts before the receivers of `worker_ready` have returned": same(
        f"{IDIOMS}::test_no_job_starts_before_the_receivers_of_worker_ready_return"
    ),
    "An error after `task_success`, such as one in logging the result": different(
        "It is logged, and the job stays successful. Stock Celery calls the job's errbacks."
    ),
    "An unknown task": different(
        "The job fails only after `strategies_unknown_task_grace`, and is kept as a failed job. "
        "If only a spawned child lacks the task, the job fails at once."
    ),
    "An undecodable or invalid message": different("It is kept as a failed job."),
    "The order of a task's events": different(
        "If slots share a process, the events may arrive out of order. Their timestamps are in order."
    ),
    "Task events while Redis is unreachable": different(
        "They are dropped. A stock worker buffers them."
    ),
}
