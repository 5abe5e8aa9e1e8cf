"""Take the documentation's dashboard screenshots, with busy workers: ``python docs/pictures.py``.

Given a directory, it saves every page there for review: phone and desktop, light and dark.

Needs redis-server, chromium and chromedriver.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread

ROOT = Path(__file__).resolve().parent.parent
sys.path[0] = str(ROOT)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate()

from celery import Celery, Task, chord  # noqa: E402

from celery_strategies.admin import Actor, Client, JobSelector  # noqa: E402
from tests.admin.web.browser import DashboardPage, DashboardServer, start_browser  # noqa: E402
from tests.support.redis_server import RedisServer, free_port  # noqa: E402
from tests.support.worker import Worker  # noqa: E402

LONG_NAME = "consolidated-international-shipping-and-logistics-holdings-europe-west"
#: The tenants, with their shares of the load.
TENANTS = {"globex": 24, "initech": 8, "hooli": 6, "stark": 3, LONG_NAME: 3}
TENANTS.update({f"customer-{number}": 1 for number in range(101, 131)})
#: The queue, the share of the load, the mean run time, and the error that some jobs raise.
TASKS = {
    "shop.emails.send_receipt": (
        "emails",
        30,
        0.3,
        ConnectionError("smtp.example refused the connection"),
    ),
    "shop.reports.build": ("reports", 25, 1, TimeoutError("the query took longer than 30 s")),
    "shop.search.reindex": ("reports", 4, 1, None),
    "shop.alerts.notify": ("alerts", 10, 0.1, None),
    "shop.integrations.accounting.export_monthly_statements_to_ledger": (
        "exports",
        5,
        2,
        KeyError("vat_id"),
    ),
}
#: The long jobs of the heavy tenant: how many it publishes at once, after how many other jobs, and their run time.
HEAVY_JOBS, HEAVY_AFTER, HEAVY_SECONDS = 4, (1500, 2300, 3100), 600
WORKERS = {"web1@shop": "alerts,emails,reports", "web2@shop": "reports,exports"}
PAGES = {
    "overview": "",
    "failures": "failures",
    "job": "job?id={waiting}",
    "jobs": "jobs",
    "failed-jobs": "jobs?state=failed",
    "failed-job": "job?id={failed}",
    "timeline": "job?id={retried}",
    "workflow": "jobs?workflow_id={workflow}",
    "slowest": "jobs?sort=slowest",
    "cancelled": "jobs?state=cancelled",
    "queue": "queue?name=reports",
    "tenant": "tenant?name=acme",
    "task": "task?name=shop.reports.build",
    "worker": "worker?name=web1@shop",
    **{name: name for name in ("queues", "tasks", "workers", "limits", "audit-log", "simulator")},
    "tenants": "tenants?period=10 min",
}
DOCUMENTED_PAGES = ("overview", "tenants", "failed-jobs", "job", "timeline")
SIZES = {"": (1280, 830), "-phone": (390, 1300)}
#: Long enough to fill the charts, and for the heavy tenant to crowd out the others.
LOAD_SECONDS = 240


def make_app(settings: dict[str, object]) -> Celery:
    """Return an app whose tasks sleep, and now and then fail."""
    app = Celery("shop")
    app.conf.update(settings)
    for name, (_, _, seconds, error) in TASKS.items():

        def run(order: int, seconds: float = seconds, error: Exception | None = error) -> None:
            time.sleep(seconds * random.uniform(0.5, 1.5))
            if error and order % 25 == 0:
                raise type(error)(*error.args)

        app.task(name=name)(run)

    @app.task(name="shop.reports.export_everything")
    def export_everything() -> None:
        time.sleep(HEAVY_SECONDS)

    @app.task(name="shop.payments.charge", bind=True)
    def charge(task: Task, order: int) -> None:
        time.sleep(random.uniform(1, 3))
        if task.request.retries < 2:
            raise task.retry(exc=TimeoutError("the bank has not replied"), countdown=1)

    return app


def publish(app: Celery, stop: Event) -> None:
    """Publish waves of short jobs, while a heavy tenant takes more and more of the slots."""
    rng, order = random.Random(1), 0
    while not stop.wait(0.05 if order % 300 < 200 else 0.1):
        order += 1
        for _ in range(HEAVY_JOBS if order in HEAVY_AFTER else 0):
            app.send_task("shop.reports.export_everything", headers={"fair_key": "acme"})
        [tenant] = rng.choices(list(TENANTS), list(TENANTS.values()))
        [task] = rng.choices(list(TASKS), [share for _, share, _, _ in TASKS.values()])
        app.tasks[task].apply_async(
            (order,),
            queue=TASKS[task][0],
            countdown=3600 if order % 97 == 0 else None,
            headers={"fair_key": tenant},
        )


def make_changes(app: Celery) -> None:
    """Do what an operator would."""
    control = Client(app, Actor("ann", "command"))
    control.pause(queue="reports", tenant="stark", duration=3600)
    control.pause(task="shop.search.reindex")
    control.set_limit(queue="reports", tenant="hooli", to=1)
    control.set_weight(2, queue="reports", tenant="globex")
    options = {"queue": "alerts", "headers": {"fair_key": "globex"}}
    charge = app.tasks["shop.payments.charge"]
    members = [
        charge.si(4711 + number).set(countdown=3600 * (number // 2), **options)
        for number in range(4)
    ]
    chord(members, app.tasks["shop.emails.send_receipt"].si(1)).delay()
    control.cancel(JobSelector(queue="emails", states=["scheduled"]))


def find_job_ids(app: Celery) -> dict[str, str]:
    """Return the ids of a job that cannot start, a failed one, a retried one, and its workflow."""
    jobs = Client(app)
    waiting = jobs.list_jobs(JobSelector(queue="reports", tenant="stark", states=["paused"]))
    failed = jobs.list_jobs(JobSelector(error="TimeoutError"))
    retried = jobs.list_jobs(JobSelector(task="*.charge", states=["succeeded"])).jobs[0]
    return {
        "retried": retried.id,
        "workflow": retried.workflow_id,
        "waiting": waiting.jobs[-1].id,
        "failed": failed.jobs[0].id,
    }


def take_pictures(page: DashboardPage, app: Celery, folder: Path, docs_only: bool) -> None:
    """Save the documented pages, or all pages in all variants."""
    browser = page.browser
    for size, (width, height) in list(SIZES.items())[: 1 if docs_only else None]:
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        for scheme in ("light",) if docs_only else ("light", "dark"):
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
            ids = find_job_ids(app)
            for name in DOCUMENTED_PAGES if docs_only else PAGES:
                page.open(PAGES[name].format(**ids))
                browser.save_screenshot(str(folder / f"{name}{size}-{scheme}.png"))
            if not docs_only:
                page.open("jobs?tenant=stark&state=paused")
                page.tick("stark")
                page.click("Move")
                page.wait_for_text("which queue")
                browser.save_screenshot(str(folder / f"dialog{size}-{scheme}.png"))
    print(*page.get_console_errors(), sep="\n")


def take_picture_of_example(folder: Path) -> None:
    """Save the overview of the example, in the middle of its third flood."""
    port = free_port()
    command = [sys.executable, ROOT / "example_project/run.py", "--dashboard", f"--port={port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as example:
        try:
            example.stdout.readline()
            with start_browser("--hide-scrollbars") as browser:
                screen = {"width": 1280, "height": 680, "deviceScaleFactor": 1, "mobile": False}
                browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
                time.sleep(72)
                browser.get(f"http://127.0.0.1:{port}/")
                browser.save_screenshot(str(folder / "example.png"))
        finally:
            example.terminate()


def main(folder: Path, docs_only: bool) -> None:
    """Generate load, then take the screenshots."""
    folder.mkdir(exist_ok=True)
    take_picture_of_example(folder)
    with ExitStack() as stack:
        home = Path(stack.enter_context(TemporaryDirectory()))
        redis = stack.enter_context(closing(RedisServer(home, keep=True)))
        settings = {
            "broker_url": redis.url,
            "task_default_queue": "reports",
            "result_backend": redis.url,
            "strategies_fair_share": True,
            "strategies_history": 1000,
        }
        app = make_app(settings)
        for name, queues in WORKERS.items():
            worker = Worker(
                *(home, redis.url, settings, queues, "-n", name),
                pool="threads",
                slots=8,
                project="docs.pictures",
            )
            stack.enter_context(closing(worker))
        # The dashboard shows the app's name in the commands that it suggests.
        (home / "shop.py").write_text("from docs.pictures import app")
        command = ("-m", "celery", "-A", "shop", "strategies", "web", "--arguments")
        dashboard = DashboardServer(home, redis.url, settings, command=command)
        stack.enter_context(closing(dashboard))
        stop = Event()
        publisher = Thread(target=publish, args=(app, stop))
        publisher.start()
        stack.callback(publisher.join)
        stack.callback(stop.set)
        time.sleep(LOAD_SECONDS / 2)
        make_changes(app)
        time.sleep(LOAD_SECONDS / 2)
        browser = stack.enter_context(start_browser("--hide-scrollbars"))
        take_pictures(DashboardPage(browser, dashboard.address), app, folder, docs_only)


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs" / "pictures", not sys.argv[1:])
else:  # The workers load this module as their project.
    app = make_app(json.loads(os.environ["TEST_PROJECT"])["settings"])
