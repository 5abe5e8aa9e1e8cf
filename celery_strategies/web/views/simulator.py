"""The strategy simulator, which needs no Redis."""

from __future__ import annotations

from flask import Blueprint, Response, request

from celery_strategies.admin import simulate_strategy
from celery_strategies.strategies import FUNCTIONS, STRATEGIES
from celery_strategies.web.parameters import get_integer
from celery_strategies.web.rendering import render

DEFAULT_BACKLOG = {"alerts": 2, "reports": 6, "exports": 4}
MAX_JOBS_PER_QUEUE = 12
DESCRIPTIONS = {name: function.__doc__ for name, function in FUNCTIONS.items()}

blueprint = Blueprint("simulator", __name__)


@blueprint.get("/simulator")
def simulate() -> Response:
    """Show the order in which each strategy drains three queues, and the reasons of one ``strategy``."""
    backlog = {name: get_integer(name, default) for name, default in DEFAULT_BACKLOG.items()}
    if max(backlog.values()) > MAX_JOBS_PER_QUEUE:
        raise ValueError(f"a simulated queue has at most {MAX_JOBS_PER_QUEUE} jobs")
    strategy = request.args.get("strategy") or STRATEGIES[0]
    if strategy not in STRATEGIES:
        raise ValueError(f"strategy must be one of {', '.join(STRATEGIES)}")
    return render(
        "simulator.html",
        backlog=backlog,
        max_jobs=MAX_JOBS_PER_QUEUE,
        strategy=strategy,
        descriptions=DESCRIPTIONS,
        fetches={name: list(simulate_strategy(name, backlog)) for name in STRATEGIES},
    )
