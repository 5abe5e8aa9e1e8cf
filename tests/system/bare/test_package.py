"""The package without any extra. The gate runs this file, so its tests start few programs."""

from __future__ import annotations

import click
import pytest

from celery_strategies.admin.cli import strategies
from tests.support.waiting import wait_until
from tests.support.worker import ROOT
from tests.system.bare.contents import check_contents
from tests.system.bare.environment import Shell, in_environments
from tests.system.docs.page import parse_examples

#: Without the example project, which test_example.py runs.
README_EXAMPLES = [
    [block for block in blocks if "example_project" not in block.text]
    for blocks in parse_examples(ROOT / "README.md")
]
PUBLISH = """
from proj import fail, report
fail.apply_async(["bolt"], task_id="failed")
for name in ("moved", "cancelled", "hurried", "left"):
    report.apply_async(["coil"], task_id=name, countdown=3600)
print(report.delay("acme").get(timeout=60))
"""
#: A command's name, its arguments, and a part of its output. They run in this order.
WITH_A_WORKER = [
    ("status", "", "failure rate"),
    ("tasks", "", "proj.fail"),
    ("tenants", "", "bolt"),
    ("explain", "failed", "ValueError"),
    ("jobs list", "--state scheduled", "hurried"),
    ("jobs failures", "", "ValueError"),
    ("jobs run-now", "hurried --force", "1 job made due"),
    ("jobs move", "moved --to other --create --force", "1 job moved"),
    ("jobs cancel", "cancelled --force", "1 job cancelled"),
    ("jobs delete", "moved --force", "1 job deleted"),
    ("jobs retry", "failed --force", "1 job retried"),
    ("pause", "--tenant acme", "is paused"),
    ("doctor", "", "paused: tenant acme"),
    ("resume", "--tenant acme", "resumed"),
    ("set-weight", "--queue celery --tenant acme --to 3", "has weight 3"),
    ("set-limit", "--queue celery --to 7", "concurrency 7"),
    ("limits", "", "set by"),
    ("audit-log", "", "set limit"),
    ("retention", "", "failed jobs for 30 days"),
    ("repair", "", "Nothing to repair"),
    ("simulate", "celery=2 other=1", "other"),
]
AFTER_THE_WORKER = [("rollback", "", "1 job moved"), ("remove-data", "--force", "Deleted")]
#: Runs each command in a forked child. The imports that all commands share would take most of the time.
RUN_COMMANDS = """
import gc, os, sys
import celery.bin.celery, celery_strategies.admin.cli
from celery.__main__ import main

gc.freeze()  # Or each child would copy all objects, in its last collection.
for line in {lines!r}:
    if not os.fork():
        sys.argv = ["celery", "-A", "proj", "strategies", *line.split()]
        main()
    if os.wait()[1]:
        sys.exit(line + " has failed")
    print("\\f")
"""
#: The commands that need an extra, and its name. test_extras.py runs them with it.
SERVERS = {"web": "web", "exporter": "metrics"}


def list_commands(group: click.Group) -> set[str]:
    """Return the names of a group's commands and their subcommands, such as ``jobs list``."""
    context, names = click.Context(group), set()
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        inner = list_commands(command) if isinstance(command, click.Group) else {""}
        names |= {f"{name} {each}".strip() for each in inner}
    return names


def check_commands(shell: Shell, commands: list[tuple[str, str, str]]) -> None:
    """Run commands one after the other. Each must succeed, and print what is expected."""
    lines = [f"{name} {arguments}" for name, arguments, _ in commands]
    *outputs, _ = shell.python(RUN_COMMANDS.format(lines=lines)).split("\f")
    for (name, _, expected), output in zip(commands, outputs, strict=True):
        assert expected in output, name


def describe_extra(extra: str) -> str:
    return f"needs the `{extra}` extra: install celery-strategies[{extra}]"


def test_these_tests_know_each_command():
    tested = {name for name, _, _ in WITH_A_WORKER + AFTER_THE_WORKER}
    assert {*tested, "record", *SERVERS} == list_commands(strategies)


@in_environments("")
def test_the_environment_has_just_what_the_modules_import(shell, versions, extra):
    check_contents(shell, versions, extra)


@in_environments("")
@pytest.mark.parametrize("blocks", README_EXAMPLES, ids=range(1, len(README_EXAMPLES) + 1))
def test_an_example_of_the_readme_runs(shell, blocks):
    shell.run_page(ROOT / "README.md", install=False, blocks=blocks)


@in_environments("")
def test_each_command_works_from_the_start_of_a_worker_to_the_rollback(shell):
    shell.write_project()
    log = shell.start_worker("-P strategies --health-socket health")
    assert "A report for acme" in shell.python(PUBLISH)
    check_commands(shell, WITH_A_WORKER)
    for check in ("live", "ready"):
        assert shell.call(f"celery-strategies-health {check} health") == "ready\n"
    shell.stop(shell.running[0])
    # A worker survives an error in a part such as its statistics, and only logs it.
    assert "ImportError" not in log.read_text()
    assert "ModuleNotFoundError" not in log.read_text()
    check_commands(shell, AFTER_THE_WORKER)


@in_environments("")
def test_record_writes_the_jobs_of_a_stock_worker(shell):
    shell.write_project()
    file = shell.directory / "jobs.csv"
    log = shell.serve("celery -A proj strategies record jobs.csv", "Recording")
    wait_until(lambda: file.exists() and file.read_text(), "the recording has begun")
    shell.python("from proj import report; report.delay('acme')")
    shell.start_worker("-P solo")
    wait_until(lambda: "acme" in file.read_text(), "the job is recorded")
    shell.stop(shell.running[0])
    assert "Recorded 1 job of 1 tenant" in log.read_text()


@in_environments("")
@pytest.mark.parametrize(("command", "needed"), SERVERS.items(), ids=list(SERVERS))
def test_a_server_names_the_extra_that_it_lacks(shell, command, needed):
    shell.write_project()
    output = shell.call(f"celery -A proj strategies {command}", exit_code=1)
    assert describe_extra(needed) in output
    assert "Traceback" not in output


@in_environments("")
@pytest.mark.parametrize("pool", ["asyncio", "gevent", "eventlet"])
def test_a_pool_names_the_extra_that_it_lacks(shell, pool):
    """With ``-P gevent`` or ``-P eventlet``, Celery fails on its own import, before it loads any plugin."""
    shell.write_project(pool)
    output = shell.call("celery -A proj worker -P strategies", exit_code=1)
    assert describe_extra(pool) in output
    assert "Traceback" not in output


@in_environments("")
def test_an_app_that_mounts_the_dashboard_is_told_the_extra(shell):
    output = shell.python("from celery_strategies.admin.web import auth, create_app", exit_code=1)
    assert output.splitlines()[-1] == f"ImportError: the dashboard {describe_extra('web')}"
