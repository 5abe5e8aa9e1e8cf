"""Publish the jobs of the tour, and wait for them: ``python -m tests.system.apps.producer MODULE``."""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module

from tests.support.waiting import wait_until
from tests.system.apps.notes import note, read_notes

#: The last job of each line of work.
LAST_JOBS = {"child of position", "child of keyword", "callback", "next step", "errback"}
#: Each waits for an hour, and has its name as its id. The operations use them up.
REMINDERS = ("early", "moved", "cancelled", "deleted", "left")


def publish_jobs(tour) -> None:
    """Publish a job of each kind."""
    order = tour.create_order

    def sign_for(customer, task, name):
        return tour.sign(task, *tour.leading_arguments, customer, order(name))

    def follow(name):
        return tour.sign("follow", order(name))

    for name in REMINDERS:
        follow(name).apply_async(countdown=3600, task_id=name)
    sign_for("acme", "report", "position").apply_async(
        link=follow("callback"), link_error=follow("needless errback")
    )
    by_keyword = tour.sign(
        "report", *tour.leading_arguments, customer="bolt", order=order("keyword")
    )
    (by_keyword | follow("next step")).delay()
    sign_for("acme", "charge", "failure").apply_async(
        task_id="failure", link_error=follow("errback")
    )
    tour.app.tasks["follow"].apply([order("eager")])


def list_scheduled(app) -> list[str]:
    """Return the ids in the reply to ``inspect scheduled``."""
    replies = app.control.inspect(timeout=10, limit=1).scheduled() or {}
    return sorted(job["request"]["id"] for jobs in replies.values() for job in jobs)


def has_run(names: set[str]) -> bool:
    """Return whether all of some jobs have run."""
    return names <= dict(read_notes("job")).keys()


def main(module: str) -> None:
    """Note what the app's shape allows, and publish."""
    tour = import_module(module).tour
    note("shape", "finds positions in", tour.finds_positions_in)
    note("shape", "has full headers", tour.has_full_headers)
    publish_jobs(tour)
    with suppress(AssertionError):  # The test says which jobs are missing.
        wait_until(lambda: has_run(LAST_JOBS))
    # With the lowest priority, this job runs after any duplicate.
    tour.sign("follow", "end").apply_async(task_id="end", priority=9)
    wait_until(lambda: has_run({"end"}), "the last job has run")
    for _ in range(3):
        note("scheduled", list_scheduled(tour.app))


if __name__ == "__main__":
    main(sys.argv[1])
