"""Keep the arguments that a caller has hidden out of what remains of a job: its errors, its retry and its record.

``publishing/hidden_arguments.py`` says which arguments those are.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import Any

from kombu.transport.virtual.base import Message
from kombu.utils.encoding import safe_repr

from celery_strategies.broker.constants import HIDDEN_HEADER
from celery_strategies.publishing.hidden_arguments import (
    HIDDEN,
    TEXT_OPTIONS,
    asks_to_keep,
    find_hidden_texts,
    find_signature_texts,
    find_signatures,
    read_texts,
    walk,
)
from celery_strategies.worker.execution.requests import get_arguments

#: What Celery writes of the arguments: in ``MaxRetriesExceededError``, and in the errors of ``pydantic=True``.
QUOTED_ARGUMENTS = re.compile(
    r"(Can\\?'t retry \S.*?\] args:).*|(input_value=).*?(?=, input_type=)"
)
#: A line of a traceback that says where it has passed.
FRAME = r'^[ |]*File ".*$'
#: A shorter value would match parts of an error that only happen to be equal.
MIN_VALUE_LENGTH = 3
#: A shorter value is replaced only where it is a whole word.
MAX_WORD_LENGTH = 8
#: Apps also hide arguments because they are huge.
MAX_VALUES = 1000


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
        #: The tasks of the signatures with hidden arguments.
        self.later_tasks = set[str]()
        #: The hidden ``args`` and ``kwargs``, each with its text.
        self._hidden: list[tuple[Any, str]] = []
        # A producer without this package sets no mark, but Celery copies the caller's options to the properties.
        if self.texts or not message.properties.keys().isdisjoint(TEXT_OPTIONS):
            arguments = get_arguments(message.payload)
            self.texts = self.texts or find_hidden_texts(*arguments, message.properties)
            self._add(arguments, self.texts)
        searched = message.payload if steps is None else steps
        for signature in find_signatures(searched) if searched else ():
            if texts := find_signature_texts(signature):
                self.later_tasks.add(signature["task"])
                self._add((signature.get("args"), signature.get("kwargs")), texts)

    def _add(self, arguments: Sequence[Any], texts: Mapping[str, str]) -> None:
        pairs = zip(TEXT_OPTIONS, arguments, strict=True)
        self._hidden += ((value, texts[option]) for option, value in pairs if option in texts)

    def scrub(self, text: str) -> str:
        """Return the text of an error without the hidden arguments."""
        if not self._hidden:
            return text
        text = QUOTED_ARGUMENTS.sub(lambda found: (found[1] or found[2]) + HIDDEN, text)
        if not (values := self._find_values(text)):
            return text
        pattern = re.compile(f"({FRAME})|{values}", re.MULTILINE)
        return pattern.sub(lambda found: found[1] or HIDDEN, text)

    def get_retry_headers(self, args: object, kwargs: object) -> dict[str, object]:
        """Return the mark for a retry with these arguments. It may have moved one from ``args`` to ``kwargs``."""
        if not self.texts:
            return {}
        return {HIDDEN_HEADER: self._find_passed_on(args, kwargs) | self.texts}

    def hide_in_replacement(self, replacement: object) -> None:
        """Hide the arguments of those jobs in a canvas to which this one passes a hidden value on."""
        for signature in find_signatures(replacement) if self.texts else ():
            options = signature.get("options")
            if isinstance(options, dict) and not signature.get("subtask_type"):
                texts = self._find_passed_on(signature.get("args"), signature.get("kwargs"))
                options.update(texts | options)

    def _find_passed_on(self, args: object, kwargs: object) -> dict[str, str]:
        """Return the texts for those of a call's ``args`` and ``kwargs`` that have a hidden value."""
        texts = zip(TEXT_OPTIONS, map(safe_repr, (args, kwargs)), strict=True)
        return {option: HIDDEN for option, text in texts if self.scrub(text) != text}

    def _find_values(self, text: str) -> str:
        """Return a pattern for the hidden values that are in a text, the longest first."""
        found = sorted((value for value in self._values if value in text), key=len, reverse=True)
        return "|".join(
            re.escape(value)
            if len(value) > MAX_WORD_LENGTH
            else rf"(?<!\w){re.escape(value)}(?!\w)"
            for value in found
        )

    @cached_property
    def _values(self) -> set[str]:
        """The strings and numbers in the hidden arguments, except those that the caller's own text shows."""
        return {
            value
            for arguments, text in self._hidden
            for value in islice(_spell_values(arguments), MAX_VALUES)
            if len(value) >= MIN_VALUE_LENGTH and value not in text
        }


def _spell_values(arguments: Any) -> Iterator[str]:
    """Yield the ways in which an error may quote the plain values in some arguments."""
    for value in walk(arguments):
        if type(value) is str:
            yield from (value, repr(value)[1:-1])
        elif type(value) is bytes:
            yield from (value.decode(errors="replace"), repr(value)[2:-1])
        elif type(value) in (int, float):
            yield safe_repr(value)


def scrub_error(message: Message, text: str) -> str:
    """Return the text of an error without the hidden arguments of a message, which may not be that of a task."""
    try:
        secrets = Secrets(message)
    except Exception:  # The body is malformed, and so no code has seen any arguments.
        return text
    return secrets.scrub(text)
