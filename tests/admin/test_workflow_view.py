"""Any member of a workflow leads to all the others."""

from __future__ import annotations

import pytest
from celery import chain, chord, group

from celery_strategies import Client, JobSelector, setup

#: Each has the jobs a to e.
SHAPES = {
    "chain": chain,
    "group": group,
    "chord": lambda a, b, c, d, e: chord([a, b, c, d], e),
    "chord in a chain": lambda a, b, c, d, e: chain(a, chord([b, c], d), e),
    "chain that ends with a group": lambda a, b, c, d, e: chain(a, b, group(c, d, e)),
    "group of chains": lambda a, b, c, d, e: group(a | b, c | d, e),
    "chord of chains": lambda a, b, c, d, e: chord([a | b | c, d], e),
    "chord and a chain": lambda a, b, c, d, e: chain(group(a, b), c, d, e),
    "two chords": lambda a, b, c, d, e: chain(group(a, b), group(c, d), e),
    "chord and a group": lambda a, b, c, d, e: chord([a | b, c], group(d, e)),
    "chord in a group": lambda a, b, c, d, e: group(chord([a, b], c), d, e),
    "chord in a chord": lambda a, b, c, d, e: chord([chord([a, b], c), d], e),
    "group in a chain in a group": lambda a, b, c, d, e: group(chain(a, group(b, c), d), e),
}


@pytest.fixture
def client(app):
    setup(app, tenant=lambda _: "acme")
    app.conf.update(strategies_keep_succeeded=100, task_ignore_result=False)
    app.tasks["again"].ignore_result = False
    return Client(app)


@pytest.fixture(params=SHAPES)
def publish(app, request):
    def publish(names: str) -> None:
        SHAPES[request.param](*(app.tasks["again"].si(name, 1) for name in names)).apply_async()

    return publish


def find_workflow(client, name):
    [job] = client.list_jobs(JobSelector(arguments=name)).jobs
    return JobSelector(root_id=job.workflow_id)


def test_each_member_leads_to_all_others_also_after_retries(client, publish, make_worker, clock):
    publish("abcde")
    publish("vwxyz")
    page = client.list_jobs(find_workflow(client, "a"))
    assert len(page.jobs) + len(page.later_steps) == 5
    make_worker().run_for(clock, 6)
    for name in "abcde":
        page = client.list_jobs(find_workflow(client, name))
        assert sorted(job.arguments[2] for job in page.jobs) == list("abcde")
        assert not page.later_steps


def test_one_cancel_ends_a_workflow_and_no_other(client, publish, make_worker, clock, log):
    publish("abcde")
    publish("vwxyz")
    client.cancel(find_workflow(client, "a"))
    make_worker().run_for(clock, 6)
    assert set(log.wait(10)) == set("vwxyz")


def test_the_commands_print_the_workflow_and_its_later_steps(app, client, command):
    result = chord(
        [app.tasks["add"].si(1, 1) for _ in range(2)], app.tasks["work"].si("x" * 5000)
    )()
    assert f"workflow   {result.parent.id}" in command(f"explain {result.parent[0].id}")
    assert command(f"jobs list --root-id {result.parent.id}").endswith("Not published yet: work\n")
