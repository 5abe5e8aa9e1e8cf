"""Compare with stock Celery under a demanding configuration."""

from __future__ import annotations

from celery.worker.autoscale import Autoscaler
from celery.worker.request import Request

from tests.system.compatibility.base import StockComparison
from tests.system.compatibility.deployment import Variant


class DerivedRequest(Request):
    """Sends one more event, which the comparison then requires of both workers."""

    def on_accepted(self, *args):
        super().on_accepted(*args)
        self.send_event("task-custom")


class DerivedAutoscaler(Autoscaler):
    def info(self):
        return {"class": type(self).__name__, "max": self.max_concurrency}


class TestDemanding(StockComparison):
    """Key prefix, custom key names, events, recycled children, custom classes, and a Redis without RESP3."""

    pool = "prefork"
    variant = Variant(
        settings={
            "broker_transport_options": {
                "global_keyprefix": "app:",
                "sep": ":",
                "unacked_key": "held",
                "unacked_index_key": "held_index",
            },
            "task_annotations": {"*": {"Request": f"{__name__}:DerivedRequest"}},
            "worker_autoscaler": f"{__name__}:DerivedAutoscaler",
        },
        server_options=("--rename-command", "HELLO", ""),
        worker_options=("--max-tasks-per-child=3", "--autoscale=2,2"),
    )
    # None that compares the order of jobs: a stock worker holds a job back for seconds while it replaces a child.
    # It also passes one more job to its pool then, and no longer checks whether that job is revoked.
    scenarios = (
        *(
            "inspect worker",
            "statistics",
            "inspect tasks",
            "add and cancel consumer",
            "a pool restart",
        ),
        *("events off and on", "event fields"),
        *(
            "revoked before its eta",
            "terminated while it runs",
            "terminated before a late acknowledgement",
        ),
        *(
            "terminated by a stamp",
            "acknowledged early or late",
            "a warm shutdown",
            "a cold shutdown",
        ),
    )
