"""Fixtures for the dashboard server and the browser."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from celery import Celery
from selenium.webdriver import Chrome

from celery_strategies.admin import connect
from celery_strategies.broker.store import Store
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.web.browser import DashboardPage, DashboardServer, start_browser


@pytest.fixture(scope="session")
def browser() -> Iterator[Chrome]:
    browser = start_browser()
    yield browser
    browser.quit()


@pytest.fixture(scope="session")
def shared_dashboard(
    session_redis: RedisServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[DashboardServer]:
    """The server that most tests share. Its history persists between tests."""
    settings = {"broker_url": session_redis.url}
    dashboard = DashboardServer(tmp_path_factory.mktemp("web"), session_redis.url, settings)
    yield dashboard
    dashboard.close()


@pytest.fixture
def dashboard(shared_dashboard: DashboardServer, redis: RedisServer) -> DashboardServer:
    """The shared server, once its cached snapshot no longer shows the previous test's data."""
    seconds, microseconds = redis.client.time()

    def is_current() -> bool:
        with urlopen(f"{shared_dashboard.address}api/overview", timeout=20) as response:
            return json.load(response)["now_ms"] > seconds * 1000 + microseconds / 1000

    wait_until(is_current, "the dashboard has a new snapshot", interval=0.1)
    return shared_dashboard


@pytest.fixture
def start_dashboard(app: Celery, tmp_path: Path) -> Iterator[Callable[..., DashboardServer]]:
    """Start a server for the test's app, with the given command-line options."""
    dashboards = []

    def start(*options: str, **kwargs: Any) -> DashboardServer:
        settings = app.conf.changes
        dashboards.append(
            DashboardServer(tmp_path, settings["broker_url"], settings, *options, **kwargs)
        )
        return dashboards[-1]

    yield start
    for dashboard in dashboards:
        dashboard.close()
        print(dashboard.log_file.read_text())


@pytest.fixture
def open_page(
    browser: Chrome, dashboard: DashboardServer, start_dashboard: Callable[..., DashboardServer]
) -> Iterator[Callable[..., DashboardPage]]:
    """Return a factory of page objects. The test fails if the browser logs an error."""
    browser.get_log("browser")
    yield lambda address: DashboardPage(browser, address)
    errors = DashboardPage(browser, "").get_console_errors()
    browser.get("about:blank")
    assert errors == []


@pytest.fixture
def page(open_page: Callable[..., DashboardPage], dashboard: DashboardServer) -> DashboardPage:
    """A page object for the dashboard."""
    return open_page(dashboard.address)


@pytest.fixture
def store(app: Celery) -> Iterator[Store]:
    with connect(app) as store:
        yield store
