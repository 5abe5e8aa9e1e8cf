"""The test project, in which no name is a plain string, and the broker's options are no plain dict."""

from __future__ import annotations

import os
from types import MappingProxyType

from kombu import Queue

from celery_strategies import limit
from tests.support.project import app
from tests.support.spellings import STOCK_SPELLINGS, as_member

spell = STOCK_SPELLINGS[os.environ["SPELLING"]]
app.conf.update(
    task_queues=[Queue(spell("reports")), Queue(spell("mail"))],
    task_routes={spell("report"): {"queue": spell("reports")}},
    strategies_ranks={spell("mail"): spell(1)},
    strategies_priority_levels={spell("reports"): spell(3)},
    strategies_history=spell(10),
    broker_transport_options=MappingProxyType(
        {
            "global_keyprefix": spell("shop:"),
            "sep": as_member(":"),
            "priority_steps": [spell(0), spell(5)],
            "socket_keepalive_options": MappingProxyType({}),
            "retry_policy": {"errback": lambda *_: None},
        }
    ),
)


@app.task(name=spell("report"), keep_failed=False, time_limit=spell(600))
@limit(to=1, key=lambda name, _seconds: spell(name))
def report(name, seconds):
    app.tasks["work"](name, seconds)
