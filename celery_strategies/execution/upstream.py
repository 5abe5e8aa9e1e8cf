"""The private names of Celery, Kombu and billiard that jobs need.

``tests/upstream/test_worker.py``, ``tests/worker/pools/test_green.py`` and ``tests/neighbours/test_auth.py`` pin them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from billiard import common
from celery import Celery, Task
from celery.app import trace
from celery.worker.request import Request
from kombu import serialization
from kombu.transport.virtual.base import Message

from celery_strategies import patches
from celery_strategies.upstream import task_stack

if TYPE_CHECKING:  # Task modules import this one: see worker/selection.py.
    from celery.worker.consumer import Consumer

#: Kombu's registry, which the stubs lack.
_serializers: Any = vars(serialization)["registry"]


def is_nested(task: Task) -> bool:
    """Return whether the caller runs in a task that a job of *task* has called directly, or has applied."""
    stack = task_stack.stack
    if not stack:  # A thread that has a copy of the job's context.
        return False
    # A class's own __call__ may call Celery's, which pushes the task again unless the worker has prevented that.
    is_pushed_twice = trace.task_has_custom(task, "__call__") and not hasattr(
        Task, "_stackprotected"
    )
    if stack[0] is not task or stack[-1] is not task or len(stack) > (2 if is_pushed_twice else 1):
        return True
    return bool(task.request.is_eager or (len(stack) == 1 and task.request.called_directly))


def select_serializer(task: Task, message: Message) -> str:
    """Return a task's serializer if the worker accepts it, and otherwise the serializer of a job's message."""
    if _serializers.name_to_type.get(task.serializer) in (message.accept or ()):
        return str(task.serializer)
    return _serializers.type_to_name.get(message.content_type, "json")


def get_unsigned_serializer(name: str) -> str:
    """Return the serializer whose output Celery's ``auth`` signs, if that is the given one, or else the given one."""
    signer = getattr(_serializers._encoders[name].encoder, "__self__", None)
    is_auth = type(signer).__module__ == "celery.security.serialization"
    return vars(signer)["_serializer"] if is_auth else name


def get_function_attribute(task: Task) -> str:
    """Return the name of the attribute with the user's function. ``autoretry_for`` replaces ``run`` by a wrapper."""
    return "_orig_run" if hasattr(task, "_orig_run") else "run"


def is_termination_recorded(request: Request) -> bool:
    """Return whether Celery has stored the outcome of ``request.terminate()`` or ``request.cancel()``."""
    return any(getattr(request, name) for name in ("_already_revoked", "_already_cancelled"))


def announce_revoke_once(request: Request) -> None:
    """Make a request store and signal its revoke only once, even if two threads announce it.

    Celery announces a termination after it has signalled the child, and again at the child's exit unless the first
    attempt has ended by then. In a stock worker it has, because one thread does both.
    """
    announce: Any = getattr(request, "_announce_revoked")  # noqa: B009  # The stubs lack it.
    lock = threading.RLock()  # Celery's signal handlers terminate jobs too.

    def announce_unless_recorded(*args: object, **kwargs: object) -> None:
        """Wait for an attempt in another thread, and make a new one unless that has stored the state."""
        with lock:
            if not getattr(request, "_already_revoked"):  # noqa: B009
                announce(*args, **kwargs)

    vars(request)["_announce_revoked"] = announce_unless_recorded


def discard(request: Request, reason: str) -> None:
    """Record a job as revoked and ack it. Unlike after a revoke, other jobs with the same id still run."""
    announce: Any = getattr(request, "_announce_revoked")  # noqa: B009  # The stubs lack it.
    announce(reason, terminated=False, signum=None, expired=False)


def get_chain(request: Request) -> object:
    """Return the later steps of a job's chain, if any."""
    return getattr(request, "_context").chain  # noqa: B009  # The stubs lack it.


def get_backend_factory(app: Celery) -> Callable[[], Any]:
    """Return the method with which an app creates the result backend of a thread. Its name is ``_get_backend``."""
    return getattr(app, "_get_backend")  # noqa: B009  # The stubs lack it.


#: In a coroutine, or in a thread that works for one: the contents of Celery's stacks, by their storage.
_context_stacks: ContextVar[dict[ContextStorage, list[object]] | None] = ContextVar(
    "context_stacks", default=None
)


class ContextStorage:
    """The storage of Celery's stack of tasks, or of a task's stack of requests, which may follow the context.

    Celery stores both by thread. A coroutine runs in another thread than its tracer, and may outlive its job.
    """

    def __init__(self, thread_local: Any) -> None:
        self._thread_local = thread_local

    @property
    def stack(self) -> list[object]:
        """The caller's stack. Raise AttributeError if it has none, as Celery's storage does."""
        stacks = _context_stacks.get()
        if stacks is None:
            return self._thread_local.stack
        if self not in stacks:
            raise AttributeError("stack")
        return stacks[self]

    @stack.setter
    def stack(self, stack: list[object]) -> None:
        if (stacks := _context_stacks.get()) is None:
            self._thread_local.stack = stack
        else:
            stacks[self] = stack

    def __release_local__(self) -> None:
        if (stacks := _context_stacks.get()) is None:
            self._thread_local.__release_local__()
        else:
            stacks.pop(self, None)


def install_context_storage(task: Task) -> None:
    """Let :func:`copy_stacks_to_context` carry the current task, and the requests of this one."""
    storage = vars(task.request_stack).get("_local")  # None with USE_FAST_LOCALS.
    if storage is not None and not isinstance(storage, ContextStorage):
        vars(task.request_stack)["_local"] = ContextStorage(storage)
        patches.apply_once(patches.When.ASYNC_TASK)


@contextmanager
def copy_stacks_to_context() -> Iterator[None]:
    """Make every context that is copied inside the block keep the current task and request, in any thread."""
    stacks = {
        storage: list(stack.stack)
        for stack in (task_stack, *(task.request_stack for task in task_stack.stack))
        if isinstance(storage := vars(stack).get("_local"), ContextStorage) and stack.stack
    }
    token = _context_stacks.set(stacks)
    try:
        yield
    finally:
        _context_stacks.reset(token)


def has_context_stacks() -> bool:
    """Return whether the caller's context comes from a :func:`copy_stacks_to_context` block."""
    return _context_stacks.get() is not None


def is_terminating() -> bool:
    """Return whether billiard's handler has received a signal that ends this child process."""
    return common._should_have_exited[0]


def disable_prefetch_restore(consumer: Consumer) -> None:
    """Keep a consumer's task handler from adjusting the prefetch count after each ack."""
    consumer._maximum_prefetch_restored = True


def install_tracer(task: Task, app: Celery, hostname: str) -> None:
    """Build the function through which Celery runs a task's jobs, as its consumer does."""
    vars(task)["__trace__"] = trace.build_tracer(task.name, task, app.loader, hostname, app=app)
