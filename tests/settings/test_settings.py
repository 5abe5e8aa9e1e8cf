"""What a configuration may say, under which names, and what it means."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Queue

from celery_strategies import settings as settings_module
from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.settings import RULES, Settings, load


def tenant(publication: object) -> str:
    return "acme"


# -- values ----------------------------------------------------------------------------------------


def test_without_settings_there_are_defaults() -> None:
    assert load({}) == load({f"strategies_{name}": None for name in RULES}) == Settings()


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("strategy", "MaxLen", "max_len"),
        ("strategy", "Round-Robin", "round_robin"),
        ("ranks", {"a": 1, "b": -3}, {"a": 1, "b": -3}),
        ("ranks", [("a", 1), ("b", 2), ("a", 3)], {"a": 3, "b": 2}),
        ("priority_levels", 10, 10),
        ("priority_levels", {"a": 1, "b": 10}, {"a": 1, "b": 10}),
        ("pool", "gevent", "gevent"),
        ("polling_interval", 1, 1.0),
        ("single_active_consumer", ["a", "b"], ("a", "b")),
        (
            "limits",
            {
                "tasks": {"proj.call": {"rate": "100/m", "burst": 10}},
                "tenants": {"*": {"to": 5}, 7: {"to": 1, "rate": "0.5/s"}},
            },
            {
                "tasks": {"proj.call": {"every": 600, "burst": 10}},
                "tenants": {"*": {"most": 5}, "7": {"most": 1, "every": 2000}},
                "queues": {},
            },
        ),
        ("fair_share", True, True),
        ("fair_share", tenant, tenant),
        ("fair_key_header", "_schema_name", "_schema_name"),
        ("group_mode", "fifo", "fifo"),
    ],
)
def test_right_values_are_taken(name: str, value: Any, expected: Any) -> None:
    assert getattr(load({f"strategies_{name}": value}), name) == expected


@pytest.mark.parametrize(
    ("name", "value", "rule"),
    [
        ("strategy", "fifo", "must be one of priority, round_robin, max_len, min_len"),
        ("strategy", 3, "must be one of priority, round_robin, max_len, min_len"),
        ("ranks", "a=1", "must be a dict of names and integers"),
        ("priority_levels", 11, "must be an integer from 1 to 10"),
        ("priority_levels", True, "must be an integer from 1 to 10"),
        ("default_priority", "high", "must be an integer from 0 to 9"),
        ("pool", "strategies", "must be one of prefork, threads, solo, asyncio, gevent"),
        ("polling_interval", 0, "must be a number of seconds from 0.001 to 60"),
        ("polling_interval", math.nan, "must be a number of seconds from 0.001 to 60"),
        ("stale_after", 1, "must be a number of seconds from 2 to 3600"),
        ("max_deliveries", -1, "must be an integer of at least 0"),
        ("single_active_consumer", "orders", "must be a list of queue names"),
        ("fair_share", 1, "must be a callable, or where to import one from"),
        ("fair_share", "nowhere:tenant", "cannot be imported: ModuleNotFoundError"),
        ("event_fair_share", True, "must be a callable, or where to import one from"),
        ("fair_key_header", "group", "must be the name of a header that Celery does not use"),
        ("fair_key_header", "", "must be the name of a header that Celery does not use"),
        ("group_mode", "round_robin", "must be one of fifo"),
        ("limits", 5, "must be a dict such as"),
    ],
)
def test_wrong_values_name_setting_value_and_rule(name: str, value: Any, rule: str) -> None:
    with pytest.raises(ImproperlyConfigured) as caught:
        load({f"strategies_{name}": value})
    assert str(caught.value).startswith(f"strategies_{name} = {value!r}: {rule}")


@pytest.mark.parametrize(
    ("conf", "message"),
    [
        ({"ranks": {"a b": 1.5}}, "strategies_ranks['a b'] = 1.5: must be an integer from"),
        ({"ranks": {"": 1}}, "strategies_ranks = '': the name of a queue must not be empty"),
        ({"limits": {"tenant": {}}}, "strategies_limits has no 'tenant'; did you mean 'tenants'?"),
        ({"limits": {"queues": 5}}, "strategies_limits['queues'] = 5: must be a dict of names"),
        ({"limits": {"queues": {"a": 5}}}, "strategies_limits['queues']['a'] = 5: must be a dict"),
        (
            {"limits": {"tasks": {"a": {"two": 5}}}},
            "strategies_limits['tasks']['a'] has no 'two'; did you mean 'to'?",
        ),
        (
            {"limits": {"tasks": {"a": {"to": 0}}}},
            "strategies_limits['tasks']['a']: to = 0: must be an integer of at least 1",
        ),
        (
            {"limits": {"tasks": {"a": {"rate": "10"}}}},
            "strategies_limits['tasks']['a']: rate = '10': must be a rate such as '10/s'",
        ),
        (
            {"limits": {"tasks": {"a": {"to": 1, "burst": 2}}}},
            "strategies_limits['tasks']['a']: burst = 2: needs a rate, too",
        ),
        (
            {"limits": {"tenants": {"a": {"to": 5}}}, "group_mode": "fifo"},
            "strategies_limits['tenants'] = {'a': {'most': 5}}: must not be set together with",
        ),
        (
            {"priority_levels": {"a": 5, "b": 2}, "default_priority": 2},
            "strategies_default_priority = 2: must be below the lowest number of priority levels",
        ),
        (
            {"group_key_header": "fair_key"},
            "strategies_group_key_header = 'fair_key': must differ from strategies_fair_key_header",
        ),
        (
            {"group_mode": "fifo", "fair_share": True},
            "strategies_group_mode = 'fifo': must not be set together with strategies_fair_share",
        ),
    ],
)
def test_wrong_parts_and_pairs_are_named(conf: dict[str, Any], message: str) -> None:
    with pytest.raises(ImproperlyConfigured) as caught:
        load({f"strategies_{name}": value for name, value in conf.items()})
    assert str(caught.value).startswith(message)


def test_a_path_may_lead_into_the_current_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "their_tenancy.py").write_text("def tenant(publication):\n    return 'acme'\n")
    monkeypatch.chdir(tmp_path)
    for path in ("their_tenancy:tenant", "their_tenancy.tenant"):
        function = load({"strategies_fair_share": path}).fair_share
        assert callable(function)
        assert function(None) == "acme"
    del sys.modules["their_tenancy"]


def test_the_command_line_wins() -> None:
    conf = {"strategies_strategy": "max_len", "strategies_ranks": {"a": 1, "b": 2}}
    settings = load(conf, strategy="min-len", ranks=["b=-6", "x=y=0"], consumer_priority=3)
    assert settings == Settings("min_len", {"a": 1, "b": -6, "x=y": 0}, consumer_priority=3)
    with pytest.raises(ImproperlyConfigured, match=r"^--rank = 'a': must be QUEUE=N"):
        load({}, ranks=["a"])
    with pytest.raises(ImproperlyConfigured, match=r"^--strategy = 'fifo': must be one of"):
        load({}, strategy="fifo")


# -- names -----------------------------------------------------------------------------------------


def conf_of(config: dict[str, Any], namespace: str | None = None) -> Any:
    app = Celery("proj", set_as_current=False)
    app.config_from_object(config, namespace=namespace)
    return app.conf


@pytest.mark.parametrize(
    ("spelling", "namespace"),
    [
        ("strategies_ranks", None),
        ("STRATEGIES_RANKS", None),
        ("CELERY_STRATEGIES_RANKS", None),
        ("CELERY_STRATEGIES_RANKS", "CELERY"),
        ("STRATEGIES_RANKS", "CELERY"),
        ("PROJ_STRATEGIES_RANKS", "PROJ"),
    ],
)
def test_a_setting_has_three_spellings_and_a_namespace(
    spelling: str, namespace: str | None
) -> None:
    assert load(conf_of({spelling: {"a": 1}}, namespace)).ranks == {"a": 1}


@pytest.mark.parametrize("namespace", [None, "CELERY"])
def test_two_spellings_must_agree(namespace: str | None) -> None:
    one, other = "STRATEGIES_STRATEGY", "CELERY_STRATEGIES_STRATEGY"
    assert load(conf_of({one: "max_len", other: "MaxLen"}, namespace)).strategy == "max_len"
    assert load(conf_of({one: None, other: "max_len"}, namespace)).strategy == "max_len"
    with pytest.raises(ImproperlyConfigured, match=f"{one} and {other} are two spellings"):
        load(conf_of({one: "max_len", other: "min_len"}, namespace))


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("namespace", [None, "CELERY"])
def test_what_code_sets_hides_the_file(namespace: str | None, is_read: bool) -> None:
    conf = conf_of({"CELERY_STRATEGIES_RANKS": {"a": 1}}, namespace)
    if is_read:
        assert conf.task_acks_late is False
    conf.strategies_ranks = {"b": 2}
    assert load(conf).ranks == {"b": 2}
    conf.strategies_ranks = None
    assert load(conf).ranks == {}


@pytest.mark.parametrize(
    ("spelling", "namespace", "meant"),
    [
        ("strategies_rank", None, "strategies_ranks"),
        ("CELERY_STRATEGIES_POLL", "CELERY", "CELERY_STRATEGIES_POOL"),
        ("Strategies_Ranks", None, "Strategies_ranks"),
        ("strategies_xyzzy", None, "the strategies settings are strategies_strategy, strategies_r"),
    ],
)
def test_an_unknown_name_is_an_error(spelling: str, namespace: str | None, meant: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=f"^{spelling} is not a setting; .*{meant}"):
        load(conf_of({spelling: 1}, namespace))


def test_what_is_no_setting_is_left_alone() -> None:
    others = {"celery_strategies": settings_module, "strategies_helpers": settings_module}
    assert load(conf_of({**others, "MY_STRATEGIES_RANKS": 1})) == Settings()
    # In a Django settings module, names without the namespace belong to the project.
    assert load(conf_of({"STRATEGIES_ENABLED": True}, "CELERY")) == Settings()


# -- priorities ------------------------------------------------------------------------------------


def test_a_queue_has_the_levels_that_come_closest_to_it() -> None:
    queue = Queue("a", max_priority=4)
    assert Settings().levels("a") is None
    assert Settings(priority_levels=3).levels("a") == 3
    assert Settings(priority_levels=3).levels(queue) == 5
    assert Settings(priority_levels={"a": 2}).levels(queue) == 2
    assert Settings().levels(Queue("a", queue_arguments={"x-max-priority": 255})) == 10
    with pytest.raises(ImproperlyConfigured, match=r"^x-max-priority of queue 'a' = -1: must"):
        Settings().levels(Queue("a", max_priority=-1))


def test_a_worker_reads_its_own_levels_and_those_of_stock_producers() -> None:
    assert Settings().steps("a") == (0, 3, 6, 9)
    assert Settings().steps("a", priority_steps=[0, 5]) == (0, 5)
    assert Settings(priority_levels=3).steps("a") == (0, 1, 2, 3, 6, 9)
    assert Settings(priority_levels=10).steps("a") == tuple(range(10))


def test_each_setting_has_a_rule() -> None:
    assert set(vars(Settings())) == set(RULES)
