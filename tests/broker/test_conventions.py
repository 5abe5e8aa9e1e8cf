"""Rules for the broker's sources that the linters cannot check."""

from __future__ import annotations

import re

import pytest

from celery_strategies.broker import scripts
from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.functions import Functions
from celery_strategies.broker.models import DeliveryTag, LimitId, QueueOptions, SubqueueId
from celery_strategies.broker.scripts import PRODUCER_SCRIPTS, load_script, read_source
from celery_strategies.contrib.topics import store as topics_store
from celery_strategies.settings import LimitRule
from tests.support.worker import ROOT


@pytest.mark.parametrize("name", sorted(name for name in scripts.PATHS if name[0] != "_"))
def test_a_script_states_its_contract_and_begins_with_a_harmless_write(name):
    for section in ("ARGV", "Returns", "Safe to repeat"):
        assert f"\n-- {section}: " in read_source(name)
    assert not re.search(r"\bkeys\[", load_script(name).source), "a key's name cannot be computed"
    if name in scripts.READING_SCRIPTS:
        return
    first_call = re.search(r"redis\.call\(.*", load_script(name).source)[0]
    command = "LPUSHX" if name in PRODUCER_SCRIPTS else "DEL"
    assert first_call.startswith(f"redis.call('{command}', KEYS[#KEYS]")


def find_state(source: str) -> list[str]:
    """Return the lines of a Lua module that would carry something from one call of a function to the next."""
    code = re.sub(r"--.*", "", source)
    functions = r"(?ms)^(?:local )?function .*?^end$|^  \w+ = function\(.*?^  end,$"
    top_level = re.sub(functions, "", code)
    of_one_call = r"\b(?:ARGV|KEYS|this_call|key_root)\b|\b(?:redis|keys)\.|\bclock\.[a-z]|\bcall\("
    found = [line for line in top_level.splitlines() if re.search(of_one_call, line)]
    # luacheck forbids shadowing, so these names mean the same in the whole file.
    names = "|".join(", ".join(re.findall(r"(?m)^local ([\w, ]+?)(?: =|$)", top_level)).split(", "))
    assignment = rf"^ +(?:[\w.\[\]]+, )*(?:{names})(?:[.\[,][^={{]*)? =(?!=)(?!.*,$)"
    change = rf"{assignment}|table\.(?:insert|remove|sort)\((?:{names})\b"
    return found + [line for line in code.splitlines() if re.search(change, line)]


def test_modules_keep_nothing_between_calls_but_key_names():
    paths = [path for name, path in scripts.PATHS.items() if name[0] == "_"]
    assert len(paths) > 30
    found = {path.stem: find_state(path.read_text()) for path in paths if path.stem != "_prelude"}
    assert {name: lines for name, lines in found.items() if lines} == {
        "_selection": ["  descriptions[input] = queues"]
    }


@pytest.mark.parametrize(
    "source",
    [
        "local now = clock.now_ms",
        "local names = {\n  prefix = ARGV[1],\n}",
        "local left = 100\nfunction m.spend()\n  left = left - 1\nend",
        "local seen = {}\nfunction m.see(id)\n  id, seen[id] = 1, true\nend",
        "local m = {}\nfunction m.stop()\n  m.has_stopped = true\nend",
        "local seen = {}\nfunction m.see(id)\n  table.insert(seen, id)\nend",
    ],
)
def test_state_in_a_module_is_found(source):
    assert find_state(source)


@pytest.fixture
def replace_ack(monkeypatch):
    """Return a function that replaces the text of ``ack.lua``. Bundles are not cached during the test."""
    monkeypatch.setattr(scripts, "_load_bundle", scripts._load_bundle.__wrapped__)
    monkeypatch.setattr(scripts, "load_script", load_script.__wrapped__)
    return lambda body: monkeypatch.setattr(
        scripts, "read_source", lambda file: body if file == "ack" else read_source(file)
    )


@pytest.mark.parametrize(
    "name", ["constants.LOCK_TLL_MS", "models.Placement.BACK", "kombu_names.sepp", "keys.wokers"]
)
def test_a_script_with_a_misspelled_name_cannot_be_loaded(name, replace_ack):
    replace_ack(f"local keys = require('keys')\nreturn {name}")
    with pytest.raises((AttributeError, KeyError), match=name.rpartition(".")[2]):
        scripts.load_script("ack")


def test_a_script_with_a_key_that_lacks_an_argument_cannot_be_loaded(replace_ack):
    replace_ack("return keys.subqueues(ids.broadcast_queue(ARGV[2], 0))")
    with pytest.raises(ValueError, match="does not fit the template"):
        scripts.load_script("ack")


def test_only_the_broker_and_the_features_send_redis_commands():
    command = re.compile(
        r"connection\.(execute|pipeline|send_nowait)\(|run_script\(|(?<!admin)\.client\b"
    )
    sources = (ROOT / "celery_strategies").rglob("*.py")
    senders = (path for path in sources if command.search(path.read_text()))
    folders = (path.relative_to(ROOT).parts[1:] for path in senders)
    packages = {parts[1] if parts[0] == "contrib" else parts[0] for parts in folders}
    # testing has a server.
    assert packages == {"broker", "cluster", "deduplication", "resumable", "stats", "testing"}


def test_the_documentation_describes_every_key():
    page = (ROOT / "docs" / "contributing" / "redis-keys.md").read_text()
    names = [
        re.match(r"(?:\{<queue>\}:)?(\w+)", template)[1]
        for template in (*scripts.get_templates().values(), topics_store.KEY)
    ]
    assert len(names) > 15
    assert [name for name in names if not re.search(rf"\| `(\{{q\}}:)?{name}[:`]", page)] == []


@pytest.mark.parametrize(
    "value",
    [
        DeliveryTag("a:b", 3, 1_700_000_000_000_001),
        LimitId.for_task("queue:crm[a:b]"),
        LimitId.for_queue("tenant:{a}"),
        LimitId.for_tenant("a:b", "c:d"),
        LimitId.for_selection("jobs", "*"),
        SubqueueId(),
        SubqueueId(None, LimitId.for_task("crm")),
        SubqueueId("task:crm"),
        QueueOptions("key", queue_limit=LimitRule(0), tenant_limits={"a": LimitRule(2, 0.5, 3)}),
    ],
    ids=repr,
)
def test_parsing_reverses_encoding(value):
    assert type(value).parse(value.encode()) == value


def test_a_script_cannot_use_a_constant_that_has_no_literal(monkeypatch, replace_ack):
    replace_ack("return constants.LOCK_TTL_MS")
    monkeypatch.setattr("celery_strategies.broker.constants.LOCK_TTL_MS", [2000])
    with pytest.raises(TypeError, match=r"cannot use the value \[2000\]"):
        scripts.load_script("ack")


def test_a_running_worker_keeps_the_scripts_of_its_release(monkeypatch):
    """An upgrade in place replaces the files, and a script may first be needed at the worker's shutdown."""
    read_source("heartbeat")
    monkeypatch.setattr("pathlib.Path.read_text", lambda *_, **__: "-- another release")
    assert read_source("unregister").startswith("-- Settle")


@pytest.mark.parametrize("with_functions", [False, True])
@pytest.mark.parametrize(
    ("arguments", "file", "code"),
    [
        (("fetch", "worker", 0, "", "priority", "no number"), "fetch", "tonumber(call_number)"),
        (("heartbeat", "worker", "", 0, "{}", "", ""), "_registration", "history.max_jobs > 0"),
    ],
)
def test_a_lua_error_names_its_file_and_line(fleet, with_functions, arguments, file, code):
    fleet.heartbeat("worker")
    store = fleet.store
    store.functions = Functions(store.connection, store.keys) if with_functions else None
    line = read_source(file).partition(code)[0].count("\n") + 1
    with pytest.raises(ResponseError, match=f"{file}.lua:{line}: attempt to compare"):
        store.run_script(*arguments)
