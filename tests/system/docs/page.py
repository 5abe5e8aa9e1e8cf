"""Parse a documentation page and execute its code blocks in order.

* A Python block that starts with ``# proj/tasks.py`` is written to that file, and one that starts
  with ``# at the end of proj/tasks.py`` is appended to it. Any other Python block runs in the
  namespace of ``proj.py``, and the settings that it defines are validated.
* A ``console`` block contains commands, prefixed with ``$``, and their expected output, in which
  ``...`` matches anything. Servers keep running until ``^C`` or the end of the page.
* ``pip install`` installs into a new virtual environment, which the rest of the page uses. If the
  ``WHEEL`` environment variable is set, that file is installed instead of the clone.
* ``<!-- new example -->`` begins an example that gets its own directory and Redis server.
* ``tests/system/neighbours`` runs what follows ``<!-- examples with other libraries -->``.

``localhost:6379`` is replaced with the address of the test's Redis server.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import PYTHONPATH, ROOT, STARTUP_TIMEOUT

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
NEW_EXAMPLE = "<!-- new example -->"
OTHER_LIBRARIES = "<!-- examples with other libraries -->"
CLONE = "path/to/celery-strategies"
BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n?|^(\^C)\n?", re.MULTILINE)
#: Commands that run until they are stopped.
SERVER_COMMAND = re.compile(
    r"celery .*\b(worker|exporter|web)\b|\bconsume\.py\b|\bhttp\.server\b|^uvicorn |^flask |\brunserver\b"
)
#: Commands that are safe to poll.
READ_ONLY_COMMAND = re.compile(
    r" strategies (status|tasks|tenants|limits|explain|jobs (list|failures))\b"
)
TIME = re.compile(r"\b\d\d:\d\d:\d\d(,\d+)?")
#: Runs a file in the namespace of proj.py and validates the resulting settings.
RUN_SNIPPET = """
import contextlib, runpy, sys
from celery_strategies.settings import load_settings
known = {}
with contextlib.suppress(ImportError):
    import proj
    known = {name: value for name, value in vars(proj).items() if name[:2] != "__"}
found = runpy.run_path(sys.argv[1], known)
load_settings(found)
if "app" in found:
    load_settings(found["app"].conf)
"""


class Block(NamedTuple):
    """A fenced code block and its line number."""

    language: str
    text: str
    line: int


def parse_blocks(page: Path) -> Iterator[Block]:
    """Yield the blocks of a page."""
    text = page.read_text()
    for match in BLOCK.finditer(text):
        yield Block(match[2], dedent(match[3]), text.count("\n", 0, match.start()) + 1)


def parse_examples(page: Path) -> Iterator[list[Block]]:
    """Yield the blocks of each independent example that needs only the packages of the tests."""
    start = 0
    for text in page.read_text().partition(OTHER_LIBRARIES)[0].split(NEW_EXAMPLE):
        end = start + text.count("\n")
        blocks = [block for block in parse_blocks(page) if start < block.line <= end]
        if any(block.language in ("python", "console") for block in blocks):
            yield blocks
        start = end


def parse_section(page: Path, heading: str) -> list[Block]:
    """Return the blocks between a heading and the next one of the second level."""
    before, after = re.split(rf"(?m)^##? {re.escape(heading)}$", page.read_text())
    start = before.count("\n")
    end = start + after.partition("\n## ")[0].count("\n")
    return [block for block in parse_blocks(page) if start < block.line <= end]


def extract_code(page: Path) -> Iterator[str]:
    """Yield the lines of a page's code blocks, excluding output, and its inline code spans."""
    text = page.read_text()
    for block in parse_blocks(page):
        lines = block.text.replace("\\\n", " ").splitlines()
        yield from (line for line in lines if block.language != "console" or line.startswith("$"))
    yield from re.findall(r"`([^`\n]+)`", BLOCK.sub("", text))


def parse_commands(block: Block) -> Iterator[tuple[str, str]]:
    """Yield ``(command, expected output)`` for a ``console`` block. ``^C`` counts as a command."""
    found = list(COMMAND.finditer(block.text))
    assert found, f"line {block.line}: no command"
    for match, after in zip(found, [*found[1:], None], strict=True):
        end = after.start() if after else len(block.text)
        yield match[1] or match[2], block.text[match.end() : end].strip()


def matches_output(expected: str, output: str) -> bool:
    """Return whether output matches the expected text, ignoring timestamps and whitespace."""
    *parts, output = (
        TIME.sub("TIME", " ".join(text.split())) for text in (*expected.split("..."), output)
    )
    return fnmatchcase(output, "*".join(map(glob.escape, parts)))


class PageRunner:
    """Executes the code blocks of a page in a scratch directory."""

    def __init__(self, directory: Path, server: RedisServer) -> None:
        self.directory, self.address = directory, f"127.0.0.1:{server.port}"
        self.running: list[subprocess.Popen[bytes]] = []
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("PYTEST")},
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": PYTHONPATH,
            # The installed metadata, which has the entry point, may be older than the source.
            "PYTEST_PLUGINS": "celery_strategies_plugins.fixtures",
            "PYTHONUNBUFFERED": "1",
            # Most modules are never imported, so compiling on first import is much faster.
            "PIP_COMPILE": "false",
            # Suppress Celery's warning about running as root.
            "PYTHONWARNINGS": "ignore",
        }
        (directory / "example_project").symlink_to(ROOT / "example_project")

    def run_page(self, page: Path, *, install: bool = True, blocks: Sequence[Block] = ()) -> None:
        """Execute the *blocks* of a page, by default all. Without *install*, use the tests' own packages."""
        for block in blocks or parse_blocks(page):
            if block.language == "python":
                self.write(block, page.name)
            elif block.language == "console":
                for command, output in parse_commands(block):
                    location = f"{page.name}, line {block.line}: {command}"
                    if command == "^C":
                        self.stop(self.running.pop())
                    elif command == ". .venv/bin/activate":
                        self.activate()
                    elif command.startswith("pip install"):
                        if install:
                            self.install(command, location)
                    else:
                        self.run(command, output, location)

    def activate(self) -> None:
        """Restrict later commands to the packages installed in ``.venv``."""
        self.env["PATH"] = os.pathsep.join([str(self.directory / ".venv" / "bin"), os.defpath])
        del self.env["PYTHONPATH"], self.env["PYTEST_PLUGINS"]

    def install(self, command: str, location: str) -> None:
        """Run a pip command against a copy of the working tree."""
        if not (self.directory / ".venv").exists():
            self.run("python3 -m venv .venv", "", location)
            self.activate()
        clone = self.directory / CLONE
        if not clone.exists():
            for name in ("celery_strategies", "celery_strategies_plugins"):
                shutil.copytree(ROOT / name, clone / name)
            for name in (
                "pyproject.toml",
                "setup.cfg",
                "README.md",
                "LICENSE",
            ):
                shutil.copy(ROOT / name, clone)
        self.run(command.replace(CLONE, os.environ.get("WHEEL", CLONE)), "", location)

    def write(self, block: Block, page: str) -> None:
        """Write a Python block to the file that it names, or run it if it names none."""
        name = re.match(r"# (at the end of )?(\S+\.py)\n", block.text)
        file = self.directory / (name[2] if name else "block.py")
        file.parent.mkdir(exist_ok=True)
        before = file.read_text() if name and name[1] else ""
        file.write_text(before + block.text.replace("localhost:6379", self.address))
        if not name:
            self.run(f"python -c '{RUN_SNIPPET}' {file}", "...", f"{page}, line {block.line}")

    def run(self, command: str, expected: str, location: str) -> None:
        """Run a command and check its output. Read-only commands are polled until they match."""
        is_server, ready_marker = SERVER_COMMAND.search(command), ""
        if " worker " in command:
            # INFO shows the ready message, which may follow the first jobs. Mingle takes a second.
            command += " -l INFO --without-mingle --without-gossip"
            ready_marker, expected = " ready.", f"... {expected} ..."
        log = self.directory / f"output-{len(list(self.directory.glob('output-*')))}"
        if is_server:
            self.running.append(self.start(command, log))

        def has_expected_output() -> bool:
            failed = 0 if is_server else wait_for_exit(self.start(command, log), 180)
            has_exited = is_server and self.running[-1].poll() is not None
            text = log.read_text()
            matches = (
                (not failed or "Error:" in expected)
                and ready_marker in text
                and matches_output(expected or "...", text)
            )
            assert matches or not has_exited, "the server will print no more"
            return matches

        timeout = STARTUP_TIMEOUT if is_server or READ_ONLY_COMMAND.search(command) else 0
        try:
            # Matching a long log is expensive, so frequent polls would take CPU from the worker.
            wait_until(has_expected_output, timeout=timeout, interval=0.25)
        except AssertionError:
            raise AssertionError(
                f"{location}\nActual:\n{log.read_text()[-3000:]}\nExpected:\n{expected}"
            ) from None

    def start(self, command: str, log: Path) -> subprocess.Popen[bytes]:
        """Start a command with its output redirected to ``log``."""
        with log.open("w") as output:
            return subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.directory,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                # A test run that a script has started in the background ignores Ctrl-C, and would pass that on.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
            )

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        """Interrupt a process, as Ctrl-C does, and wait for it to exit."""
        process.send_signal(signal.SIGINT)
        wait_for_exit(process)

    def close(self) -> None:
        """Kill the remaining processes without waiting for their jobs."""
        for process in self.running:
            with suppress(ProcessLookupError):  # It has failed to start.
                os.killpg(process.pid, signal.SIGKILL)
            wait_for_exit(process)


def get_anchor(heading: str) -> str:
    """Return the anchor that GitHub and the site give to a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
