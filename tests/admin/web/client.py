"""Request the dashboard's pages without a browser, and read their text."""

from __future__ import annotations

import html
import re
from typing import Any, ClassVar

from flask import Flask
from jinja2.bccache import Bucket, BytecodeCache
from werkzeug.test import TestResponse

CSRF_HEADERS = {"X-Strategies": "1"}


def get_text(markup: str) -> str:
    """Return the text of some HTML, without the definitions in the footer."""
    markup = re.sub(r"<footer.*", "", markup, flags=re.DOTALL)
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", markup)).split())


class SharedBytecodeCache(BytecodeCache):
    """Compile each template once for all tests, although each has its own Flask app."""

    compiled: ClassVar[dict[str, bytes]] = {}

    def load_bytecode(self, bucket: Bucket) -> None:
        bucket.bytecode_from_string(self.compiled.get(bucket.key, b""))

    def dump_bytecode(self, bucket: Bucket) -> None:
        self.compiled[bucket.key] = bucket.bytecode_to_string()


class DashboardClient:
    """Flask's test client. Each GET sees a snapshot that is newer than what the test has done."""

    def __init__(self, flask_app: Flask) -> None:
        flask_app.jinja_env.bytecode_cache = SharedBytecodeCache()
        self.dashboard = flask_app.extensions["dashboard"]
        self.http = flask_app.test_client()

    def get(self, path: str, **options: Any) -> TestResponse:
        self.dashboard.refresh()
        return self.http.get(f"/{path}", **options)

    def read(self, path: str = "", status: int = 200) -> str:
        """Return the text of a page."""
        response = self.get(path)
        assert response.status_code == status, get_text(response.text)
        return get_text(response.text)

    def read_rows(self, path: str) -> list[str]:
        """Return the text of each row of a page's tables."""
        rows = re.findall(r"<tr id=.*?</tr>", self.get(path).text, flags=re.DOTALL)
        return [get_text(row) for row in rows]

    def post(self, path: str, status: int = 200, **fields: str) -> str:
        """Submit a dialog, and return the text of the reply."""
        response = self.http.post(f"/{path}", data=fields, headers=CSRF_HEADERS)
        assert response.status_code == status, get_text(response.text)
        return get_text(response.text)
