"""systemd's tools accept the unit file. A directory replaces the root file system, and the test starts the service."""

from __future__ import annotations

import re
import sys

from tests.system.deploy.conftest import DEPLOY, get_doc_commands


def test_the_documented_commands_install_a_working_service(start, tmp_path):
    text = (DEPLOY / "worker.service").read_text().replace("/srv/proj/.venv", sys.prefix)
    units = tmp_path / "etc/systemd/system"
    units.mkdir(parents=True)
    (tmp_path / "deploy").mkdir()
    (tmp_path / "deploy/worker.service").write_text(text)

    [(copy, enable, follow)] = get_doc_commands("systemd")
    start(copy.removeprefix("sudo ").replace(" /etc", " etc")).output()
    start(f"{enable.removeprefix('sudo ').replace('--now', '')} --root {tmp_path}").output()
    start(f"{follow.replace('--follow', '')} --root {tmp_path}").output()
    assert (units / "multi-user.target.wants/worker.service").is_symlink()
    assert start(f"systemd-analyze verify {units}/worker.service").output() == ""

    worker = start(re.findall(r"ExecStart=(.*)", text)[0])
    worker.wait_for(" ready.")
    start("""celery -A proj call proj.hello --args '["Ann"]'""").output()
    worker.wait_for("Hello Ann")
    assert worker.terminate() == 0
