"""Celery's own tasks have the tenant of the calls that they stand for."""

from __future__ import annotations

import pytest
from celery import chord

from celery_strategies import tenant


@pytest.fixture(params=[1, 2], ids="protocol {}".format)
def add(make_app, request):
    return make_app(
        strategies_fair_share=lambda job: (job.args[0], 2),
        strategies_strict=True,
        task_protocol=request.param,
        result_backend="cache+memory://",
    ).tasks["add"]


def test_a_map_has_the_tenant_on_which_its_calls_agree(add, broker):
    add.map(["acme", "acme"]).delay()
    add.starmap(("bolt", number) for number in range(3)).delay()
    add.chunks([("acme", 1), ("acme", 2), ("acme", 3), ("bolt", 1), ("bolt", 2)], 2).apply_async()
    add.map([]).delay()
    acme, bolt, nobody = ("acme", 2), ("bolt", 2), (None, None)
    assert broker.get_tenants() == [acme, bolt, acme, nobody, bolt, nobody]


def test_a_block_decides_for_a_map(add, broker):
    with tenant("coil"):
        add.map(["acme", "bolt"]).delay()
    assert broker.get_tenants() == [("coil", None)]


def test_the_arguments_of_celerys_tasks_are_not_taken_for_a_tenant(add, broker):
    add.app.tasks["celery.accumulate"].delay("a result")
    add.app.tasks["celery.backend_cleanup"].delay()
    add.app.tasks["celery.chord_unlock"].delay("a group id", add.si("acme"))
    assert broker.get_tenants() == [(None, None), (None, None), ("acme", 2)]


def test_a_chord_keeps_all_members_of_a_generator(add, broker):
    chord((add.s(name) for name in "abc"), add.s()).delay()
    assert broker.get_tenants() == [("a", 2), ("b", 2), ("c", 2)]
