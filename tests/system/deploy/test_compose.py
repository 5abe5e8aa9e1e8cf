"""Compose accepts its file and the documented commands. Services run as processes, without a Docker engine."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from tests.system.deploy.conftest import DEPLOY, get_doc_commands


def test_documented_compose_commands_work(start, tmp_path):
    config = start(["docker-compose", "-f", f"{DEPLOY}/compose.yaml", "config", "--format", "json"])
    services = json.loads(config.output())["services"]  # A warning would not be JSON.
    build = services["worker"]["build"]
    assert Path(build["context"], build["dockerfile"]) == DEPLOY / "Dockerfile"
    worker = start(services["worker"]["command"])
    worker.wait_for(" ready.")

    (tmp_path / "deploy").symlink_to(DEPLOY)
    for block in get_doc_commands("Docker Compose"):
        for line in block:
            # Compose gets as far as the engine.
            argv = shlex.split(line.replace("docker compose", "docker-compose"))
            start(argv, DOCKER_HOST="unix:///no-engine", DOCKER_CONTEXT="").wait_for("no-engine")
            if "exec" in argv:
                service, *command = argv[argv.index("exec") + 1 :]
                assert service in services
                start(command).output()
    worker.wait_for("Hello Ann")
