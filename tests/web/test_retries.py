"""The dashboard shows why jobs are retried."""

from __future__ import annotations


def test_a_task_that_only_retries_needs_attention_and_its_jobs_show_why(app, client, make_worker):
    @app.task(name="hook", shared=False, autoretry_for=(TimeoutError,))
    def hook():
        raise TimeoutError("no <b>reply</b>")

    worker = make_worker()
    worker.drain()
    ids = [hook.delay().id for _ in range(4)]
    worker.drain()
    assert "hook keeps being retried" in client.read()
    assert "attempt 1 raised TimeoutError: no <b>reply</b>" in client.read("jobs?task=hook")
    assert "Last error TimeoutError" in client.read(f"job?id={ids[0]}")
