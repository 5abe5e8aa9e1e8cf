"""Run real workers under random faults, and check their history against docs/guarantees.md."""

from __future__ import annotations

import argparse
import gc
import importlib
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from tests.system.checker.checks import find_violations
from tests.system.checker.configuration import (
    Configuration,
    draw_cluster_configuration,
    draw_configuration,
    draw_recovery_configuration,
)
from tests.system.checker.events import Journal
from tests.system.checker.history import History, Violation
from tests.system.checker.report import Summary, describe_violations

#: Imported once, before the seeds and their workers are forked.
PRELOADED_MODULES = (
    "celery.bin.celery",
    "celery.app.amqp",
    "celery.app.control",
    "celery.app.log",
    "celery.apps.worker",
    "celery.backends.redis",
    "celery.worker.components",
    "celery.worker.strategy",
    "kombu.transport.redis",
    "celery_strategies.admin.cli",
    "celery_strategies.worker.boot",
)
#: Seconds between the starts of two seeds, which need the most CPU time at their beginning.
STAGGER = 1.5


def parse_seeds(text: str) -> list[int]:
    """Parse a list such as ``0-9,42``."""
    ranges = [part.split("-") for part in text.split(",")]
    return sorted({seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)})


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.system.checker", description=__doc__)
    add = parser.add_argument
    add(
        "--seeds",
        type=parse_seeds,
        default="0-19",
        help="for example 0-199 or 3,17 (default: 0-19)",
    )
    add(
        "--jobs",
        type=int,
        default=4 * len(os.sched_getaffinity(0)),
        help="seeds to run at once (default: 4 per CPU)",
    )
    add(
        "--recovery",
        action="store_true",
        help="measure how soon killed jobs run again on idle slots",
    )
    add("--cluster", action="store_true", help="use a Redis Cluster, with failover and resharding")
    add("--package", type=Path, metavar="CHECKOUT", help="test the package of another checkout")
    add(
        "--logs",
        type=Path,
        metavar="DIR",
        help="keep the logs of all seeds here (default: of failed seeds)",
    )
    add(
        "--recheck",
        action="store_true",
        help="check the histories in --logs again, without running workers",
    )
    return parser.parse_args()


def run_seeds(configs: list[Configuration], root: Path, jobs: int) -> Iterator[Configuration]:
    """Run each configuration in a process of its own, and yield it when that process has exited."""
    for name in PRELOADED_MODULES:
        importlib.import_module(name)
    from tests.system.checker.runner import (
        run_seed,
    )  # Only now does sys.path lead to the package under test.

    gc.freeze()  # Otherwise the first collection in each fork copies all of its memory.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    running: dict[int, Configuration] = {}
    try:
        for config in configs:
            if len(running) == jobs:
                yield running.pop(os.wait()[0])
            folder = root / f"seed-{config.seed}"
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            if not (pid := os.fork()):
                try:
                    os.setsid()  # A second signal, from Ctrl-C, would interrupt the cleanup.
                    run_seed(config, folder)
                except BaseException:
                    (folder / "error.txt").write_text(traceback.format_exc())
                finally:
                    os._exit(0)
            running[pid] = config
            time.sleep(STAGGER)
        while running:
            yield running.pop(os.wait()[0])
    finally:
        for pid in running:
            os.kill(pid, signal.SIGTERM)


def check_seed(config: Configuration, folder: Path, summary: Summary) -> bool:
    """Check and report the history in a directory, and return whether it has no violations."""
    with closing(Journal(folder)) as journal:
        history = History(config, journal.read())
    if (error := folder / "error.txt").exists():
        violations = [Violation("incomplete", error.read_text(), tuple(history.workers))]
    else:
        violations = find_violations(history)
    summary.add(history, violations)
    lines = (event.format(history.span.start) + "\n" for event in history.events)
    (folder / "history.txt").write_text("".join(lines))
    print(f"seed {config.seed}: {'FAILED' if violations else 'ok'}", flush=True)
    if violations:
        print(
            f"  {config}",
            *describe_violations(history, violations),
            f"  logs: {folder}",
            sep="\n",
            flush=True,
        )
    return not violations


def main() -> int:
    """Run the seeds, print a summary, and return the exit code."""
    options, summary, began_at = parse_arguments(), Summary(), time.monotonic()
    root = (options.logs or Path(tempfile.mkdtemp(prefix="checker-"))).resolve()
    root.mkdir(parents=True, exist_ok=True)
    draw = draw_cluster_configuration if options.cluster else draw_configuration
    draw = draw_recovery_configuration if options.recovery else draw
    configs = [draw(seed) for seed in options.seeds]
    with tempfile.TemporaryDirectory() as overlay:
        if (
            options.package
        ):  # Through a link, so that the other checkout's tests stay out of sys.path.
            package = (options.package / "celery_strategies").resolve(strict=True)
            Path(overlay, package.name).symlink_to(package)
            sys.path.insert(0, overlay)
            # The checks have imported this checkout's package, which the workers would inherit.
            for name in [name for name in sys.modules if name.split(".")[0] == package.name]:
                del sys.modules[name]
        for config in configs if options.recheck else run_seeds(configs, root, options.jobs):
            folder = root / f"seed-{config.seed}"
            if check_seed(config, folder, summary) and not options.logs:
                shutil.rmtree(folder)
    if not any(root.iterdir()):
        root.rmdir()
    print("", *summary.describe(), sep="\n")
    print(f"took {time.monotonic() - began_at:.0f} s, and {sum(os.times()[:4]):.0f} s of CPU time")
    return int(bool(summary.failed_seeds))


if __name__ == "__main__":
    sys.exit(main())
