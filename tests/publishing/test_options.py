"""A tenant function sees the same options of a call, however the job is published."""

from __future__ import annotations

import pytest
from celery import chain, chord, group

from celery_strategies import BacklogFullError

OPTIONS = {"user_id": 42, "countdown": 0, "expires": 60, "shadow": "net.Backup", "priority": 1}
CALLS = {
    "task": lambda add: add.apply_async(**OPTIONS),
    "by name": lambda add: add.app.send_task("add", **OPTIONS),
    "apply": lambda add: add.apply(**OPTIONS),
    "signature": lambda add: add.s().set(**OPTIONS).delay(),
    "member": lambda add: group(add.s().set(**OPTIONS), add.s().set(**OPTIONS)).delay(),
    "group": lambda add: group(add.s(), add.s()).apply_async(**OPTIONS),
    "chain": lambda add: chain(add.s().set(**OPTIONS), add.s().set(**OPTIONS)).delay(),
    "chord": lambda add: chord([add.s().set(**OPTIONS)], add.si().set(**OPTIONS)).delay(),
    "whole chord": lambda add: chord([add.s()], add.si()).apply_async(**OPTIONS),
    "options of a chord": lambda add: chord([add.s()], add.si()).set(**OPTIONS).delay(),
    "group in a chain": lambda add: (group(add.s(), add.s()) | add.si()).apply_async(**OPTIONS),
    "stamped": lambda add: stamp(add.s().set(**OPTIONS)).delay(),
}


def stamp(signature):
    signature.stamp(release="1.2")
    return signature


@pytest.mark.parametrize("mode", ["published", "limited", "eager"])
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.filterwarnings("ignore::celery.exceptions.AlwaysEagerIgnored")
def test_a_tenant_function_sees_only_the_options_that_celery_does_not_know(make_app, call, mode):
    seen = []
    app = make_app(
        strategies_fair_share=lambda job: seen.append(job.options),
        strategies_max_backlog=10 if mode == "limited" else None,
        task_always_eager=mode == "eager",
        result_backend="cache+memory://",
    )
    CALLS[call](app.tasks["add"])
    assert seen
    assert seen == [{"user_id": 42}] * len(seen)


def test_a_group_is_refused_as_a_whole_for_the_tenant_in_its_options(broker, make_app):
    app = make_app(
        strategies_fair_share=lambda job: job.options.get("user_id"), strategies_max_backlog=3
    )
    with pytest.raises(BacklogFullError, match="tenant '42'"):
        group(app.tasks["add"].s().set(user_id=42) for _ in range(4)).delay()
    assert not broker.get_messages()
