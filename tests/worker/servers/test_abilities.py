"""A server works, or is refused with the true reason. What counts is what it can do, not the version it reports."""

from __future__ import annotations

import json
import re

import pytest

from celery_strategies.broker.probe import UnsupportedServer
from celery_strategies.broker.scripts import PATHS, read_source
from tests.support.redis_server import IS_KVROCKS
from tests.support.waiting import wait_until

needs_kvrocks = pytest.mark.skipif(not IS_KVROCKS, reason="run by `tox -e kvrocks`")


def deny(*rules):
    return ("--user", "default", "on", "nopass", "~*", "&*", "+@all", *rules)


def remove(*commands):
    return tuple(word for command in commands for word in ("--rename-command", command, ""))


#: The server's options, and what the refusal says.
REFUSED = [
    pytest.param(options, texts, id=name, marks=needs_kvrocks if "strict" in name else ())
    for name, (options, *texts) in {
        "ACL without EVAL": (deny("-eval"), "our Lua scripts", "ACL LOG"),
        "ACL without EVALSHA": (deny("-evalsha"), "our Lua scripts", "ACL LOG"),
        "ACL without TIME": (deny("-time"), "refuses TIME,", "ACL LOG"),
        "ACL without our keys": (deny("resetkeys", "~jobs*", "~_kombu*"), "and keys", "ACL LOG"),
        "no EVAL": (remove("EVAL"), "our Lua scripts", "with Lua scripts"),
        "no TIME": (remove("TIME"), "refuses TIME,", "renamed commands"),
        "too old": (remove("GETDEL", "HRANDFIELD"), "refuses GETDEL, HRANDFIELD,", "Redis 6.2"),
        "cluster without slots": (("--cluster-enabled", "yes"), "redis-cluster://"),
        "strict keys": (
            ("--lua-strict-key-accessing", "yes"),
            "set lua-strict-key-accessing to no",
        ),
    }.items()
]


def assert_refused(start_worker, command, *texts):
    worker = start_worker(wait=False)
    assert worker.wait() == 1
    assert "Traceback" not in worker.log()
    [error] = [each for each in json.loads(command("doctor --json", 1)) if each["is_error"]]
    for text in texts:
        assert text in worker.log()
        assert text in f"{error['message']} {error['hint']}"


@pytest.mark.parametrize(("options", "texts"), REFUSED)
def test_the_worker_and_doctor_say_why_a_server_is_refused(
    app, start_redis, start_worker, command, options, texts
):
    app.conf.broker_url = start_redis(*options).url
    assert_refused(start_worker, command, *texts)


def test_a_database_of_a_cluster_is_refused(app, start_redis, start_worker, command):
    app.conf.broker_url = start_redis("--cluster-enabled", "yes").url.removesuffix("0") + "1"
    assert_refused(start_worker, command, "redis-cluster://")


def test_a_database_that_the_server_lacks_is_refused(app, start_redis, start_worker, command):
    app.conf.broker_url = start_redis("--databases", "1").url.removesuffix("0") + "1"
    assert_refused(start_worker, command, "broker_url names database 1, which the server lacks")


def test_a_sentinel_with_the_url_of_a_server_is_refused(
    app, start_redis, start_worker, command, tmp_path
):
    (config := tmp_path / "sentinel.conf").touch()
    app.conf.broker_url = start_redis(str(config), "--sentinel", keep=False).url
    assert_refused(start_worker, command, "sentinel://")


def test_a_server_that_starts_after_the_worker_is_refused_too(app, start_redis, start_worker):
    server = start_redis(*remove("GETDEL"))
    server.stop()
    worker = start_worker(broker_url=server.url, wait=False)
    wait_until(lambda: "Cannot connect" in worker.log())
    server.start()
    assert worker.wait() == 1
    assert "the server refuses GETDEL," in worker.log()


@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        pytest.param(deny("-info"), ["server"], id="no INFO"),
        pytest.param(deny("-client"), ["polling"], id="no CLIENT"),
        pytest.param(deny("-bzpopmin"), ["polling"], id="no BZPOPMIN"),
        pytest.param((), ["polling", "network outages"], id="Kvrocks", marks=needs_kvrocks),
    ],
)
def test_a_server_without_optional_commands_runs_jobs(
    app, start_redis, start_worker, send, log, command, options, warnings
):
    app.conf.update(broker_url=start_redis(*options).url, strategies_fair_share=True)
    worker = start_worker()
    send("now", tenant="a")
    log.wait(1)
    send("later", tenant="b", countdown=0.2)
    assert log.wait(2) == ["now", "later"]
    assert [each["check"] for each in json.loads(command("doctor --json"))] == warnings
    assert worker.end() == 0
    assert "ERROR" not in worker.log()


@pytest.mark.parametrize(
    "options",
    [deny("-psubscribe"), remove("PSUBSCRIBE"), deny("resetchannels", "&shop:*")],
    ids=["ACL", "renamed", "another pattern"],
)
def test_doctor_says_how_to_do_without_psubscribe(
    app, start_redis, start_worker, send, log, command, options
):
    app.conf.broker_url = start_redis(*options).url
    app.conf.broker_transport_options = {"global_keyprefix": "shop:"}
    [finding] = json.loads(command("doctor --json", 1))
    assert "refuses PSUBSCRIBE" in finding["message"]
    assert "worker_enable_remote_control" in finding["hint"]
    app.conf.worker_enable_remote_control = False
    start_worker()
    send("a")
    log.wait(1)
    assert json.loads(command("doctor --json")) == []


def test_doctor_accepts_an_acl_that_names_kombus_pattern(app, start_redis, command):
    rules = deny("resetchannels", "&shop:*", "&shop:/0.celery.pidbox")
    app.conf.broker_url = start_redis(*rules).url
    app.conf.broker_transport_options = {"global_keyprefix": "shop:"}
    assert json.loads(command("doctor --json")) == []


def test_the_error_of_dragonfly_gets_its_flag_as_a_hint():
    error = UnsupportedServer("our Lua scripts", "script tried accessing undeclared key, key: a")
    assert "--default_lua_flags=allow-undeclared-keys" in error.hint


def test_the_probe_tries_every_command_of_a_workers_scripts():
    paths = [path for path in PATHS.values() if path.parent.name != "admin"]
    sources = "".join(path.read_text() for path in paths)
    used = set(re.findall(r"(?:call|call_list)\(\s*'([A-Z]+)'", sources))
    assert len(used) > 40
    # Scripts do without INFO and PUBSUB, and rename only a damaged key.
    assert used - set(re.findall("[A-Z]+", read_source("probe"))) == {"INFO", "PUBSUB", "RENAME"}
