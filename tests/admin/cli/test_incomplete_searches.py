"""A search says how many jobs it could not read in full, and no text is cut inside a character."""

from __future__ import annotations

import json

import pytest

from celery_strategies import Client, JobSelector
from celery_strategies.broker.models import ExceptionDetails, QueueOptions
from celery_strategies.worker.execution.failures import _shorten

LEFT_OUT = {"arguments cut short": 4, "arguments hidden": 1}


@pytest.fixture
def documents(app):
    """Publish one job that matches 4711, one that does not, and five that may."""
    for argument in (
        4711,
        12,
        list(range(4420, 4720)),
        ["Dear customer, " * 80, 4711],
        [[[[4711]]]],
    ):
        app.send_task("work", (argument,), countdown=600)
    app.send_task("work", ("47112",), argsrepr="('4711...',)", countdown=600)
    app.send_task("work", (4711,), argsrepr="<secret>", countdown=600)


def test_a_list_counts_the_jobs_that_meet_the_other_conditions(documents, command):
    assert "Left out 4 jobs that may match: arguments cut short" in command(
        "jobs list --arguments 4711"
    )
    page = json.loads(command("jobs list --arguments 4711 --json"))
    assert len(page["jobs"]) == 1
    assert page["left_out"] == LEFT_OUT
    for other in ("--task other", "--tenant other"):
        assert "Left out" not in command(f"jobs list --arguments 4711 {other}")


@pytest.mark.parametrize("is_classified", [False, True])
@pytest.mark.parametrize("verb", ["cancel", "delete", "run-now", "move --to other --create"])
def test_a_change_its_question_and_its_dry_run_count_them(
    documents, command, store, fake_worker, verb, is_classified
):
    if is_classified:
        fake_worker()
        store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    line = f"jobs {verb} --arguments 4711"
    assert "4 jobs would be skipped: arguments cut short" in command(line, exit_code=1)
    for option in ("--dry-run", "--force"):
        result = json.loads(command(f"{line} {option} --json"))
        assert (result["changed"], result["skipped"]) == (1, LEFT_OUT)


def test_failed_jobs_are_counted_too(documents, command, store, fake_worker):
    worker = fake_worker()
    while job := worker.fetch():
        store.keep_failed(job.tag, ExceptionDetails("ValueError", _shorten("x" * 200, 100), ""))
    assert "7 jobs that may match: reason cut short" in command("jobs failures --reason timeout")
    assert json.loads(command("jobs failures --arguments 4711 --json"))["left_out"] == LEFT_OUT
    assert json.loads(command("jobs retry --arguments 4711 -f --json"))["skipped"] == LEFT_OUT
    assert "only jobs that are failed" in command("jobs failures --state waiting", exit_code=1)


def test_a_job_of_protocol_1_may_have_any_task(app, send, command):
    app.conf.task_protocol = 1
    send("a")
    assert command("jobs delete --task work -f") == "0 jobs deleted\n1 job skipped: task unknown\n"


@pytest.mark.parametrize("character", ["\u00e9", "\u3042", "\U0001f600"])
def test_long_arguments_of_a_kept_job_end_with_a_whole_character(app, make_worker, character):
    worker = make_worker(strategies_history=10)
    for padding in range(4):
        app.send_task("work", ("x" * padding + character * 600 + " 4711",))
    worker.drain()
    page = Client(app).list_jobs(JobSelector(task="work", states=["succeeded"]))
    assert [job.arguments[-7:] for job in page.jobs] == [character + "... {}"] * 4
    assert Client(app).list_jobs(JobSelector(arguments="4711")).left_out == {
        "arguments cut short": 4
    }


def test_long_names_in_the_statistics_end_with_a_whole_character(app, make_worker, redis):
    @app.task(name="\u3042" * 100, shared=False)
    def fail():
        raise ValueError

    worker = make_worker(strategies_fair_share=True)
    fail.apply_async(headers={"fair_key": "acme"})
    redis.client.lpush("jobs", redis.client.lpop("jobs").replace("acme", "\u3042" * 200))
    worker.drain()
    queue = Client(app).get_snapshot().get_queue("jobs")
    assert list(queue.activity_by_task) == ["\u3042" * 66]
    assert {name: usage.failures for name, usage in queue.usage.tenants.items()} == {
        "_~c051c02f7d11ded4c3ba1f11": 1
    }
