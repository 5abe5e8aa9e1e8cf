"""What a page names exists, and its links lead somewhere."""

from __future__ import annotations

import re
import runpy
import shlex
from pathlib import Path

import click
import pytest
from celery.bin.celery import celery

from celery_strategies.cli import strategies
from celery_strategies.settings.validators import VALIDATORS
from tests.docs.page import BLOCK, PAGES, code
from tests.support.worker import ROOT

every_page = pytest.mark.parametrize(
    "page", [*PAGES, ROOT / "CONTRIBUTING.md"], ids=lambda page: page.name
)


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.*)$", BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def follow(words: list[str]) -> tuple[click.Command, list[str]]:
    """Return the command that a line calls, and its arguments."""
    command: click.Command = celery
    for place, word in enumerate(words):
        if (
            isinstance(command, click.Group)
            and not word.startswith("-")
            and words[place - 1] != "-A"
        ):
            found = command.get_command(click.Context(command), word)
            assert found, f"there is no command {word}"
            command = found
        elif not isinstance(command, click.Group):
            return command, words[place:]
    return command, []


def options_of(command: click.Command) -> set[str]:
    return {option for param in command.params for option in (*param.opts, *param.secondary_opts)}


@every_page
def test_each_link_leads_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", BLOCK.sub("", page.read_text())):
        if "://" not in target:
            path, _, anchor = target.partition("#")
            file = (page.parent / path) if path else page
            assert file.exists(), target
            assert not anchor or anchor in anchors(file), target


@every_page
def test_each_setting_exists(page: Path) -> None:
    for line in code(page):
        if not line.startswith("Error: "):
            for name in re.findall(
                r"(?<![\w.])(?:CELERY_STRATEGIES|STRATEGIES|strategies)_(\w+)", line
            ):
                assert name.lower() in VALIDATORS, line


@every_page
def test_each_command_and_option_exists(page: Path) -> None:
    commands = [
        command.get_command(click.Context(command), name)
        for command in (celery, strategies)
        for name in command.list_commands(click.Context(command))
    ]
    known = {"--help"}.union(*(options_of(command) for command in commands if command))
    for line in code(page):
        words = (
            shlex.split(line.removeprefix("$ "), comments=True)
            if "celery" in line or line[:2] == "--"
            else []
        )
        if words[:1] == ["celery"]:
            command, arguments = follow(words[1:])
            for word in arguments:
                option = word.partition("=")[0]
                assert not option.startswith("-") or option in {*options_of(command), "--help"}, (
                    line
                )
        elif words and words[0].startswith("--"):
            assert words[0].partition("=")[0] in known, line


@every_page
def test_each_program_of_the_repository_exists(page: Path) -> None:
    for line in code(page):
        for program in re.findall(r"python3? (\w+/\S+\.py)", line):
            assert (ROOT / program).exists(), line


def test_what_a_page_names_in_the_code_is_there() -> None:
    text = (ROOT / "CONTRIBUTING.md").read_text()
    places = re.findall(r"`(\w+)` in `([\w/]+\.(?:py|lua))`", text)
    assert len(places) > 10
    for name, path in places:
        assert re.search(rf"\b{name}\b", (ROOT / "celery_strategies" / path).read_text()), name


def test_the_first_page_leads_to_each_answer_once():
    questions = (ROOT / "docs" / "index.md").read_text().partition("## How do I")[2]
    for page in (ROOT / "docs" / "how-to").iterdir():
        assert questions.count(f"(how-to/{page.name})") == 1, page.name


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text().splitlines()) <= 120


def test_the_links_of_the_readme_work_on_the_package_index():
    make_links_absolute = runpy.run_path(str(ROOT / "tools" / "release.py"))["make_links_absolute"]
    address = "https://example.com/repo"
    text = make_links_absolute((ROOT / "README.md").read_text(), address, "1.2")
    assert text.count("](") == text.count("](https://") > 10
    assert f"]({address}/raw/v1.2/docs/pictures/order.svg)" in text
    assert f"]({address}/blob/v1.2/docs/tutorial.md)" in text
