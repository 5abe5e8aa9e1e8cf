"""The dashboard shows why jobs are retried, and counts expected exceptions apart."""

from __future__ import annotations

import re
from pathlib import Path

from celery_strategies.admin.web import columns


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
    page = client.read("task?name=hook")
    assert re.search(r"Retries \d+ attempts", page)
    assert "This task keeps being retried" in page


def test_the_page_of_a_task_counts_its_expected_exceptions(app, client, make_worker):
    @app.task(name="reserve", shared=False, throws=(LookupError,))
    def reserve():
        raise LookupError("sold out")

    worker = make_worker()
    reserve.delay()
    worker.drain()
    page = client.read("task?name=reserve")
    assert "Expected exceptions 1 job" in page
    assert "keeps being retried" not in page


def test_each_figure_in_a_template_has_a_definition():
    """Otherwise its page fails, but only once the figure is shown."""
    templates = Path(columns.__file__).with_name("templates").rglob("*.html")
    source = "".join(path.read_text() for path in templates)
    names = set(re.findall(r'\bfigure\("([^"]+)"', source))
    assert "retries" in names
    assert names <= columns.DEFINITIONS.keys()
