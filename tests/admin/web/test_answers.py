"""The questions of support and on-call that the dashboard answers."""

from __future__ import annotations

import html
import json
import re

import celery
import pytest

from celery_strategies import Client, JobSelector, __version__, setup
from celery_strategies.admin.jobs.waiting_tasks import SAMPLE_SIZE
from celery_strategies.contrib.stats import updater
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def _keep_history(app):
    setup(app)
    app.conf.strategies_history = 10


def read_backlog(client, path):
    data = re.search(r"id=\"plot-backlog\".*data-chart='(.*)'", client.get(path).text)[1]
    return json.loads(data)["lines"][0]["values"]


def test_a_jobs_page_draws_its_runs(app, client, send, make_worker, clock):
    app.tasks["again"].max_retries = None
    send("a", "jobs", "again", 11, task_id="a")
    worker = make_worker()
    worker.run_for(clock, 12)
    page = client.read("job?id=a")
    assert "8 earlier attempts, not kept Attempt 9 retried started 20" in page
    assert re.search(
        rf"Attempt 12 succeeded .* Waited \d+ ms, then ran .* on {worker.name} Succeeded 20", page
    )
    starts = [float(x) for x in re.findall(r'<rect[^>]* x="(.*?)%', client.get("job?id=a").text)]
    assert (len(starts), starts) == (4, sorted(set(starts)))


@pytest.mark.usefixtures("patient_backend")
@pytest.mark.parametrize("keep", [0, 10])
def test_a_return_value_is_shown_on_request_escaped_and_only_with_arguments(
    app, client, build_client, make_worker, keep
):
    app.tasks["add"].apply_async(["<scr", "ipt>"], task_id="a")
    make_worker(strategies_history=keep).drain()
    assert "return-value" not in client.get("job?id=a").text
    assert "only on a dashboard with --arguments" in client.http.get("/return-value?id=a").text
    allowed = build_client(show_arguments=True, read_only=True)
    page = allowed.get("job?id=a").text
    assert "&lt;script" not in page
    [link] = re.findall(r'hx-get="\./(return-value.*?)"', page)
    assert "&#39;&lt;script&gt;&#39;" in allowed.get(html.unescape(link)).text


def test_a_workflow_is_seen_and_cancelled_from_one_member(app, client, send):
    result = celery.chord(
        [app.tasks["add"].si(1, 1) for _ in range(3)], app.tasks["work"].si("a")
    )()
    send("other")
    [link] = re.findall(
        r'href="\./(jobs\?workflow_id.*?)"', client.get(f"job?id={result.parent[1].id[:8]}").text
    )
    assert len(client.read_rows(link)) == 3
    assert link in client.get(f"job?id={result.id}").text
    assert "Waiting 3 " in client.read(f"{link}&state=running")
    assert f"Not published yet work {result.id}" in client.read(link)
    [cancel] = re.findall(r'hx-get="\./([^"]*)">Cancel workflow', client.get(link).text)
    assert "3 jobs cancelled" in client.post(html.unescape(cancel))
    assert ["by ann" in row for row in client.read_rows(link)] == [True] * 3
    assert "Cancelled by ann" in client.read(f"job?id={result.parent[0].id}")


@pytest.mark.usefixtures("patient_backend")
def test_a_failure_that_only_the_backend_has_is_named_without_its_message(app, client):
    app.backend.mark_as_failure("a", KeyError("secret"))
    page = client.read("job?id=a")
    assert "KeyError" in page
    assert "secret" not in page


def test_the_first_characters_of_an_id_that_is_not_kept_are_not_enough(client):
    assert "use the whole id" in client.http.get("/job?id=abcd1234").text


def test_the_overview_says_which_jobs_no_tenants_figures_include(client, send, send_for_tenants):
    send_for_tenants({"acme": 1})
    send("a a", tenant="acme")
    assert "2 jobs not yet classified by tenant" in client.read("")


def test_the_workflow_of_an_id_that_tenants_share_is_that_of_one_tenant(client, send):
    for tenant in ("acme", "bolt"):
        send("a", tenant=tenant, task_id="row-1")
    assert "jobs?workflow_id=row-1&amp;tenant=acme" in client.get("job?id=row-1&tenant=acme").text
    assert 'tenant=acme">Cancel workflow' in client.get("jobs?workflow_id=row-1&tenant=acme").text


def test_the_slowest_jobs_cannot_be_changed_in_bulk(client, send, make_worker):
    send("a")
    make_worker().drain()
    send("b")
    assert len(client.read_rows("jobs?sort=slowest")) == 1
    assert "All matching" not in client.read("jobs?sort=slowest")


@pytest.mark.parametrize("path", ["", "queue?name=jobs"])
def test_the_chart_follows_a_backlog_of_which_no_job_starts(
    app, client, send, make_worker, clock, monkeypatch, path
):
    monkeypatch.setattr(updater, "BACKLOG_INTERVAL", 0)
    sidecar = make_worker().create_sidecar()
    sidecar.run_duties()
    context = sidecar.context
    usage_updater = updater.UsageUpdater(context)

    def report_for_a_minute():
        for _ in range(6):
            usage_updater.finish(context.store)
            clock.advance(10)

    Client(app).pause(queue="jobs")
    for count in (30, 20):
        send("a " * count, priority=count // 5)
        report_for_a_minute()
    Client(app).delete(JobSelector(queue="jobs"))
    report_for_a_minute()
    send("a")
    assert list(dict.fromkeys(read_backlog(client, path))) == [30, 50, 0, 1]


@pytest.mark.parametrize("is_sorted", [False, True])
@pytest.mark.parametrize("count", [3, SAMPLE_SIZE])
def test_a_queue_shows_which_tasks_wait(client, send, send_for_tenants, is_sorted, count):
    for _ in range(count):
        send("a a", tenant="acme")
        send("a", task="late", tenant="acme")
    if is_sorted:
        send_for_tenants({})
    found = re.search(
        r"Backlog by task work (about )?(\d+) jobs late", client.read("queue?name=jobs")
    )
    assert (bool(found[1]), int(found[2])) == (count > 3, pytest.approx(2 * count, rel=0.1))


def test_a_worker_shows_its_release_its_limits_and_that_it_is_stopping(
    client, start_worker, send, log, command
):
    worker = start_worker("jobs", "-n", "web1@shop", "--time-limit=900", slots=2)
    send("a", "jobs", "work", 600, task_id="a")
    log.wait(1)
    page = client.read("worker?name=web1@shop")
    assert f"the main process (pid {worker.process.pid}) and 2 children" in page
    assert f"celery-strategies {__version__}, Celery {celery.__version__}" in page
    assert "soft none, hard 900 s" in page
    worker.begin_shutdown()
    wait_until(lambda: "stopping" in client.read("workers"))
    for path in ("", "worker?name=web1@shop", "job?id=a", "jobs", "queue?name=jobs"):
        assert "stopping" in client.read(path).lower(), path
    assert "stopping" in command("status")


def test_an_outage_ranks_above_advice_which_says_how_to_silence_it(
    app, start_redis, build_client, send, command
):
    app.conf.broker_url = start_redis(
        "--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru", keep=False
    ).url
    app.conf.strategies_silenced_checks = ["versions"]
    app.conf.worker_lost_wait = 60
    send("a")
    checks = [finding["check"] for finding in json.loads(command("doctor --json", 1))]
    assert checks == ["consumers", "eviction", "compatibility"]
    page = build_client().get("").text
    problems, advice = page.split('<details id="advice"')
    assert "has-problems" in problems
    assert ("eviction" in problems, "compatibility" in problems) == (True, False)
    assert 'strategies_silenced_checks = ["versions", "compatibility"]' in advice


def test_the_waits_of_the_overview_a_queue_and_a_throttled_tenant_agree(
    app, client, send, make_worker, clock
):
    app.tasks["rated"].rate_limit = "1/h"
    send("a b c", task="rated", tenant="acme")
    make_worker().run_for(clock, 18)
    for path in ("", "queue?name=jobs", "tenant?name=acme"):
        assert "Wait 18.0 s" in client.read(path)


def test_the_jobs_of_a_dead_worker_are_not_said_to_run_in_no_slots(client, send, fake_worker):
    send("a")
    worker = fake_worker()
    worker.fetch()
    worker.expire_lease()
    assert "Running 1 job 1 on dead workers" in client.read()


def test_axes_have_round_steps_and_links_are_underlined(page):
    page.open()
    labels = page.browser.execute_async_script("""
        const done = arguments[0], labels = [];
        CanvasRenderingContext2D.prototype.fillText = (text) => labels.push(text);
        const chart = document.body.appendChild(document.createElement("div"));
        const line = { label: "p95", color: "blue", style: "line", values: [0, 700], overall: "" };
        chart.dataset.chart = JSON.stringify({ unit: "seconds", times: [0, 600], lines: [line] });
        import("./static/charts.js").then((charts) => { charts.drawCharts(); setTimeout(() => done(labels), 100); });
    """)
    assert {label for label in labels if ":" not in label} == {"0 min", "5 min", "10 min"}
    link = page.browser.find_element("css selector", "#busiest a")
    assert link.value_of_css_property("text-decoration-line") == "underline"
