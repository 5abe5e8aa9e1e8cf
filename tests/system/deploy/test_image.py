"""The steps of the Dockerfile make a worker. A folder with an empty Python environment stands for the image."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.worker import ROOT
from tests.system.deploy.conftest import DEPLOY

IGNORED = re.findall(r"^\*\*/(.*)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)


def copy(source: Path, target: Path) -> None:
    """Copy a file, or what is in a folder, into a folder, as COPY does."""
    target.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns(*IGNORED), dirs_exist_ok=True)
    else:
        shutil.copy(source, target)


@pytest.mark.parametrize("project", ["example", "own"])
def test_the_image_runs_a_job(start, tmp_path, tmp_path_factory, project):
    text, context = (DEPLOY / "Dockerfile").read_text(), ROOT
    if project == "own":  # Follow the instructions in the Dockerfile's comment.
        text, found = re.subn(r"# +(COPY .*\n)# +(RUN .*\n)(?:.+\n){5}", r"\1\2", text)
        assert found
        context = tmp_path_factory.mktemp("project")
        copy(DEPLOY / "proj.py", context)
        (context / "requirements.txt").write_text("celery\n")
        for name in (
            "pyproject.toml",
            "setup.cfg",
            "README.md",
            "LICENSE",
        ):
            copy(ROOT / name, context / "celery-strategies")
        for name in ("celery_strategies", "celery_strategies_plugins"):
            copy(ROOT / name, context / "celery-strategies" / name)

    (tmp_path / "proj.py").unlink()
    image = tmp_path_factory.mktemp("image")
    start([sys.executable, "-m", "venv", "--without-pip", str(image)]).output()
    text = re.sub(r'(?<=[ "])/celery-strategies', f"{image}/celery-strategies", text)
    command = []
    # Of the RUN steps, apt-get and useradd are left out: they would change this machine.
    for step, rest in re.findall(r"^(COPY|RUN pip|ENTRYPOINT|CMD) (.*)", text, re.MULTILINE):
        if step == "COPY":
            *sources, target = rest.split()
            for source in sources:
                copy(context / source, tmp_path / target)
        elif step == "RUN pip":
            pip = ["pip", "--python", str(image), *shlex.split(rest), "--no-compile"]
            start(pip, PYTHONPATH="").output()
        else:
            command += json.loads(rest)

    inside = {"PATH": f"{image}/bin{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": ""}
    start(
        "python -c 'import flask, prometheus_client, proj; proj.hello.delay(1)'", **inside
    ).output()
    worker = start(command, **inside)
    worker.wait_for("Hello 1")
    worker.wait_for(" ready.")
    assert worker.terminate() == 0
