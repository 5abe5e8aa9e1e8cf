"""Helpers that run the dashboard server and drive it with headless Chromium."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from selenium.common.exceptions import StaleElementReferenceException, WebDriverException
from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

from tests.support.redis_server import free_port
from tests.support.waiting import wait_until
from tests.support.worker import project_environment

OPTIONS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"),
)


def start_browser(*options: str) -> Chrome:
    """Start Chromium. End it with ``quit()``."""
    programs = shutil.which("chromium"), shutil.which("chromedriver")
    assert all(programs), "these tests need: apt-get install chromium chromium-driver"
    settings = ChromeOptions()
    settings.binary_location = programs[0]
    for option in (*OPTIONS, *options, *(("--no-sandbox",) if os.geteuid() == 0 else ())):
        settings.add_argument(option)
    settings.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    browser = Chrome(settings, Service(programs[1]))
    browser.set_window_size(1280, 900)
    return browser


class DashboardServer:
    """A running ``celery strategies web`` process."""

    def __init__(
        self,
        folder: Path,
        log_url: str,
        settings: Mapping[str, Any],
        *options: str,
        env: Mapping[str, str] | None = None,
        command: tuple[str, ...] = (),
    ) -> None:
        self.address = f"http://127.0.0.1:{free_port()}/"
        self.log_file = folder / "web.log"
        port = self.address.split(":")[2].strip("/")
        celery = ("-m", "celery", "-A", "tests.support.project", "strategies", "web")
        with self.log_file.open("a") as log:
            self.process = subprocess.Popen(
                [sys.executable, *(command or celery), "--port", port, *options],
                cwd=folder,
                env={
                    **project_environment(log_url, settings),
                    "PYTHONUNBUFFERED": "1",
                    **(env or {}),
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            wait_until(self.is_ready, "the page is served")
        except AssertionError:
            self.close()
            raise

    def is_ready(self) -> bool:
        log = self.log_file.read_text()
        assert self.process.poll() is None, log
        return "http://" in log

    def close(self) -> None:
        self.process.terminate()
        self.process.wait(20)


class DashboardPage:
    """A page object for the dashboard."""

    def __init__(self, browser: Chrome, address: str) -> None:
        self.browser, self.address = browser, address

    def open(self, view: str = "overview") -> None:
        self.browser.get("about:blank")
        self.browser.get(f"{self.address}#{view}")

    def get_text(self) -> str:
        """Return what the page shows, without line breaks."""
        try:
            return " ".join(self.browser.find_element(By.TAG_NAME, "body").text.split())
        except StaleElementReferenceException:
            return ""

    def wait_for_text(self, pattern: str) -> re.Match[str]:
        """Wait until the page shows a text."""
        try:
            return wait_until(lambda: re.search(pattern, self.get_text()), interval=0.1)
        except AssertionError:
            raise AssertionError(f"{pattern!r} is not in: {self.get_text()}") from None

    def find(self, selector: str, text: str = "") -> WebElement:
        """Return the first element that has a text in it."""

        def find_match() -> WebElement | None:
            found = self.browser.find_elements(By.CSS_SELECTOR, selector)
            return next((element for element in found if text in element.text), None)

        try:
            return wait_until(find_match, f"{selector} with {text!r}", interval=0.1)
        except StaleElementReferenceException:
            return self.find(selector, text)

    def click(self, text: str, where: str = "") -> None:
        """Press a button, or follow a link. *where* selects the table row that contains this text."""
        for _ in range(20):
            row = self.find("tr[id]", where) if where else self.browser
            try:
                found = row.find_elements(By.CSS_SELECTOR, "button, a")
                return next(element for element in found if element.text == text).click()
            except (StopIteration, WebDriverException):  # The page has just changed.
                continue
        raise AssertionError(f"no {text!r} to press in: {self.get_text()}")

    def confirm_dialog(self, button: str, **fields: str) -> None:
        """Fill in the open dialog, and press its button."""
        for name, value in fields.items():
            self.find(f"dialog input[name={name}]").send_keys(value)
        self.find("dialog #confirm", button).click()

    def get_console_errors(self) -> list[str]:
        """Return script errors and Content Security Policy violations."""
        found = [entry["message"] for entry in self.browser.get_log("browser")]
        # HTTP errors are expected: the dashboard displays them.
        return [message for message in found if "Failed to load resource" not in message]
