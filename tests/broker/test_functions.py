"""The frequent scripts run as functions where the server allows it, and as scripts everywhere else."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from kombu import Connection

from celery_strategies.broker import functions
from celery_strategies.broker.connection import ConnectionLost, ResponseError
from celery_strategies.broker.models import QueueSpec, WorkerInfo
from celery_strategies.broker.operations.diagnostics import probe_worker_commands
from celery_strategies.broker.operations.store import OperatorStore, open_store
from tests.broker.fleet import build_message, get_name
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until

OpenStore = Callable[..., OperatorStore]


@pytest.fixture
def server(start_redis: Callable[..., RedisServer]) -> RedisServer:
    server = start_redis(keep=False)
    if server.client.info("server")["redis_version"].startswith("6."):
        pytest.skip("Redis 6.2 has no functions")
    return server


@pytest.fixture
def connect(server: RedisServer) -> Iterator[OpenStore]:
    """Return a function that opens a store with some transport options. Each `sep` gives another library."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(
            closing(open_store(Connection(server.url, transport_options=options)))
        )


def run_job(store: OperatorStore) -> None:
    """Publish, fetch and ack a job."""
    store.heartbeat("worker", WorkerInfo("worker"))
    store.connection.execute("LPUSH", store.keys.kombu_list("jobs"), build_message("job"))
    held = store.fetch("worker", 0, [QueueSpec("jobs")])
    assert held
    assert get_name(held.message) == "job"
    assert store.connection.execute("HLEN", store.keys.records) == 1
    assert store.ack(held.tag)


def get_commands(server: RedisServer, store: OperatorStore) -> set[str]:
    """Run a job, and return which of the commands for scripts and functions that has taken, or tried."""
    server.client.config_resetstat()
    run_job(store)
    names = {name.removeprefix("cmdstat_") for name in server.client.info("commandstats")}
    return {name for name in names if name.startswith(("eval", "fcall", "function"))}


def count_libraries(server: RedisServer) -> int:
    return len(server.client.function_list())


def skip_time(monkeypatch: pytest.MonkeyPatch, seconds: float = functions.RETRY_SECONDS) -> None:
    """Let time pass, by default that between two attempts to load a library."""
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + seconds)


def refuse(
    store: OperatorStore, name: str, error: Exception, monkeypatch: pytest.MonkeyPatch
) -> list[object]:
    """Answer a command with an error, as a proxy might. Return a list that receives the refused commands."""
    execute, attempts = store.connection.execute, list[object]()

    def proxy(*command):
        if command[0] == name:
            attempts.append(command)
            raise error.with_traceback(None)
        return execute(*command)

    monkeypatch.setattr(store.connection, "execute", proxy)
    return attempts


def test_key_prefixes_share_a_library_but_no_keys(server, connect):
    stores = [connect(global_keyprefix=prefix) for prefix in ("a:", "b:")]
    for store in stores:
        run_job(store)
    assert [get_commands(server, store) for store in stores] == [{"fcall"}, {"fcall"}]
    assert count_libraries(server) == 1
    assert server.client.exists("a:strategies:worker:worker", "b:strategies:worker:worker") == 2


@pytest.mark.parametrize("denied", ["-fcall", "-function", "-function|load"])
def test_an_acl_that_forbids_functions_sees_no_attempt(server, connect, denied):
    server.client.execute_command("ACL", "SETUSER", "default", denied)
    store = connect()
    assert get_commands(server, store) == {"eval", "evalsha"}
    assert get_commands(server, store) == {"evalsha"}
    store.delete_functions()
    assert server.client.execute_command("ACL", "LOG") == []


def test_a_worker_goes_on_when_functions_are_forbidden_later(server, connect):
    store = connect()
    run_job(store)
    server.client.execute_command("ACL", "SETUSER", "default", "-fcall")
    run_job(store)
    assert get_commands(server, store) == {"evalsha"}


@pytest.mark.parametrize("error", [ResponseError("not here"), ConnectionLost("closed")], ids=repr)
@pytest.mark.parametrize("refused", ["FUNCTION", "FCALL"])
def test_a_proxy_that_refuses_functions_is_asked_once(connect, monkeypatch, refused, error):
    store = connect()
    attempts = refuse(store, refused, error, monkeypatch)
    run_job(store)  # A command has no second try.
    run_job(store)
    assert len(attempts) == 1


@pytest.mark.parametrize("error", [ResponseError("not here"), ConnectionLost("closed")], ids=repr)
def test_a_worker_goes_on_when_it_fails_over_to_such_a_proxy(connect, monkeypatch, error):
    store = connect()
    run_job(store)
    refuse(store, "FCALL", error, monkeypatch)
    with pytest.raises(type(error)):
        run_job(store)
    run_job(store)


def test_an_error_of_a_function_is_not_taken_for_a_refusal_of_functions(server, connect):
    store = connect()
    run_job(store)
    server.client.config_resetstat()
    with pytest.raises(ResponseError, match="INVALID strategy"):
        store.fetch("worker", 0, [], "unsupported")
    assert "cmdstat_evalsha" not in server.client.info("commandstats")
    assert get_commands(server, store) >= {"fcall"}
    assert get_commands(server, store) == {"fcall"}


def test_the_library_is_loaded_at_once_after_a_restart(server, connect):
    store = connect()
    run_job(store)
    server.client.function_flush()
    server.client.client_kill_filter(_id=store.connection.execute("CLIENT", "ID"))
    with pytest.raises(ConnectionLost):
        run_job(store)
    run_job(store)
    assert get_commands(server, store) == {"fcall"}


def test_the_library_is_loaded_at_once_after_the_caller_has_noticed_the_restart(server, connect):
    store = connect()
    run_job(store)
    server.client.function_flush()
    store.close()  # As the sidecar does, which is usually waiting for a notification.
    run_job(store)
    assert get_commands(server, store) == {"fcall"}


def test_a_deleted_library_is_loaded_again_after_a_while(server, connect, monkeypatch):
    store = connect()
    run_job(store)
    server.client.function_flush()
    run_job(store)
    assert get_commands(server, store) == {"evalsha"}
    skip_time(monkeypatch)
    run_job(store)
    assert get_commands(server, store) == {"fcall"}


@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_full_server_is_drained(server, connect, is_loaded):
    if is_loaded:
        run_job(connect())
    server.client.lpush("jobs", build_message("job"))
    server.client.config_set("maxmemory", 1)
    store = connect()
    store.heartbeat("worker", WorkerInfo("worker"))
    held = store.fetch("worker", 0, [QueueSpec("jobs")])
    assert held
    assert store.ack(held.tag)
    assert ("cmdstat_evalsha" in server.client.info("commandstats")) != is_loaded


@pytest.mark.parametrize(
    ("command", "error"),
    [("REPLICAOF 127.0.0.1 1", "replica"), ("CONFIG SET min-replicas-to-write 1", "NOREPLICAS")],
)
def test_a_function_does_not_start_where_writes_are_refused(server, connect, command, error):
    store = connect()
    run_job(store)
    server.client.execute_command(*command.split())
    client_id = store.connection.execute("CLIENT", "ID")
    with pytest.raises(ResponseError, match=error):
        store.fetch("worker", 0, [QueueSpec("jobs")])
    has_reconnected = store.connection.execute("CLIENT", "ID") != client_id
    assert has_reconnected == (error == "replica")


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("error", ["MISCONF", "NOREPLICAS"])
def test_functions_are_used_soon_after_the_server_has_refused_writes(
    server, connect, monkeypatch, error, is_loaded
):
    store, client = connect(), server.client
    store.ping()
    if is_loaded:
        run_job(store)
    if error == "MISCONF":
        dump = Path(client.config_get("dir")["dir"], client.config_get("dbfilename")["dbfilename"])
        dump.mkdir()
        client.config_set("save", "3600 1000000")
        client.bgsave()
        wait_until(lambda: client.info("persistence")["rdb_last_bgsave_status"] == "err")
    else:
        client.config_set("min-replicas-to-write", 1)
    for _ in range(2):
        with pytest.raises(ResponseError, match=error):
            store.heartbeat("worker", WorkerInfo("worker"))
    client.config_set("save", "", "min-replicas-to-write", 0)
    skip_time(monkeypatch, functions.OUTAGE_RETRY_SECONDS)
    run_job(store)
    assert get_commands(server, store) == {"fcall"}


def test_only_the_newest_versions_keep_their_libraries(server, connect, monkeypatch):
    stores = [connect(sep=f"version {number}") for number in range(functions.MAX_LIBRARIES + 1)]
    for number, store in enumerate(stores):
        monkeypatch.setattr(time, "time", lambda number=number: 1_800_000_000 + number)
        run_job(store)
    assert count_libraries(server) == functions.MAX_LIBRARIES
    assert "evalsha" in get_commands(server, stores[0])
    assert all(get_commands(server, store) == {"fcall"} for store in stores[1:])


def test_deleting_the_libraries_spares_those_of_others(server, connect):
    server.client.function_load("#!lua name=other\nredis.register_function('f', function() end)")
    for sep in "ab":
        run_job(connect(sep=sep))
    connect().delete_functions()
    assert count_libraries(server) == 1


def test_doctor_leaves_no_library(server, connect):
    probe_worker_commands(connect())
    assert count_libraries(server) == 0
