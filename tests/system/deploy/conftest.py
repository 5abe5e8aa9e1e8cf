"""Fixtures that run the commands of the files in ``deploy`` as local processes."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from tests.support.redis_server import free_port
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import ROOT
from tests.system.docs.page import parse_section

DEPLOY = ROOT / "deploy"


def load_yaml(name: str) -> list[Any]:
    """Return the documents of a YAML file."""
    return list(yaml.safe_load_all((DEPLOY / name).read_text()))


def get_containers() -> dict[str, Any]:
    """Return the container specs of the Kubernetes manifests, by name."""
    names = "worker", "singletons", "dashboard", "redis"
    files = [load_yaml(f"kubernetes/{name}.yaml")[0] for name in names]
    found = [file["spec"]["template"]["spec"] for file in files]
    return {container["name"]: container for pod in found for container in pod["containers"]}


def get_doc_commands(heading: str) -> list[list[str]]:
    """Return the lines of each block without a language in a section of the deployment guide."""
    found = parse_section(ROOT / "docs" / "operate" / "deploy.md", heading)
    return [block.text.splitlines() for block in found if not block.language]


class Program:
    """A running process and its captured output."""

    def __init__(self, command: list[str], folder: Path, env: dict[str, str]) -> None:
        self.log = folder / f"output-{len(list(folder.glob('output-*')))}"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=folder, env=env, stdout=log, stderr=log, start_new_session=True
            )

    def has_printed(self, text: str) -> bool:
        """Return whether the output contains *text*."""
        return text in self.log.read_text()

    def wait_for(self, text: str) -> None:
        """Wait until the output contains *text*."""
        wait_until(lambda: self.has_printed(text), f"{self.process.args} prints {text!r}")

    def output(self) -> str:
        """Wait for a successful exit and return the output."""
        assert wait_for_exit(self.process, 100) == 0, self.log.read_text()
        return self.log.read_text()

    def kill(self) -> None:
        """Kill every process of the program's session. tini moves its child to another process group."""
        for pid in psutil.pids():
            with suppress(ProcessLookupError):
                if os.getsid(pid) == self.process.pid:
                    os.kill(pid, signal.SIGKILL)
        wait_for_exit(self.process)

    def terminate(self) -> int:
        """Send SIGTERM, as Docker, Kubernetes and systemd do, and return the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return wait_for_exit(self.process)


@pytest.fixture
def start(redis, tmp_path) -> Iterator[Callable[..., Program]]:
    """Start a command in a folder that has the project of ``deploy``. It listens on *port* of this machine only.

    That folder is also a container's ``/tmp``, ``/dev/shm`` and ``/data``. *extra_env* is added to the environment.
    """
    (tmp_path / "proj.py").write_text((DEPLOY / "proj.py").read_text())
    programs: list[Program] = []
    env = {
        **{name: value for name, value in os.environ.items() if not name.startswith("PYTEST")},
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PYTHONPATH": str(ROOT),
        "PYTHONUNBUFFERED": "1",
        "CELERY_WEB_PASSWORD": "change me",
    }

    def start(
        command: str | list[str], url: str = redis.url, port: int | None = None, **extra_env: str
    ) -> Program:
        argv = shlex.split(command) if isinstance(command, str) else command
        argv = ["127.0.0.1" if word == "0.0.0.0" else word for word in argv]
        argv = [re.sub(r"^/(tmp|data|dev/shm)/(?=[^/]+$)", f"{tmp_path}/", word) for word in argv]
        if argv[0] == "celery" and {"exporter", "web"} & {*argv}:
            argv += ["--port", str(port or free_port())]
        programs.append(Program(argv, tmp_path, {**env, "CELERY_BROKER_URL": url, **extra_env}))
        return programs[-1]

    yield start
    for program in programs:
        print(f"--- {program.process.args}\n{program.log.read_text()}")  # for tests that failed
        if program.process.poll() is None:
            program.kill()
