"""Succeeded jobs, and the search for arguments."""

from __future__ import annotations

import pytest

SETTING = "only if strategies_history is set"


@pytest.fixture
def succeeded(send, make_worker):
    worker = make_worker(strategies_history=10)
    send("548", task_id="wanted")
    send("15480", task_id="other")
    worker.drain()


def test_succeeded_jobs_have_a_tab_and_a_page_but_no_column(client, succeeded):
    assert "Succeeded 2 kept" in client.read("jobs")
    rows = client.read_rows("jobs?state=succeeded")
    assert [row.split()[:4] for row in rows] == [
        ["work", name, "jobs", "succeeded"] for name in ("other", "wanted")
    ]
    page = client.read("job?id=wanted")
    assert "succeeded Delete The job has succeeded on " in page
    assert " Succeeded 20" in page
    assert "1 job deleted" in client.post("change-jobs?verb=delete&scope=selected&id=wanted")
    for path in ("queues", "queue?name=jobs"):
        assert "state=succeeded" not in client.get(path).text


def test_without_the_setting_a_search_of_the_history_names_it(build_client):
    client = build_client(show_arguments=True)
    assert SETTING not in client.read("jobs")
    assert SETTING in client.read("jobs?state=cancelled")
    assert SETTING in client.read("jobs?state=succeeded")
    assert SETTING in client.read("jobs?arguments=548")


def test_hidden_arguments_cannot_be_searched(client, succeeded):
    assert 'name="arguments"' not in client.get("jobs").text
    for path in ("jobs?arguments=548", "change-jobs?verb=delete&scope=all&arguments=548"):
        assert "only on a dashboard with --arguments" in client.read(path, 400)


def test_a_job_is_found_by_typing_its_arguments(succeeded, start_dashboard, open_page):
    page = open_page(start_dashboard("--arguments").address)
    page.open("jobs")
    page.wait_for_text("15480")
    page.fill("arguments", "work 548\n")
    page.wait_for_text(r"^(?!.*15480).*wanted")
    page.click("wanted")
    page.wait_for_text("The job has succeeded on")
