"""The dashboard shows progress as a bar, and marks the jobs that have yielded."""

from __future__ import annotations

import re

import pytest

from celery_strategies.broker.constants import COUNTED_AT_FIELD
from tests.support.progress import STATE, set_checkpoint

pytestmark = pytest.mark.usefixtures("patient_backend")


def get_bars(client, path):
    """Return the percentage of each bar of a page, by the job that its label names."""
    pattern = r'<progress value="(\d+)" max="100" aria-label="Progress of job (\w+)"'
    return {name: int(value) for value, name in re.findall(pattern, client.get(path).text)}


@pytest.fixture
def jobs(app, redis, send, fake_worker):
    for name in ("export", "upload", "yielded", "new"):
        send("a", task_id=name, expires=None if name == "new" else 0.001)
    set_checkpoint(redis, "export", 0)
    set_checkpoint(redis, "yielded", 0.42, yielded_ago=3)
    app.backend.store_result("upload", {"done": 3, "total": 4, "to": "ann@example.com"}, "<b>UP")
    worker = fake_worker()
    worker.fetch(0)
    worker.fetch(1)


@pytest.mark.usefixtures("jobs")
def test_lists_and_the_page_of_a_job_have_labelled_bars(client):
    assert get_bars(client, "jobs") == {"export": 0, "upload": 75, "yielded": 42}
    assert get_bars(client, "worker?name=web1") == {"export": 0, "upload": 75}
    assert get_bars(client, "job?id=yielded") == {"yielded": 42}
    assert get_bars(client, "job?id=new") == {}
    text = client.read("jobs")
    assert "75 % <b>UP" in text
    assert "waiting yielded" in text
    assert "expired" not in text


@pytest.mark.usefixtures("jobs")
def test_the_row_of_a_long_job_keeps_its_cancel_button_after_a_yield(client):
    links = re.findall(r'hx-get="([^"]*cancel[^"]*selected[^"]*)"', client.get("jobs").text)
    assert set(re.findall(r"\bid=(\w+)", " ".join(links))) == {"export", "upload", "yielded"}


@pytest.mark.usefixtures("jobs")
def test_neither_a_state_nor_metadata_is_shown_even_with_arguments(build_client):
    client = build_client(show_arguments=True)
    assert "Checkpoint 16 bytes" in client.read("job?id=yielded")
    pages = "".join(client.get(path).text for path in ("jobs", "job?id=yielded", "job?id=upload"))
    assert STATE.decode() not in pages
    assert "ann@" not in pages


@pytest.mark.usefixtures("jobs")
def test_pages_say_that_the_result_backend_could_not_be_read(app, client, redis):
    redis.client.set(app.backend.get_key_for_task("upload"), "{")
    assert "Could not read the result backend for 1 job" in client.read("jobs")
    assert "Progress unknown" in client.read("job?id=upload")


def test_the_page_of_a_task_counts_its_yields(client, make_worker, redis, store):
    make_worker().drain()
    redis.client.hset(
        store.keys.stats("jobs")[0],
        mapping={"yielded::work": 3, COUNTED_AT_FIELD: 1000 * redis.client.time()[0] - 1000},
    )
    assert "Yields 3 in 10 min" in client.read("task?name=work")
