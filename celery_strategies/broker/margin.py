"""Let a job end on a full Redis: repeat the refused writes within a margin above ``maxmemory``.

A job frees its message only after it has stored its result, counted toward its chord, and published what continues it,
such as its retry or the next step of its chain. If Redis refused those writes, the job would fail and free nothing.
``lua/backend/enter_margin.lua`` has the size of the margin.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from redis import Redis
from redis.exceptions import ResponseError

from celery_strategies.broker.connection import is_out_of_memory
from celery_strategies.broker.scripts import read_source

#: Larger commands fit into no margin, and are not worth the time for which Lua would copy them.
MAX_BYTES = 16_000_000

#: Set while a worker publishes a task. Returns whether that continues a job, and so may use the margin.
continues_job: ContextVar[Callable[[], bool]] = ContextVar("continues_job", default=lambda: False)

_ENTER_MARGIN = read_source("enter_margin")
#: The sources of the scripts that result backends have registered, by their digest.
_sources: dict[str, str] = {}


def rerun_script(error: ResponseError, client: Any, source: str, *arguments: object) -> Any:
    """Run a script within the margin, and return its reply.

    Args:
        error: The reply to the first attempt.
        client: A redis-py client.
        source: The script.
        *arguments: The number of keys, which is at least 1, then the keys and the arguments.

    Raises:
        ResponseError: *error*, if it has another cause than a full server, or if the margin is no help.
    """
    size = sum(len(each) for each in arguments if isinstance(each, str | bytes))
    if is_out_of_memory(error) and size <= MAX_BYTES:
        with suppress(ResponseError):  # An ACL may also forbid scripts, or INFO.
            return client.eval(_ENTER_MARGIN + source, *arguments)
    raise error


def rerun_commands(
    error: ResponseError, client: Any, key: object, commands: Sequence[Sequence[object]]
) -> list[Any]:
    """Run commands as :func:`rerun_script` runs a script, on the server of *key*. Return their raw replies."""
    words = [word for command in commands for word in (len(command), *command)]
    return rerun_script(error, client, read_source("run_commands"), 1, key, *words)


class MarginClient:
    """A mixin for a redis-py client, whose commands, transactions and registered scripts then use the margin."""

    def register_script(self, script: str | bytes) -> Any:
        """Register a script, and remember its source."""
        source = script if isinstance(script, str) else script.decode(errors="replace")
        _sources[hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()] = source
        return super().register_script(script)  # type: ignore[misc]

    def execute_command(self, *words: Any, **options: Any) -> Any:
        """Run a command, and return its reply."""
        try:
            return super().execute_command(*words, **options)  # type: ignore[misc]
        except ResponseError as error:
            if words[0] not in ("EVAL", "EVALSHA"):
                return _rerun_stack(error, self, [(words, options)])[0]
            source = words[1] if words[0] == "EVAL" else _sources.get(words[1])
            if not isinstance(source, str) or source.startswith(_ENTER_MARGIN):
                raise
            return rerun_script(error, self, source, *words[2:])

    def pipeline(self, *args: Any, **kwargs: Any) -> Any:
        """Return a pipeline."""
        pipeline = super().pipeline(*args, **kwargs)  # type: ignore[misc]
        pipeline.execute = partial(self._execute_pipeline, pipeline, pipeline.execute)
        return pipeline

    def _execute_pipeline(self, pipeline: Any, execute: Any, *args: Any, **kwargs: Any) -> Any:
        """Call a pipeline's own method *execute*, and return the replies."""
        # A full Redis refuses all of a transaction, but only the writes of another pipeline.
        is_repeatable = pipeline.transaction and not pipeline.watching
        stack = list(pipeline.command_stack) if is_repeatable else None
        try:
            return execute(*args, **kwargs)
        except ResponseError as error:
            if not stack:
                raise
            return _rerun_stack(error, self, stack)


def _rerun_stack(error: ResponseError, client: Any, stack: Sequence[Any]) -> list[Any]:
    """Rerun commands, each with its options, and parse their replies as the client does."""
    commands = [words for words, _ in stack]
    # Any name will do if the first command has no key.
    replies = rerun_commands(error, client, commands[0][:2][-1], commands)
    for index, (words, options) in enumerate(stack):
        if parse := client.response_callbacks.get(words[0]):
            options.pop("keys", None)  # For redis-py's cache.
            replies[index] = parse(replies[index], **options)
    return replies


@cache
def _extend(base: type) -> type:
    """Return a subclass of *base* with :class:`MarginClient`."""
    return type(base.__name__, (MarginClient, base), {})


def use_margin(client: Any) -> Any:
    """Make a redis-py client a :class:`MarginClient`. Return any client."""
    if isinstance(client, Redis) and not isinstance(client, MarginClient):
        client.__class__ = _extend(client.__class__)
    return client


def stop_using_margin(client: object) -> None:
    """Undo :func:`use_margin`."""
    if isinstance(client, MarginClient):
        client.__class__ = type(client).__bases__[1]
