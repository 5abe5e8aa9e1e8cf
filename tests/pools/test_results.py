"""Workers store the same results as Celery's backend does, in fewer round trips."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import product
from unittest.mock import Mock

import pytest
from celery.app.task import Context
from celery.backends.redis import RedisBackend
from celery.exceptions import BackendStoreError

from celery_strategies.broker.results import store_first_state
from celery_strategies.execution.overrides import override_app
from celery_strategies.execution.results import patch_store_result

STATES = {
    "STARTED": {"pid": 1},
    "SUCCESS": 3,
    "RETRY": ValueError("again"),
    "FAILURE": KeyError("no"),
}


def observe(redis, backend, states):
    """Store states, and return what is published, what is stored in the end, and whether that expires."""
    redis.client.flushall()
    with redis.client.pubsub() as pubsub:
        pubsub.subscribe("celery-task-meta-id", "end")
        assert [pubsub.get_message(timeout=10)["type"] for _ in range(2)] == ["subscribe"] * 2
        request = Context(
            id="id", task="work", args=[1], kwargs={}, group="group", parent_id="parent"
        )
        for state in states:
            backend.store_result("id", STATES[state], state, request=request)
        redis.client.publish("end", "")
        values = list(iter(lambda: pubsub.get_message(timeout=10)["data"], ""))
    metas = [json.loads(value) for value in (*values, redis.client.get("celery-task-meta-id"))]
    comparable = [{**meta, "date_done": bool(meta["date_done"])} for meta in metas]
    return comparable, round(redis.client.ttl("celery-task-meta-id"), -2)


@pytest.mark.parametrize("expires", [1000, None])
@pytest.mark.parametrize("extended", [False, True])
def test_every_sequence_of_states_is_stored_and_published_as_by_celery(
    app, redis, expires, extended
):
    app.conf.update(result_expires=expires, result_extended=extended, result_failure_expires=500)
    stock, ours = (RedisBackend(app=app, url=redis.url) for _ in range(2))
    for states in product(STATES, repeat=2):
        assert observe(redis, patch_store_result(ours), states) == observe(redis, stock, states)


def count_transactions(redis, backend, task_id):
    redis.client.config_resetstat()
    backend.mark_as_done(task_id, 1)
    assert backend.get_result(task_id) == 1
    return redis.client.info("commandstats").get("cmdstat_exec", {}).get("calls", 0)


def test_the_backend_of_every_thread_uses_the_script_while_the_pool_runs(app, redis):
    with override_app(app), ThreadPoolExecutor(1) as executor:
        assert count_transactions(redis, app.backend, "main") == 0
        assert (
            executor.submit(lambda: count_transactions(redis, app.backend, "thread")).result() == 0
        )
    assert count_transactions(redis, app.backend, "afterwards") == 1


def test_a_backend_that_overrides_a_method_is_left_alone(app, redis):
    keys = []

    class Recording(RedisBackend):
        def set(self, key, value, **options):
            keys.append(key)
            return super().set(key, value, **options)

    patch_store_result(Recording(app=app, url=redis.url)).mark_as_done("id", 1)
    assert keys == [b"celery-task-meta-id"]


def test_a_server_without_scripts_gets_celery_s_own_commands(app, start_redis):
    server = start_redis(*["--user", "default", "on", "nopass", "~*", "&*", "+@all", "-@scripting"])
    backend = patch_store_result(RedisBackend(app=app, url=server.url))
    assert [count_transactions(server, backend, task_id) for task_id in "ab"] == [1, 1]
    assert server.client.acl_log()[0]["count"] == 1


def test_an_expiry_that_is_no_number_is_accepted_as_by_celery(app, redis):
    backend = patch_store_result(RedisBackend(app=app, url=redis.url))
    backend.expires = timedelta(hours=1)
    backend.mark_as_done("id", 1)
    assert 3500 < redis.client.ttl("celery-task-meta-id") <= 3600


def test_a_result_that_is_too_large_raises_celerys_error(app):
    backend = patch_store_result(RedisBackend(app=app, url=app.conf.result_backend))
    backend._MAX_STR_VALUE_SIZE = 100
    with pytest.raises(BackendStoreError, match="too large"):
        backend.store_result("id", "x" * 100, "SUCCESS")


def test_a_method_that_a_library_has_wrapped_is_not_bypassed(app):
    backend = patch_store_result(RedisBackend(app=app, url=app.conf.result_backend))
    backend.set = wrapper = Mock(wraps=backend.set, __wrapped__=backend.set)
    backend.store_result("id", 1, "SUCCESS")
    assert wrapper.call_count == 1


def test_a_large_state_does_not_pass_through_a_script(app, start_redis):
    server, large = start_redis(), "x" * 100_000
    backend = patch_store_result(RedisBackend(app=app, url=server.url))
    backend.store_result("id", large, "PROGRESS")
    assert "cmdstat_evalsha" not in server.client.info("commandstats")
    assert store_first_state(backend, backend.get_key_for_task("id"), "small", 0) in ("", b"")
    backend.store_result("id", 1, "STARTED")
    assert backend.get_state("id") == "STARTED"
    for result in (large, 1, large + "y"):
        backend.store_result("id", result, "SUCCESS")
    assert backend.get_result("id") == large
