"""Take the documentation's dashboard screenshots, with two busy workers: ``python docs/pictures.py``.

Given a directory, it saves every view there for review: phone and desktop, light and dark.

Needs redis-server, chromium and chromedriver.
"""

from __future__ import annotations

import json
import random
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any
from urllib.request import Request, urlopen

ROOT = Path(__file__).resolve().parent.parent
sys.path[0] = str(ROOT)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate()

from tests.support.project import make_app  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.worker import Worker  # noqa: E402
from tests.web.browser import DashboardPage, DashboardServer, start_browser  # noqa: E402

TENANTS = {"whale": 40, "minnow": 3, "acme": 8, "globex": 8, "initech": 5, "hooli": 2, "stark": 2}
CHANGES = (
    {
        "action": "pause",
        "queue": "reports",
        "tenant": "stark",
        "params": {"until_ms": 1000 * time.time() + 3_600_000},
    },
    {"action": "limit", "queue": "reports", "tenant": "hooli", "params": {"to": 1}},
    {"action": "weight", "queue": "reports", "tenant": "whale", "params": {"weight": 2}},
)
VIEWS = (
    ("overview", "overview"),
    ("tenants", "tenants&queue=reports"),
    ("job", "job={job}"),
    ("tenant", "tenants&queue=reports&tenant=whale"),
    ("dead-letters", "dead-letters"),
    ("audit-log", "audit-log"),
    ("simulator", "simulator"),
)
SCHEMES = ("light", "dark")
SIZES = {"": (1280, 860), "-phone": (400, 860)}


def main(folder: Path, seconds: float, docs_only: bool) -> None:
    """Generate load for *seconds*, then take the documentation's screenshots, or all of them."""
    folder.mkdir(exist_ok=True)
    with ExitStack() as stack:
        home = Path(stack.enter_context(TemporaryDirectory()))
        redis = stack.enter_context(closing(RedisServer(home)))
        settings = {
            "broker_url": redis.url,
            "task_default_queue": "reports",
            "strategies_fair_share": True,
            "strategies_priority_levels": 3,
        }
        app = make_app(redis.url, settings)
        for name, queues in {"web1@shop": "alerts,reports", "web2@shop": "reports,exports"}.items():
            worker = Worker(home, redis.url, settings, queues, "-n", name, pool="threads", slots=12)
            stack.enter_context(closing(worker))
        ann = {"LOGNAME": "ann"}
        dashboard = stack.enter_context(
            closing(DashboardServer(home, redis.url, settings, "--arguments", env=ann))
        )
        load = LoadGenerator(app)
        stack.callback(load.close)
        time.sleep(seconds / 2)
        for change in CHANGES:
            post_action(dashboard, change)
        app.send_task("reports.old", ("a",), queue="exports")
        time.sleep(seconds / 2)
        for scheme in SCHEMES[: 1 if docs_only else 2]:
            browser = start_browser()
            stack.callback(browser.quit)
            page = DashboardPage(browser, dashboard.address)
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
            for size, (width, height) in list(SIZES.items())[: 1 if docs_only else 2]:
                screen = {"width": width, "height": height, "deviceScaleFactor": 1}
                browser.execute_cdp_cmd(
                    "Emulation.setDeviceMetricsOverride", {**screen, "mobile": width < 500}
                )
                for name, view in VIEWS[: 3 if docs_only else None]:
                    page.open(view.format(job=load.newest))
                    time.sleep(2)  # Charts render asynchronously.
                    browser.save_screenshot(str(folder / f"{name}{size}-{scheme}.png"))
            print(*page.get_console_errors(), sep="\n")


def post_action(dashboard: DashboardServer, change: dict[str, Any]) -> None:
    """Apply an action through the dashboard's API."""
    headers = {"Content-Type": "application/json", "X-Strategies": "page"}
    urlopen(
        Request(f"{dashboard.address}api/control", json.dumps(change).encode(), headers)
    ).close()


class LoadGenerator(Thread):
    """Publishes more jobs than two workers can run."""

    def __init__(self, app: Any) -> None:
        super().__init__()
        self.app, self.is_running, self.newest = app, True, ""
        self.start()

    def run(self) -> None:
        rng = random.Random(1)
        while self.is_running:
            (tenant,) = rng.choices(list(TENANTS), list(TENANTS.values()))
            result = self.app.tasks["work"].apply_async(
                (tenant, rng.uniform(0.5, 3)),
                queue=rng.choice(("alerts", "reports", "reports", "reports", "exports")),
                priority=rng.choice((0, 1, 2)),
                headers={"fair_key": tenant},
            )
            self.newest = result.id if tenant == "whale" else self.newest
            time.sleep(0.03)

    def close(self) -> None:
        """Stop publishing."""
        self.is_running = False
        self.join()


if __name__ == "__main__":
    folder = Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "docs" / "pictures"
    main(folder, 40, docs_only=len(sys.argv) == 1)
