"""Side effects of importing the package."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

from celery import Celery

from celery_strategies.publishing.sender import wrap_task_sender
from tests.publishing.conftest import Broker


def run_python(code: str) -> str:
    """Run ``code`` in a subprocess and return its output."""
    command = [sys.executable, "-c", code]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


def test_import_loads_neither_redis_nor_worker_code() -> None:
    heavy = "{'redis', 'celery.worker', 'celery.bin', 'celery_strategies.worker'}"
    assert (
        run_python(f"import sys, celery_strategies; print({heavy} & sys.modules.keys())")
        == "set()\n"
    )


def test_worker_options_are_added_once() -> None:
    help_text = run_python(
        "from celery.bin.celery import worker\n"
        "from celery_strategies.upstream.patches import install, add_worker_options\n"
        "for _ in range(2): install(); add_worker_options()\n"
        "print(worker.get_help(worker.make_context('worker', [], resilient_parsing=True)))"
    )
    for text in ("|strategies]", "--strategy NAME", "--rank QUEUE=N", "--consumer-priority N"):
        assert help_text.count(text) == 1


def test_app_without_strategies_settings_is_unaffected(
    broker: Broker, make_app: Callable[..., Celery]
) -> None:
    # Another app in the same process may use the package.
    app = make_app(task_queue_max_priority=5)
    app.send_task("add", priority=5, headers={"fair_key": ["anything"]})
    app.send_task("add")
    assert broker.get_list_lengths() == {"celery\x06\x163": 1, "celery": 1}
    calls, arguments = [], (object(), "add", object())
    sender = wrap_task_sender(app, lambda *args, **options: calls.append((args, options)))
    sender(*arguments, priority=5)
    assert calls == [(arguments, {"priority": 5})]


def test_import_loads_no_optional_feature() -> None:
    code = "import sys, celery_strategies; print('celery_strategies.contrib' in sys.modules)"
    assert run_python(code) == "False\n"
