"""The commands and the job pages show a job's ``shadow`` name beside its task."""

from __future__ import annotations

import json

import pytest


@pytest.mark.parametrize("state", ["waiting", "failed", "succeeded"])
def test_a_job_is_shown_with_its_shadow_name(app, make_worker, command, client, state):
    task = "fail" if state == "failed" else "work"
    job = app.send_task(task, ["a"], shadow="<b>net.Backup")
    worker = make_worker(strategies_history=10)
    if state != "waiting":
        worker.drain()
    name = f"{task} (<b>net.Backup)"
    assert name in command(f"jobs list --state {state} --task {task}")
    assert command(f"explain {job.id}").startswith(f"{name} in jobs ")
    assert json.loads(command(f"explain {job.id} --json"))["job"]["shadow"] == "<b>net.Backup"
    for page in (f"jobs?state={state}", f"job?id={job.id}"):
        assert name in client.read(page).replace("net. ", "net.")  # A line may break there.
        assert "<b>net" not in client.get(page).text
    assert "Backup" not in command("tasks")


def test_the_history_drops_the_shadow_name_of_a_private_task(app, make_worker, command):
    @app.task(name="reset", keep_failed=False, shared=False)
    def reset(token):
        pass

    job = reset.apply_async(["secret"], shadow="reset secret")
    make_worker(strategies_history=10).drain()
    assert command(f"explain {job.id}").startswith("reset in jobs has succeeded")


def test_a_list_shortens_a_long_shadow_name_and_omits_a_useless_one(app, command):
    for shadow in ("x" * 90, "work"):
        app.send_task("work", ["a"], task_id=shadow[0], shadow=shadow)
    assert command("jobs list").count("(") == command("jobs list").count(f"({'x' * 40}...)") == 1
    assert f"({'x' * 90})" in command("explain x")
