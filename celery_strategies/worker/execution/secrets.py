"""Find the arguments that a caller has hidden, so that nothing that remains of a job has them.

``publishing/hidden_arguments.py`` says which arguments those are. An error may quote one in any spelling, so a job with
hidden arguments keeps no message of an error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from kombu.transport.virtual.base import Message

from celery_strategies.broker.constants import HIDDEN_HEADER
from celery_strategies.publishing.hidden_arguments import (
    HIDDEN,
    TEXT_OPTIONS,
    asks_to_keep,
    find_given_texts,
    find_hidden_texts,
    find_signature_texts,
    find_signatures,
    read_texts,
)
from celery_strategies.worker.execution.requests import get_arguments


class Secrets:
    """The hidden arguments in a job's verified message: its own, and those of the signatures in it.

    Create this before the job runs, since a run may change the decoded body.

    Args:
        message: The message.
        steps: The part of the body with the job's later steps, if known. That spares a search of its arguments.
    """

    def __init__(self, message: Message, steps: Sequence[object] | None = None) -> None:
        #: The texts that hide the job's own arguments, by their option.
        self.texts = read_texts(message.headers)
        #: Whether the producer knew that the task has ``keep_failed=True``.
        self.is_kept = asks_to_keep(message.headers)
        if not self.texts and may_be_hidden(message):
            self.texts = find_hidden_texts(*get_arguments(message.payload), message.properties)
        searched = message.payload if steps is None else steps
        #: The tasks of the signatures with hidden arguments.
        self.later_tasks = {
            signature["task"]
            for signature in (find_signatures(searched) if searched else ())
            if find_signature_texts(signature)
        }

    @property
    def is_hidden(self) -> bool:
        """Whether the job's own arguments are hidden."""
        return bool(self.texts)

    def note_retry(self, args: Any, kwargs: Any, options: Mapping[str, Any]) -> None:
        """Count the job as hidden if the *options* of ``Task.retry()`` hide the retry's arguments."""
        if args or kwargs:
            self.texts = find_given_texts(args, kwargs, options) | self.texts

    def get_retry_headers(self, args: object, kwargs: object) -> dict[str, object]:
        """Return the mark for a retry. That hides all of its arguments, since it may have moved one to ``kwargs``."""
        if not self.texts:
            return {}
        parts = zip(TEXT_OPTIONS, (args, kwargs), strict=True)
        return {HIDDEN_HEADER: {option: HIDDEN for option, part in parts if part} | self.texts}


def may_be_hidden(message: Message) -> bool:
    """Return whether a message, whose body may be malformed, has a text for its arguments."""
    # A producer without this package sets no mark, but Celery copies the caller's options to the properties.
    return HIDDEN_HEADER in message.headers or not message.properties.keys().isdisjoint(
        TEXT_OPTIONS
    )
