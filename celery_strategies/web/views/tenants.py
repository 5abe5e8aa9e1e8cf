"""The pages that show the tenants' usage in a time range, beside their jobs now."""

from __future__ import annotations

from flask import Blueprint, Response, abort, request

from celery_strategies.admin.checks.crowding import find_crowding
from celery_strategies.broker.usage.models import shorten_name
from celery_strategies.web import columns
from celery_strategies.web.charts import load_charts
from celery_strategies.web.context import get_dashboard, get_snapshot
from celery_strategies.web.history import Subject
from celery_strategies.web.rendering import render
from celery_strategies.web.sharing import Sharing
from celery_strategies.web.tables import build_table

blueprint = Blueprint("tenants", __name__)

#: Long enough to show who was heavy an hour ago.
DEFAULT_CHART_PERIOD = "2 h"


@blueprint.get("/tenants")
def list_tenants() -> Response:
    """List the tenants of all queues, or of ``queue``, by their slot time."""
    snapshot, name = get_snapshot(), request.args.get("queue") or None
    queues = [queue for queue in snapshot.select_queues(name) if queue.has_tenants]
    sharing = Sharing(snapshot, DEFAULT_CHART_PERIOD, name)
    rows = sharing.get_rows(request.args.get("search", "").strip())
    table = build_table(rows, columns.USAGE_COLUMNS)
    crowding = {(each.queue, each.tenant) for each in find_crowding(snapshot)}
    return render("tenants.html", table=table, queues=queues, sharing=sharing, crowding=crowding)


@blueprint.get("/tenant")
def show_tenant() -> Response:
    """Show one tenant of a queue. The snapshot lacks a tenant without jobs, which can be paused all the same."""
    snapshot, name, queue_name = get_snapshot(), request.args["name"], request.args["queue"]
    last_active = get_dashboard().usage.get_last_activity(queue_name, name)
    if queue_name not in snapshot.queues and last_active is None:
        abort(404, f"There is no queue {queue_name}.")
    sharing = Sharing(snapshot, DEFAULT_CHART_PERIOD, queue_name)
    return render(
        "tenant.html",
        queue=snapshot.queues.get(queue_name),
        row=sharing.get_row(queue_name, name, last_active),
        sharing=sharing,
        crowding=next((each for each in find_crowding(snapshot) if each.tenant == name), None),
        charts=load_charts(
            Subject(queue_name, shorten_name(name)), snapshot.now_ms, DEFAULT_CHART_PERIOD
        ),
    )
