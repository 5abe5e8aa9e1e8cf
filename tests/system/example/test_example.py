"""The example prints what the README shows, serves the dashboard, and installs what it needs."""

from __future__ import annotations

import math
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.admin.web.client import get_text
from tests.support.redis_server import free_port
from tests.support.waiting import wait_until
from tests.support.worker import MACOS
from tools import environment
from tools.environment import ROOT

pytestmark = pytest.mark.slow


def read_documented_output(page: str) -> str:
    pattern = r"(?s)\$ python3 example_project/run.py\n\.\.\.\n(.+?)\.\.\.\n```"
    return re.search(pattern, (ROOT / page).read_text())[1]


def is_on_page(port: int, path: str, pattern: str) -> bool:
    with urlopen(f"http://127.0.0.1:{port}/{path}") as response:
        return bool(re.search(pattern, get_text(response.read().decode())))


@pytest.mark.parametrize("env", [{}, MACOS], ids=["fork", "spawn"])
def test_example_matches_the_readme(env):
    command = [sys.executable, ROOT / "example_project/run.py"]
    output = subprocess.check_output(command, text=True, env={**os.environ, **env})
    for page in ("README.md", "example_project/README.md"):
        assert read_documented_output(page) in output
    assert "refund A1 B1 A2 B2 A3" in output  # From the Kombu program.
    scene = " ".join(re.findall(r"(?:old worker|after a deploy) +(.*)", output))
    assert scene.replace("B ", "").split() == [f"A{page}" for page in range(1, 13)]


@contextmanager
def serve_dashboard(log: Path) -> Iterator[int]:
    """Run the example with ``--dashboard``, and yield its port. At the end, check that it stops when interrupted."""
    port = free_port()
    command = [sys.executable, ROOT / "example_project/run.py", "--dashboard", f"--port={port}"]
    with log.open("w") as output, subprocess.Popen(command, stdout=output) as example:
        try:
            # The example limits each of its own steps. Their total depends on the load.
            wait_until(
                lambda: "Dashboard: " in log.read_text() or example.poll() is not None,
                timeout=math.inf,
                interval=0.1,
            )
            yield port
        finally:
            example.send_signal(signal.SIGTERM)
            print(log.read_text())  # Shown only if the test fails.
    assert example.returncode == 0
    with pytest.raises(OSError, match="refused"):
        urlopen(f"http://127.0.0.1:{port}/")


def test_dashboard_shows_who_floods_and_who_does_not_wait_until_interrupted(tmp_path):
    with serve_dashboard(tmp_path / "output") as port:
        # A row of the overview has a tenant's mean slots, p95 wait, slots, backlog and wait.
        row = r"\S+ \S+ m?s \d+"
        for path, pattern in (
            ("", rf"Bolt {row} [1-9]\d .* shop-\d+ {row} 0 -"),
            # Bolt has waited over ten seconds for the quota. That delays no shop, so it is a note and no finding.
            ("", rf"Limits hold \d+ jobs: [^.]*tokens.* Bolt {row} \d+ [1-9]\d\.\d s"),
            ("jobs", "Scheduled [1-9].* Throttled [1-9].* Failed [1-9].* Succeeded [1-9]"),
        ):
            wait_until(partial(is_on_page, port, path, pattern), pattern, 60, interval=0.5)


def test_dashboard_shows_a_deploy_that_replaces_every_worker(tmp_path):
    with serve_dashboard(tmp_path / "output") as port:
        pattern = r"^(?!.*worker[123]@).*worker4@.*worker5@.*worker6@"
        wait_until(partial(is_on_page, port, "workers", pattern), pattern, 180, interval=1)


def test_example_runs_every_job_on_a_changing_cluster():
    command = [sys.executable, ROOT / "example_project/run.py", "--cluster"]
    output = subprocess.check_output(command, text=True)
    assert len(re.findall(r"(?m)^[abc] +127.0.0.1:\d+ .* 1 +exports", output)) == 3
    assert "A:30 B:30 C:30" in output


def test_example_runs_in_a_fresh_clone_without_redis_or_conda(tmp_path):
    clone, programs = tmp_path / "clone", tmp_path / "bin"
    shutil.copytree(ROOT, clone, ignore=shutil.ignore_patterns(".*", "__pycache__", "*.egg-info"))
    programs.mkdir()
    for program in os.scandir("/usr/bin"):
        if not re.search("redis|valkey|conda|mamba", program.name):
            (programs / program.name).symlink_to(program.path)
    env = {**os.environ, "PATH": str(programs), "PYTHONPATH": ""}
    del env[environment.NO_VENV]

    command = [sys.executable, "example_project/run.py"]
    result = subprocess.run(
        command, cwd=clone, env=env, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    assert "redis-server with apt-get" in result.stderr
    assert read_documented_output("README.md") in result.stdout


def test_error_lists_every_source_of_redis_that_failed(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(
        environment.InstallError, match=r"(?s)valkey.*apt-get.*conda.*Install Redis"
    ):
        environment.install_redis(tmp_path)


@pytest.mark.parametrize("platform", ["darwin", "linux"])
def test_homebrew_is_suggested_only_on_macos(tmp_path, monkeypatch, platform):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "platform", platform)
    with pytest.raises(environment.InstallError) as caught:
        environment.install_redis(tmp_path)
    assert ("brew install redis" in str(caught.value)) == (platform == "darwin")


def test_a_redirect_file_is_replaced_by_the_environment(tmp_path, monkeypatch, capsys):
    venv = tmp_path / ".venv"
    venv.write_text(".tox/lint\n")
    monkeypatch.setattr(environment, "VENV", venv)
    environment.create_venv()
    assert (venv / "bin" / "pip").exists()
    assert f"Replacing the file {venv}, which points to .tox/lint" in capsys.readouterr().err
