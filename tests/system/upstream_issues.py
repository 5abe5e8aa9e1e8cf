"""Faults that people have reported in Celery, Kombu and similar systems, and the tests that rule them out here.

``test_upstream_issues.py`` checks that the tests exist. A number without a project belongs to the project before it.
"""

from __future__ import annotations

#: The upstream issues, the behavior that we require, and the node ids of its tests.
UPSTREAM_ISSUES: list[tuple[str, ...]] = [
    (
        "kombu PR#1733, celery#4354, #7950",
        "Stopping a worker loses no message that it has just fetched.",
        "tests/system/faults/test_restarts.py::test_shutdowns_in_the_middle_of_fetching_neither_lose_nor_repeat_a_job",
    ),
    (
        "celery#3631, #4200, #2839",
        "SIGTERM to all processes of a worker lets its jobs finish.",
        "tests/system/faults/test_sigterm.py::test_sigterm_to_every_process_is_a_warm_shutdown",
    ),
    (
        "celery#8030, kombu PR#2007, celery#10205",
        "A worker consumes and answers again after Redis restarts.",
        "tests/system/faults/test_reconnects.py::test_an_idle_worker_resumes_after_redis_restarts_five_times",
    ),
    (
        "celery#4378",
        "A slot that becomes free fetches at once.",
        "tests/worker/test_slots.py::test_a_slot_takes_one_late_acknowledged_job_after_another",
    ),
    (
        "celery#3640",
        "Jobs that wait for their ETA occupy no slot.",
        "tests/worker/execution/test_jobs.py::test_scheduled_job_runs_when_due_without_blocking_others",
        "tests/broker/test_charging.py::test_a_flood_of_scheduled_jobs_delays_another_tenant_by_a_hundred_fetches",
    ),
    (
        "celery#6500, #2788",
        "A busy worker reserves nothing that an idle one could run.",
        "tests/worker/test_slots.py::test_a_busy_worker_leaves_the_next_job_to_another",
    ),
    (
        "kombu#801, celery#8673",
        "The order of queues is that of -Q, whatever the hash seed.",
        "tests/consumer/test_order.py::test_the_strategy_picks_the_next_queue",
    ),
    (
        "kombu#166",
        "Round robin gives no queue the turns of empty ones.",
        "tests/broker/test_strategies.py::test_round_robin_skips_empty_queues",
    ),
    (
        "kombu PR#2026",
        "A redelivered job keeps its priority.",
        "tests/broker/test_redelivery.py::test_a_redelivered_job_keeps_its_priority",
    ),
    (
        "kombu#1569",
        "Scripts and commands touch only keys with the global prefix.",
        "tests/worker/servers/test_routing.py::test_every_feature_stays_within_the_key_prefix_that_an_acl_allows",
    ),
    (
        "celery#4028",
        "A queue name may contain the separator.",
        "tests/worker/servers/test_routing.py::test_a_queue_whose_name_contains_the_separator_is_consumed_and_listed",
    ),
    (
        "pg-boss PR#756",
        "The backlog of a tenant at its cap hides no other tenant.",
        "tests/broker/test_backlogs.py::test_a_tenant_at_its_cap_does_not_hide_the_job_behind_its_backlog",
    ),
    (
        "celery#8119, PR#10291",
        "A rate-limited task blocks no other task, and loses no job.",
        "tests/worker/execution/test_jobs.py::test_rate_limit_is_enforced_without_blocking_other_tasks",
    ),
    (
        "sidekiq#3408, jesque#101",
        "The cost of a fetch does not grow with the backlog.",
        "tests/broker/test_backlogs.py::test_a_fetch_runs_as_many_commands_with_a_large_backlog_as_with_a_small_one",
    ),
    (
        "dify#4472, celery#8276",
        "A cluster either works or is refused at startup.",
        "tests/worker/servers/test_servers.py::test_a_cluster_with_the_url_of_a_single_server_is_refused",
        "tests/contrib/cluster/test_workers.py::test_the_url_alone_suffices_also_for_a_stock_worker",
        "tests/worker/servers/test_servers.py::test_fair_share_and_admin_commands_work",
    ),
    (
        "celery#8967, #6391",
        "No priority puts a job in a list that nobody reads.",
        "tests/worker/servers/test_routing.py::test_priorities_out_of_range_or_of_another_type_are_consumed_in_order",
    ),
    (
        "solid_queue#546, gocraft/work#231",
        "The death of a worker releases its limits.",
        "tests/broker/test_workers.py::test_a_dead_workers_limits_are_released",
        "tests/system/faults/test_kills.py::test_jobs_of_a_crashed_worker_are_recovered_by_another_worker",
    ),
    (
        "solid_queue#735",
        "Recovering a dead worker does not let a limit be exceeded.",
        "tests/broker/test_redelivery.py::test_a_limit_is_released_once_when_two_workers_recover_its_holder",
    ),
    (
        "bullmq#2774",
        "A retry keeps its position in its group.",
        "tests/worker/execution/limits/test_limits.py::test_a_retry_keeps_the_order_of_its_group",
    ),
    (
        "bullmq#1040, #3210",
        "The jobs of a group run one at a time and in order.",
        "tests/worker/test_slots.py::test_the_jobs_of_a_group_never_overlap_on_two_workers",
    ),
    (
        "celery#1307",
        "A scheduled job survives a restart of Redis.",
        "tests/system/faults/test_restarts.py::test_a_scheduled_job_runs_once_when_due_after_a_restart_of_redis",
    ),
    (
        "celery#1810, kombu#533",
        "Scheduled jobs survive the shutdown of their worker.",
        "tests/system/faults/test_restarts.py::test_scheduled_jobs_survive_a_warm_shutdown_that_turns_cold",
    ),
    (
        "kombu#337, celery#2481",
        "A running job is not repeated after the visibility timeout.",
        "tests/worker/test_stock.py::test_stock_worker_restores_abandoned_jobs_but_not_running_ones",
    ),
    (
        "kombu PR#2558",
        "The jobs of a killed worker return when its own lease expires.",
        "tests/system/faults/test_kills.py::test_jobs_of_a_crashed_worker_are_recovered_by_another_worker",
        "tests/broker/test_workers.py::test_a_worker_is_stale_only_after_its_own_lease",
    ),
    (
        "kombu#1800",
        "A late ack or requeue does not affect the job's new holder.",
        "tests/broker/test_redelivery.py::test_a_late_call_of_the_former_holder_leaves_the_new_holder_its_job",
    ),
    (
        "kombu#1405, PR#1444",
        "A job is in exactly one place, wherever a process dies.",
        "tests/broker/test_model.py::test_the_scripts_follow_the_model",
        "tests/system/faults/test_guarantees.py::test_scheduled_jobs_survive_container_kills_while_they_are_set_aside",
        "tests/broker/test_reservations.py::test_a_settlement_takes_effect_once",
    ),
    (
        "kombu#1186",
        "Key names are read as they were written.",
        "tests/broker/test_odd_input.py::test_a_job_returns_to_the_list_that_kombu_published_it_to",
    ),
    (
        "kombu#1098",
        "A long job of a gevent worker runs once.",
        "tests/system/faults/test_restarts.py::test_a_gevent_job_that_outlasts_the_visibility_timeout_and_the_lease_runs_once",
    ),
    (
        "celery#10096",
        "A worker follows a Sentinel failover, and ends its running job.",
        "tests/system/faults/test_reconnects.py::test_a_running_job_ends_once_after_a_manual_sentinel_failover",
        "tests/worker/servers/test_servers.py::test_a_worker_follows_its_sentinel_to_the_new_primary",
    ),
    (
        "modelq PR#17",
        "A job is not lost with the reply to its fetch.",
        "tests/broker/test_reservations.py::test_a_slot_whose_reply_was_lost_gets_its_message_again",
        "tests/system/faults/test_redis.py::test_unresponsive_connections_are_replaced",
    ),
    (
        "celery#3046",
        "A socket timeout neither ends a worker nor makes it reconnect in a loop.",
        "tests/system/faults/test_reconnects.py::test_short_timeouts_on_both_sides_make_a_worker_neither_spin_nor_stop",
        "tests/system/faults/test_redis.py::test_worker_waits_for_a_frozen_redis",
    ),
    (
        "kombu#2214",
        "A worker does not spin when Redis closes its idle connections.",
        "tests/system/faults/test_reconnects.py::test_short_timeouts_on_both_sides_make_a_worker_neither_spin_nor_stop",
    ),
    (
        "kombu#2582",
        "Remote control right after a restart of Redis does not end a worker.",
        "tests/system/faults/test_redis.py::test_restarts_of_redis_neither_lose_nor_repeat_a_job",
    ),
    (
        "celery#9191, PR#10204",
        "Every pool resumes after a restart of Redis.",
        "tests/system/faults/test_redis.py::test_restarts_of_redis_neither_lose_nor_repeat_a_job",
        "tests/system/faults/test_reconnects.py::test_an_idle_worker_resumes_after_redis_restarts_five_times",
    ),
    (
        "scope#127, bookwyrm#2719",
        "Error replies delay jobs, and lose none.",
        "tests/system/faults/test_reconnects.py::test_jobs_resume_once_redis_stops_replying_with_an_error",
        "tests/system/faults/test_redis.py::test_worker_waits_while_redis_loads_its_data",
        "tests/system/faults/test_redis.py::test_a_worker_starts_on_a_full_redis_and_drains_it",
        "tests/system/faults/test_redis.py::test_a_worker_survives_reconnecting_to_a_server_that_refuses_writes",
        "tests/system/faults/test_redis.py::test_scripts_are_reloaded_after_script_flush",
    ),
    (
        "celery PR#6654",
        "A lost connection cancels no job and changes no slot count.",
        "tests/system/faults/test_reconnects.py::test_reconnects_neither_cancel_a_job_nor_change_the_slots_threads_and_processes",
    ),
    (
        "celery#2811, #4068, kombu#178",
        "Reconnecting leaks no connection.",
        "tests/system/faults/test_redis.py::test_closed_connections_are_replaced_without_leaking",
    ),
    (
        "celery#4451",
        "Revoked jobs do not keep a slot.",
        "tests/system/faults/test_guarantees.py::test_expired_and_revoked_jobs_use_up_no_rate",
        "tests/system/compatibility/test_prefork.py::TestPrefork::test_scenario_matches_stock[revoked while it waits]",
    ),
    (
        "celery PR#1570, #1266",
        "A pool of size zero takes no job.",
        "tests/worker/test_slots.py::test_a_pool_that_shrank_to_zero_takes_no_job_until_it_grows",
    ),
    (
        "celery#10462, #834",
        "Every outcome of a job frees its slot.",
        "tests/system/faults/test_outcomes.py::test_the_only_slot_is_free_after_every_kind_of_outcome",
    ),
    (
        "celery#4789, #9596",
        "A hard time limit frees the slot, and respects acks_on_failure_or_timeout.",
        "tests/worker/execution/test_coroutines.py::test_soft_limit_cancels_and_hard_limit_abandons_an_async_task",
        "tests/system/compatibility/test_prefork.py::TestPrefork::test_flow_outcome_matches_stock[a hard limit and a late acknowledgement]",  # noqa: E501
    ),
    (
        "celery#4321, #1310",
        "Replacing children does not hang on large messages.",
        "tests/system/faults/test_outcomes.py::test_large_jobs_run_once_when_each_child_is_replaced_after_one_job",
    ),
    (
        "celery#9082, #5641",
        "A job that always kills its process does not block the queue.",
        "tests/system/faults/test_kills.py::test_a_message_that_kills_its_processes_becomes_a_failed_job_and_can_be_retried",
        "tests/broker/test_order.py::test_a_job_that_crashes_forever_moves_behind_the_backlog",
    ),
    (
        "celery#3802",
        "A job that finishes during a warm shutdown is acknowledged.",
        "tests/system/faults/test_shutdown.py::test_warm_shutdown_finishes_running_jobs_and_leaves_waiting_ones",
    ),
    (
        "celery#10180",
        "A warm shutdown starts no further job.",
        "tests/system/faults/test_shutdown.py::test_warm_shutdown_finishes_running_jobs_and_leaves_waiting_ones",
    ),
    (
        "celery#9505",
        "A job that finishes during a soft shutdown keeps its result.",
        "tests/system/faults/test_shutdown.py::test_soft_shutdown_lets_short_jobs_finish",
        "tests/system/compatibility/test_prefork.py::TestPrefork::test_scenario_matches_stock[a soft shutdown]",
    ),
    (
        "celery#3944, #3955",
        "Reconnecting neither doubles nor loses a part of the worker.",
        "tests/system/faults/test_reconnects.py::test_reconnects_neither_cancel_a_job_nor_change_the_slots_threads_and_processes",
        "tests/worker/test_main_process.py::test_timers_of_custom_bootsteps_survive_a_lost_connection",
    ),
    (
        "celery#7733, PR#10352, #987",
        "Queues that were added or cancelled stay so after a reconnect.",
        "tests/system/faults/test_reconnects.py::test_added_and_cancelled_queues_and_their_ranks_survive_a_reconnect",
    ),
    (
        "celery#2953, #1773, #2564",
        "Cancelling a queue during a fetch strands no job.",
        "tests/worker/test_slots.py::test_cancelling_a_queue_while_it_is_fetched_from_keeps_its_jobs_in_order",
    ),
    (
        "celery PR#2358",
        "A rate limit set by remote control applies at once.",
        "tests/worker/test_slots.py::test_a_rate_limit_by_command_applies_to_the_next_job",
    ),
    (
        "celery PR#6711, #7880",
        "Selecting the pool needs no environment variable.",
        "tests/worker/test_selection.py::test_the_pool_is_selected_without_an_environment_variable",
        "tests/publishing/test_install.py::test_worker_options_are_added_once",
    ),
    (
        "celery#9913",
        "A broker other than Redis is refused with one message.",
        "tests/worker/test_selection.py::test_another_broker_is_refused_without_a_traceback",
    ),
    (
        "open-semantic-etl PR#157",
        "Our settings can stand beside Celery's old and new names.",
        "tests/settings/test_old_names.py::test_a_setting_is_accepted_beside_celerys_old_and_new_names",
        "tests/settings/test_settings.py::test_all_spellings_of_a_setting_are_accepted",
    ),
    (
        "celery#7523, #9174",
        "Retries and redeliveries keep the tenant and its weight.",
        "tests/system/faults/test_outcomes.py::test_retries_and_a_redelivery_keep_the_tenant_weight_queue_and_priority",
    ),
    (
        "celery#4875",
        "Task protocol 1 carries the tenant.",
        "tests/publishing/test_tenants.py::test_tenants_work_with_task_protocol_1",
    ),
    (
        "celery#5654, #8357",
        "A retry keeps its queue and priority.",
        "tests/system/faults/test_outcomes.py::test_retries_and_a_redelivery_keep_the_tenant_weight_queue_and_priority",
    ),
    (
        "celery#4308, #7975",
        "A malformed message stops no worker, and is kept if it cannot run.",
        "tests/worker/execution/test_jobs.py::test_a_bad_message_becomes_a_failed_job_and_the_next_job_runs",
        "tests/worker/execution/test_jobs.py::test_task_protocol_1_is_supported",
        "tests/worker/servers/test_routing.py::test_a_message_without_a_delivery_tag_runs",
        "tests/broker/test_odd_input.py::test_an_invalid_weight_stops_neither_its_tenant_nor_another",
    ),
    (
        "flower#928, #1254, celery-exporter#272",
        "The reported backlog includes every priority, with any prefix.",
        "tests/admin/collect/test_backlog_size.py::test_waiting_jobs_of_every_priority_are_counted",
    ),
    (
        "kombu#226, #1101, celery#704",
        "Deleting Kombu's bindings stops neither jobs nor remote control.",
        "tests/worker/servers/test_routing.py::test_jobs_and_remote_control_work_after_kombus_bindings_are_deleted",
    ),
    (
        "celery#989",
        "A changed subscription no longer receives its old topics.",
        "tests/contrib/topics/test_bus.py::test_latest_declaration_replaces_a_subscription",
    ),
    (
        "kombu#2419, celery#10294",
        "A change in a library's private names fails a test, in each version that tox runs.",
        "tests/upstream/test_worker.py::test_a_consumer_tracks_its_queues_and_delivers_through_the_overridden_callback",
        "tests/upstream/test_broker.py::test_the_socket_and_the_parsers_buffer_are_accessible",
        "tests/upstream/test_app.py::test_captured_messages_match_what_kombu_writes",
    ),
    (
        "python-redis-lock#85, cozy-stack PR#4911",
        "A lock outlasts long jobs and short outages, and a holder that lost it starts no job.",
        "tests/system/faults/test_restarts.py::test_a_lock_is_kept_through_a_long_job_and_a_pause_of_redis",
        "tests/system/faults/test_single_active_consumer.py::test_thawed_worker_starts_no_job_out_of_order",
    ),
    (
        "redbeat PR#128, redis-py#629",
        "A deleted lock or lease is acquired again, and renewals do not add up.",
        "tests/system/faults/test_restarts.py::test_a_worker_acquires_its_lock_and_lease_again_after_their_keys_are_deleted",
    ),
    (
        "WeKnora#3462",
        "Heartbeats do not keep the lock of a worker that cannot fetch.",
        "tests/system/faults/test_guarantees.py::test_a_lock_passes_on_when_its_holders_only_slot_is_suspended",
        "tests/system/faults/test_guarantees.py::test_a_suspended_worker_loses_its_lease_and_names_its_jobs_when_resumed",
    ),
    (
        "bullmq#3562",
        "A standby takes over only from a dead worker, whatever the clock does.",
        "tests/broker/test_standby.py::test_a_standby_waits_and_takes_over_after_a_step_of_the_clock",
        "tests/system/faults/test_single_active_consumer.py::test_standby_takes_over_when_the_higher_priority_worker_dies",
    ),
]
