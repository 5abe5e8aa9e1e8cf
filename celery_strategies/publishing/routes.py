"""Find the queue to which an app routes a task."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from celery import Task
from celery.app.routes import MapRoute, Router


def get_task_queue(task: Task, *, is_static: bool = False) -> str:
    """Return the queue of a call without arguments and options: the task's own, that of its route, or the default.

    Args:
        task: The task.
        is_static: Whether to skip the app's router functions, whose answers may change from call to call.
    """
    app: Any = task.app
    # An event bus publishes a handler's jobs to the queue of its subscription.
    subscription = getattr(task, "subscription", None)
    queue = getattr(subscription, "queue", None) or getattr(task, "queue", None)
    if not queue:
        with suppress(Exception):  # A router may need the arguments.
            router = app.amqp.router
            if is_static:
                router = Router([each for each in router.routes if isinstance(each, MapRoute)])
            # Not route(), which would add the queue to those that a worker consumes.
            route = router.lookup_route(task.name, (), {}, {}, task)
            queue = route if isinstance(route, str) else (route or {}).get("queue")
    return getattr(queue, "name", queue) or app.conf.task_default_queue
