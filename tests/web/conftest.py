"""A page in a browser, and queues to look at."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from selenium.webdriver import Chrome

from celery_strategies.admin.connect import reach
from celery_strategies.broker.store import Store
from tests.support.redis_server import RedisServer
from tests.web.browser import Reader, Site, start_browser


@pytest.fixture(scope="session")
def browser() -> Iterator[Chrome]:
    browser = start_browser()
    yield browser
    browser.quit()


@pytest.fixture(scope="session")
def shared_site(
    session_redis: RedisServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    """The page that most tests share. Its history goes on from one to the next."""
    settings = {"broker_url": session_redis.url}
    site = Site(tmp_path_factory.mktemp("web"), session_redis.url, settings)
    yield site
    site.close()


@pytest.fixture
def site(shared_site: Site, redis: RedisServer) -> Site:
    """The page, with nothing in Redis."""
    return shared_site


@pytest.fixture
def start_site(app: Celery, tmp_path: Path) -> Iterator[Callable[..., Site]]:
    """Serve the page of the test's app, with the options of the command."""
    sites = []

    def start(*options: str, **more: Any) -> Site:
        settings = app.conf.changes
        sites.append(Site(tmp_path, settings["broker_url"], settings, *options, **more))
        return sites[-1]

    yield start
    for site in sites:
        site.close()
        print(site.log_file.read_text())


@pytest.fixture
def read(
    browser: Chrome, site: Site, start_site: Callable[..., Site]
) -> Iterator[Callable[..., Reader]]:
    """Look at a page: ``read(address)``. The browser must have nothing to complain about."""
    browser.get_log("browser")
    yield lambda address: Reader(browser, address)
    errors = Reader(browser, "").errors()
    browser.get("about:blank")
    assert errors == []


@pytest.fixture
def page(read: Callable[..., Reader], site: Site) -> Reader:
    """Somebody who looks at the page."""
    return read(site.address)


@pytest.fixture
def store(app: Celery) -> Iterator[Store]:
    with reach(app) as store:
        yield store
