"""The package's section in the banner of a starting worker, which is printed at any log level."""

from __future__ import annotations

from celery.worker import WorkController


def extend_banner(worker: WorkController, *lines: str) -> None:
    """Add a section with these lines to a worker's banner. An embedded worker has no banner."""
    if not hasattr(worker, "startup_info"):
        return
    section = ["[strategies]", *(f".> {line}" for line in lines)]
    text = "".join(f"{'':16}{line}\n" for line in section)
    startup_info = worker.startup_info
    worker.startup_info = lambda *args, **kwargs: startup_info(*args, **kwargs) + text
