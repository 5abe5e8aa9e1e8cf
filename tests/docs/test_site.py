"""The pages become a site in which every link works, and whose search finds what people look for."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from tests.support.waiting import wait_until
from tests.support.worker import ROOT
from tests.web.browser import start_browser

ANSWERS = {
    "multi-tenant": "fair-share",
    "noisy neighbour": "fair-share",
    "rate limit": "rate-limit",
    "dead letter": "dead-letters",
    "visibility timeout": "duplicates",
    "duplicates": "duplicates",
    "priority queue": "priority",
    "Kubernetes": "kubernetes",
    "Valkey": "redis",
}
RESULTS = "return [...document.querySelectorAll('.md-search-result__item > a:first-child')].map(a => a.pathname)"


@pytest.mark.slow
def test_the_search_finds_each_answer(tmp_path):
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path]
    subprocess.run(build, cwd=ROOT, check=True)
    files = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), files) as server, start_browser() as browser:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            for words, page in ANSWERS.items():
                browser.get(f"http://127.0.0.1:{server.server_port}/?q={words}")
                found = wait_until(lambda: browser.execute_script(RESULTS), f"results for {words}")
                assert f"/how-to/{page}/" in found[:3], words
        finally:
            server.shutdown()
