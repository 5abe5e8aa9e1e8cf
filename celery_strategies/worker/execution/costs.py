"""The function with which a running job replaces its estimated cost at a rate limit with the real one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from celery.utils.log import get_logger

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.errors import LimitError
from celery_strategies.publishing.limits import COST_RULE, get_cost_limit_name, is_valid_cost
from celery_strategies.upstream import worker as upstream
from celery_strategies.upstream.app import task_stack
from celery_strategies.values import to_plain
from celery_strategies.worker.execution import coroutines
from celery_strategies.worker.execution.coroutines import DONE, PendingCall
from celery_strategies.worker.execution.current import get_current_delivery, running_deliveries
from celery_strategies.worker.execution.delivery import TaskDelivery
from celery_strategies.worker.execution.shield import shielded

logger = get_logger(__name__)


def settle_cost(cost: float, limit: str | None = None) -> Awaitable[None]:
    """Replace the running job's `cost` at a rate limit with the number of units that it has really used.

    The difference is refunded to the rate, up to its `burst`, or is charged to it. The value is the job's total, also
    after a yield, so a later call replaces an earlier one. A retry is charged anew.

    A call takes one round trip to Redis. If that fails, the job runs on, and the cost is settled at its end. Under a
    stock worker, in eager mode and in a direct call, the arguments are checked, and nothing is charged.

    Args:
        cost: A number from 0 to 10**12. Above the bound that `limit` gives for a `cost`, only that bound is
            charged, and a warning is logged.
        limit: The `name` of the limit. Required if several limits of the task have a `cost`.

    Returns:
        An object that an `async def` task can await, in order to wait for Redis.

    Raises:
        LimitError: The cost is invalid, the task has no such limit with a `cost`, or the caller is a thread
            without the job's context.

    Example:
        ```python
        @app.task
        @limit(rate="6000/m", burst=4000, cost=lambda prompt, max_tokens: max_tokens)
        def complete(prompt, max_tokens):
            response = model.complete(prompt, max_tokens=max_tokens)
            settle_cost(response.total_tokens)
        ```
    """
    cost, limit = to_plain((cost, limit))
    if not is_valid_cost(cost):
        raise LimitError(f"settle_cost: cost = {cost!r}: must be {COST_RULE}")
    delivery = get_current_delivery()
    call = coroutines.direct_call.get()
    if call or not isinstance(delivery, TaskDelivery) or upstream.is_nested(delivery.request.task):
        if task := call[0] if call else task_stack.top:
            get_cost_limit_name(task, limit)
        elif running_deliveries:
            raise LimitError(
                "settle_cost: this thread belongs to no job. Start it with contextvars.copy_context().run"
            )
        return DONE
    name = get_cost_limit_name(delivery.request.task, limit)
    for job_limit in delivery.terms.limits:  # None matches if the job's key exempts it.
        if job_limit.cost is not None and (
            job_limit.name == name or job_limit.name.startswith(f"{name}[")
        ):
            delivery.costs.real[job_limit.name] = min(float(cost), job_limit.max_cost)
            if cost > job_limit.max_cost:  # The work is done, and a retry would only use more.
                logger.warning(
                    "Limit %s: charging %g instead of the cost %g, which is out of proportion to the rate",
                    job_limit.name,
                    job_limit.max_cost,
                    cost,
                )
    if coroutines.event_loop.is_current():
        return PendingCall(asyncio.get_running_loop().run_in_executor(None, _send, delivery))
    _send(delivery)
    return DONE


@shielded
def _send(delivery: TaskDelivery) -> None:
    """Send a job's latest costs. If Redis fails, the job's slot sends them at its end."""
    with delivery.costs.lock:
        costs = delivery.costs.real.copy()
        if costs == delivery.costs.sent:
            return
        delivery.costs.sent = None  # A call that fails may have reached Redis.
        try:
            with delivery.blocking_stores.acquire() as store:
                store.settle_costs(delivery.reservation.tag, costs)
        except REDIS_ERRORS as error:
            delivery.context.log_redis_error(error)
        else:
            delivery.costs.sent = costs
