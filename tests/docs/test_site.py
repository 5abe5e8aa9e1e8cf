"""The pages become a site in which every link works, and which has a page for the words that people search with."""

from __future__ import annotations

import json
import runpy
import subprocess
import sys

import pytest

from tests.support.worker import ROOT

ANSWERS = {
    "multi-tenant": "fair-share",
    "noisy neighbour": "fair-share",
    "rate limit": "rate-limit",
    "dead letter": "dead-letters",
    "visibility timeout": "duplicates",
    "duplicate": "duplicates",
    "priority queue": "priority",
    "Kubernetes": "kubernetes",
    "Valkey": "redis",
}


@pytest.fixture(scope="module")
def titles(tmp_path_factory) -> dict[str, str]:
    """Build the site, and return the title under which its search knows each address."""
    folder = tmp_path_factory.mktemp("site")
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", folder]
    subprocess.run(build, cwd=ROOT, check=True)
    index = json.loads((folder / "search" / "search_index.json").read_text())
    return {entry["location"]: entry["title"] for entry in index["docs"]}


@pytest.mark.parametrize("words", ANSWERS)
def test_what_people_search_for_is_in_the_title_of_its_answer(titles, words):
    assert words in titles[f"how-to/{ANSWERS[words]}/"]


def test_the_first_page_leads_to_each_answer_once():
    questions = (ROOT / "docs" / "index.md").read_text().partition("## How do I")[2]
    for page in (ROOT / "docs" / "how-to").iterdir():
        assert questions.count(f"(how-to/{page.name})") == 1, page.name


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text().splitlines()) <= 120


def test_the_links_of_the_readme_work_on_the_package_index():
    for_the_index = runpy.run_path(str(ROOT / ".ci" / "release.py"))["for_the_index"]
    address = "https://example.com/repo"
    text = for_the_index((ROOT / "README.md").read_text(), address, "1.2")
    assert text.count("](") == text.count("](https://") > 10
    assert f"]({address}/raw/v1.2/docs/pictures/order.svg)" in text
    assert f"]({address}/blob/v1.2/docs/tutorial.md)" in text
