"""What docs/operate/jobs.md says about hiding arguments with ``argsrepr``."""

from __future__ import annotations

from celery_strategies import Client


def test_argsrepr_hides_the_arguments_of_a_job(app, command):
    app.tasks["add"].apply_async(["ann", "hunter2"], task_id="a", argsrepr="(hidden)")
    output = command("explain a") + command("jobs list --json")
    assert "(hidden)" in output
    assert "hunter2" not in output


def test_a_retry_needs_its_own_argsrepr(app, make_worker):
    @app.task(bind=True, shared=False)
    def log_in(self, password, options):
        raise self.retry(countdown=60, **options)

    hidden = {"argsrepr": "(hidden)"}
    log_in.apply_async(["hunter2", {}], task_id="once", **hidden)
    log_in.apply_async(["hunter2", hidden], task_id="twice", **hidden)
    make_worker().drain()
    with Client(app) as client:
        assert "hunter2" in client.get_job("once").arguments
        assert "hunter2" not in client.get_job("twice").arguments
