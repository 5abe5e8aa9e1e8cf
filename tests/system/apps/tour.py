"""What a shape builds its app from: the settings, the line that adopts the package, and the tasks."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from celery import Celery, Task, signals
from kombu.utils.json import register_type

from tests.system.apps.notes import note, read_notes

#: On stock Celery, no process imports the package.
IS_STOCK = "TOUR_STOCK" in os.environ
URL = os.environ["TOUR_URL"]

if IS_STOCK:
    current_tenant, unique = (lambda: None), (lambda function: function)
else:
    from celery_strategies import current_tenant, setup, unique


def find_tenant(job: Any) -> object:
    """Return the tenant of an outgoing job."""
    return job.argument("customer")


def adopt(app: Celery, tenant: Callable[[Any], object] = find_tenant) -> None:
    """Make the README's change to an app."""
    if not IS_STOCK:
        setup(app, tenant=tenant)


def count_call(name: str) -> None:
    """Note a call of the app's own code, for the comparison with stock Celery."""
    note("call", name)


def route(name: str, *_: object, **__: object) -> None:
    """Leave each job in the default queue."""
    count_call(f"router for {name}")


SETTINGS = {
    "broker_url": URL,
    "result_backend": URL,
    "broker_connection_retry_on_startup": True,
    "task_routes": [route],
}


class Order:
    """An argument that the app's own code encodes and decodes. Its name says which job it belongs to."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __str__(self) -> str:
        return self.name

    def __reduce__(self) -> tuple[object, ...]:
        return self.decode, (self.encode(),)

    def encode(self) -> str:
        count_call(f"encoder for {self.name}")
        return self.name

    @classmethod
    def decode(cls, name: str) -> Order:
        count_call(f"decoder for {name}")
        return cls(name)


register_type(Order, "order", Order.encode, Order.decode)


def count_signal(signal: Any, sender: Any, request: Any = None, **_: object) -> None:
    """Count a signal. Its sender is a task or a task's name, or else it comes with a request."""
    count_call(f"{signal.name} for {getattr(request or sender, 'name', sender)}")


for signal_name in ("before_task_publish", "task_received", "task_prerun", "task_failure"):
    getattr(signals, signal_name).connect(count_signal)


def build_hook(name: str) -> Callable[..., None]:
    """Return a method of a task that counts its calls."""
    return lambda task, *_: count_call(f"{name} for {task.name}")


HOOKS = {
    name: build_hook(name)
    for name in ("before_start", "on_success", "on_retry", "on_failure", "after_return")
}


class Tour:
    """The tasks of the tour. Each job notes its order's name and its tenant.

    A shape overrides the attributes and methods in which it differs.

    Args:
        app: The app that gets the tasks.
        **options: Task options, such as ``base``, for the tasks that take a customer.
    """

    #: Where ``job.argument()`` can find a customer that is passed by position. Elsewhere, such a job has no tenant.
    finds_positions_in: tuple[str, ...] = ("web tier", "worker")
    #: Whether a message's headers have its task and its ETA. If not, the commands that need those must say so.
    has_full_headers = True
    #: What callers pass before the customer.
    leading_arguments: tuple[object, ...] = ()
    #: Turns a name into an order.
    create_order: Callable[[str], object] = Order

    def __init__(self, app: Celery, **options: Any) -> None:
        self.app = app

        def report(customer, order):
            self.finish(order)
            self.call_from_job(lambda: self.publish_children(f"child of {order}"))

        def charge(customer, order):
            note("job", order, current_tenant())
            task = self.app.tasks["charge"]
            if not task.request.retries:
                raise task.retry(countdown=0)
            if not read_notes("repair"):
                raise ConnectionError("the bank is down")

        def reindex(customer, order):
            note("job", order, current_tenant())

        def follow(order):
            self.finish(order)

        def tidy(name):
            note("job", name, current_tenant())

        options["resumable"] = (
            True  # A worker then compares the arguments of a retry with those of its job.
        )
        for function in (report, charge, unique(reindex)):
            self.define_task(self.decorate(function), name=function.__name__, **HOOKS, **options)
        for function in (follow, unique(tidy)):
            self.define_task(function, name=function.__name__, **HOOKS)

    def decorate(self, function: Callable[..., object]) -> Callable[..., object]:
        """Apply the app's decorators to the function of a task that takes a customer."""
        return function

    def define_task(self, function: Callable[..., object], **options: Any) -> Task:
        """Add a task to the app."""
        return self.app.task(function, shared=False, **options)

    def sign(self, task: str, *args: object, **kwargs: object) -> Any:
        """Return a call of a task, as the app's web tier makes it. The call takes no result of an earlier step."""
        return self.app.signature(task, args, kwargs, immutable=True)

    def call_from_job(self, function: Callable[[], None]) -> None:
        """Call the function with which a job publishes others."""
        function()

    def finish(self, order: object) -> None:
        """Do the work of a job."""
        note("job", order, current_tenant())

    def publish_children(self, name: str) -> None:
        """Publish a plain job, and three equal calls of each unique task."""
        note("publisher", name, current_tenant())
        tasks = self.app.tasks
        tasks["follow"].delay(self.create_order(name))
        for _ in range(3):
            tasks["tidy"].delay(f"unique {name}")
            tasks["reindex"].delay(*self.leading_arguments, "coil", f"unique {name} for coil")
