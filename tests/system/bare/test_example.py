"""The README's first example, which starts many workers. The gate runs it only in tests/system/example."""

from __future__ import annotations

import shutil

from tests.support.worker import ROOT
from tests.system.bare.environment import in_environments
from tests.system.docs.page import matches_output, parse_blocks, parse_commands
from tools.environment import NO_VENV


@in_environments("")
def test_the_example_project_prints_what_the_readme_shows(shell):
    # The example puts its clone on the path. This clone lacks the package.
    for name in ("example_project", "tools"):
        shutil.copytree(ROOT / name, shell.directory / "clone" / name)
    (shell.directory / "redis-server").symlink_to(shutil.which("redis-server"))
    shell.env["PATH"] += f":{shell.directory}"
    shell.env[NO_VENV] = "1"
    [(command, expected)] = parse_commands(next(parse_blocks(ROOT / "README.md")))
    output = shell.call(command.replace("example_project", "clone/example_project"))
    assert matches_output(expected, output), output
