"""Compose reads its file and the commands of the page. No Docker engine runs: services are processes."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from tests.deploy.conftest import DEPLOY, steps


def test_the_page_works_with_what_compose_reads(start, tmp_path):
    config = start(["docker-compose", "-f", f"{DEPLOY}/compose.yaml", "config", "--format", "json"])
    services = json.loads(config.output())["services"]  # A warning would not be JSON.
    build = services["worker"]["build"]
    assert Path(build["context"], build["dockerfile"]) == DEPLOY / "Dockerfile"
    worker = start(services["worker"]["command"])
    worker.wait_for(" ready.")

    (tmp_path / "deploy").symlink_to(DEPLOY)
    for block in steps("docker.md"):
        for line in block:
            # Compose gets as far as the engine.
            words = shlex.split(line.replace("docker compose", "docker-compose"))
            start(words, DOCKER_HOST="unix:///no-engine", DOCKER_CONTEXT="").wait_for("no-engine")
            if "exec" in words:
                service, *command = words[words.index("exec") + 1 :]
                assert service in services
                start(command).output()
    worker.wait_for("Hello Ann")
