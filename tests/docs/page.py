"""Read a page of the documentation, and do what it says, in its order.

* A block of Python whose first line is ``# proj/tasks.py`` is that file, or with ``# at the end of proj/tasks.py`` a
  part of it. Any other is run as if it stood at the end of ``proj.py``, and its settings are checked.
* A ``console`` block is what a terminal shows: commands behind ``$``, and what they print. ``...`` stands for anything.
  What serves goes on running, until the page shows ``^C`` or ends.
* ``pip install`` installs into an empty environment, and the rest of the page runs there. If the variable ``WHEEL``
  names a file, that is installed in place of the repository's address.

Pages name the Redis server ``localhost:6379``. They get one of their own.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.support.worker import ROOT

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n?|^(\^C)\n?", re.MULTILINE)
#: What does not end by itself.
STAYS = re.compile(
    r"celery .*\b(worker|exporter|web)\b|\bconsume\.py\b|\bhttp\.server\b|^uvicorn |\brunserver\b"
)
#: What changes nothing.
LOOKS = re.compile(
    r" strategies (status|tenants|limits|explain|dead-letters)\b(?!.* --(retry|discard))"
)
TIME = re.compile(r"\b\d\d:\d\d:\d\d(,\d+)?")
#: A program that runs a file with the names of proj.py, and checks what it sets.
CHECK = """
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
    """A block of code, and the line of the page where it begins."""

    language: str
    text: str
    line: int


def blocks(page: Path) -> Iterator[Block]:
    """Yield the blocks of a page."""
    text = page.read_text()
    for match in BLOCK.finditer(text):
        yield Block(match[2], dedent(match[3]), text.count("\n", 0, match.start()) + 1)


def code(page: Path) -> Iterator[str]:
    """Yield each line of a page's blocks that is not output, and each piece of code in its text."""
    text = page.read_text()
    for block in blocks(page):
        lines = block.text.replace("\\\n", " ").splitlines()
        yield from (line for line in lines if block.language != "console" or line.startswith("$"))
    yield from re.findall(r"`([^`\n]+)`", BLOCK.sub("", text))


def commands(block: Block) -> Iterator[tuple[str, str]]:
    """Yield the commands of a ``console`` block, each with what it prints. ``^C`` is one, too."""
    found = list(COMMAND.finditer(block.text))
    assert found, f"line {block.line}: no command"
    for match, after in zip(found, [*found[1:], None], strict=True):
        end = after.start() if after else len(block.text)
        yield match[1] or match[2], block.text[match.end() : end].strip()


def shows(page: str, output: str) -> bool:
    """Whether a program has printed what the page shows, at any time of day, in columns of any width."""
    *parts, output = (
        TIME.sub("TIME", " ".join(one.split())) for one in (*page.split("..."), output)
    )
    return fnmatchcase(output, "*".join(map(glob.escape, parts)))


class Reader:
    """Somebody who does what a page says, in a folder of their own."""

    def __init__(self, folder: Path, server: RedisServer) -> None:
        self.folder, self.address = folder, f"127.0.0.1:{server.port}"
        self.running: list[subprocess.Popen[bytes]] = []
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("PYTEST")},
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            # Celery warns people who are root.
            "PYTHONWARNINGS": "ignore",
        }
        (folder / "example_project").symlink_to(ROOT / "example_project")

    def follow(self, page: Path) -> None:
        """Do all that a page says."""
        for block in blocks(page):
            if block.language == "python":
                self.write(block, page.name)
            elif block.language == "console":
                for command, output in commands(block):
                    where = f"{page.name}, line {block.line}: {command}"
                    if command == "^C":
                        self.stop(self.running.pop())
                    elif command == ". .venv/bin/activate":
                        self.activate()
                    elif command.startswith("pip install"):
                        self.install(command, where)
                    else:
                        self.run(command, output, where)

    def activate(self) -> None:
        """Have later commands see only what is installed in ``.venv``."""
        self.env["PATH"] = os.pathsep.join([str(self.folder / ".venv" / "bin"), os.defpath])
        del self.env["PYTHONPATH"]

    def install(self, command: str, where: str) -> None:
        """Run pip next to a clone that has the package as it is now."""
        if not (self.folder / ".venv").exists():
            self.run("python3 -m venv .venv", "", where)
            self.activate()
        clone = self.folder / "celery-strategies"
        if not clone.exists():
            shutil.copytree(ROOT / "celery_strategies", clone / "celery_strategies")
            for name in ("pyproject.toml", "setup.cfg", "README.md", "LICENSE", ".gitignore"):
                shutil.copy(ROOT / name, clone)
            git = f"git -C {clone} -c user.name=Reader -c user.email=reader@example.com"
            for step in ("init", "add .", "commit --no-gpg-sign -m Copy"):
                self.run(f"{git} {step}", "", where)
        source = os.environ.get("WHEEL", f"git+{clone.as_uri()}")
        self.run(command.replace("git+ADDRESS", source), "", where)

    def write(self, block: Block, page: str) -> None:
        """Write the file that a block is, or run it."""
        name = re.match(r"# (at the end of )?(\S+\.py)\n", block.text)
        file = self.folder / (name[2] if name else "block.py")
        file.parent.mkdir(exist_ok=True)
        before = file.read_text() if name and name[1] else ""
        file.write_text(before + block.text.replace("localhost:6379", self.address))
        if not name:
            self.run(f"python -c '{CHECK}' {file}", "...", f"{page}, line {block.line}")

    def run(self, command: str, shown: str, where: str) -> None:
        """Run a command, and compare what it prints. What only looks is run again until it prints that."""
        stays, said = STAYS.search(command), ""
        if " worker " in command:
            # So that it says when it is ready; it may run jobs before. Looking for other workers takes a second.
            command += " -l INFO --without-mingle --without-gossip"
            said, shown = " ready.", f"... {shown} ..."
        log = self.folder / f"output-{len(list(self.folder.glob('output-*')))}"
        if stays:
            self.running.append(self.start(command, log))

        def prints() -> bool:
            failed = 0 if stays else self.start(command, log).wait(180)
            text = log.read_text()
            return (
                (not failed or "Error:" in shown) and said in text and shows(shown or "...", text)
            )

        try:
            wait_until(prints, timeout=20 if stays or LOOKS.search(command) else 0)
        except AssertionError:
            raise AssertionError(
                f"{where}\nprints\n{log.read_text()[-3000:]}\nand not\n{shown}"
            ) from None

    def start(self, command: str, log: Path) -> subprocess.Popen[bytes]:
        """Start a program that prints into a file."""
        with log.open("w") as output:
            return subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        """End a program as Ctrl-C does."""
        process.send_signal(signal.SIGINT)
        process.wait(20)

    def close(self) -> None:
        """End all that still runs, without waiting for its jobs."""
        for process in self.running:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait(20)
