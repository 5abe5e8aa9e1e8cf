"""Make the pictures of the page, from a shop with two busy workers: ``python docs/pictures.py``.

With the name of a folder, it takes all views there, on a phone and a desktop, light and dark, for you to look at.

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
from tests.web.browser import Reader, Site, start_browser  # noqa: E402

TENANTS = {"whale": 40, "minnow": 3, "acme": 8, "globex": 8, "initech": 5, "hooli": 2, "stark": 2}
CHANGES = (
    {
        "action": "pause",
        "queue": "reports",
        "tenant": "stark",
        "value": {"until": 1000 * time.time() + 3_600_000},
    },
    {"action": "limit", "queue": "reports", "tenant": "hooli", "value": {"to": 1}},
    {"action": "weight", "queue": "reports", "tenant": "whale", "value": {"weight": 2}},
)
VIEWS = (
    ("now", "now"),
    ("tenants", "tenants&queue=reports"),
    ("job", "job={job}"),
    ("tenant", "tenants&queue=reports&tenant=whale"),
    ("letters", "letters"),
    ("changes", "changes"),
    ("simulator", "simulator"),
)
SCHEMES = ("light", "dark")
SIZES = {"": (1280, 860), "-phone": (400, 860)}


def main(folder: Path, seconds: float, is_for_pages: bool) -> None:
    """Have people publish for some seconds, and take pictures: those of the pages here, or all."""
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
        site = stack.enter_context(closing(Site(home, redis.url, settings, "--arguments", env=ann)))
        shop = Shop(app)
        stack.callback(shop.close)
        time.sleep(seconds / 2)
        for change in CHANGES:
            steer(site, change)
        app.send_task("reports.old", ("a",), queue="exports")
        time.sleep(seconds / 2)
        for scheme in SCHEMES[: 1 if is_for_pages else 2]:
            browser = start_browser()
            stack.callback(browser.quit)
            page = Reader(browser, site.address)
            scheme_of = [{"name": "prefers-color-scheme", "value": scheme}]
            browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": scheme_of})
            for size, (width, height) in list(SIZES.items())[: 1 if is_for_pages else 2]:
                screen = {"width": width, "height": height, "deviceScaleFactor": 1}
                browser.execute_cdp_cmd(
                    "Emulation.setDeviceMetricsOverride", {**screen, "mobile": width < 500}
                )
                for name, view in VIEWS[: 3 if is_for_pages else None]:
                    page.open(view.format(job=shop.newest))
                    time.sleep(2)  # Curves come a moment later.
                    browser.save_screenshot(str(folder / f"{name}{size}-{scheme}.png"))
            print(*page.errors(), sep="\n")


def steer(site: Site, change: dict[str, Any]) -> None:
    """Change something as the page does."""
    headers = {"Content-Type": "application/json", "X-Strategies": "page"}
    urlopen(Request(f"{site.address}steer", json.dumps(change).encode(), headers)).close()


class Shop(Thread):
    """Customers who order more than two workers can do."""

    def __init__(self, app: Any) -> None:
        super().__init__()
        self.app, self.is_open, self.newest = app, True, ""
        self.start()

    def run(self) -> None:
        chance = random.Random(1)
        while self.is_open:
            (tenant,) = chance.choices(list(TENANTS), list(TENANTS.values()))
            result = self.app.tasks["work"].apply_async(
                (tenant, chance.uniform(0.5, 3)),
                queue=chance.choice(("alerts", "reports", "reports", "reports", "exports")),
                priority=chance.choice((0, 1, 2)),
                headers={"fair_key": tenant},
            )
            self.newest = result.id if tenant == "whale" else self.newest
            time.sleep(0.03)

    def close(self) -> None:
        """Have no more customers."""
        self.is_open = False
        self.join()


if __name__ == "__main__":
    folder = Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "docs" / "pictures"
    main(folder, 40, is_for_pages=len(sys.argv) == 1)
