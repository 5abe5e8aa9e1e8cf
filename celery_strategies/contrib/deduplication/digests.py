"""Turn the parts of a call into the digest of its unique key. Stored keys depend on every byte of these texts."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress

from celery import Task
from kombu.utils.json import dumps

from celery_strategies.publishing.arguments import get_signature

#: Matches at least each key in JSON that was no string. A dict of those begins with one, and a mixed one is not sorted.
_OTHER_KEY = re.compile(r'\{"(?:[-\d]|(?:true|false|null|NaN|Infinity)")')


def name_arguments(task: Task, args: Sequence[object], kwargs: Mapping[str, object]) -> object:
    """Return a call's arguments by name as far as those are known, without the ones that equal their defaults."""
    signature = get_signature(task, args, kwargs)
    try:
        bound = signature.bind_partial(*args, **kwargs)
    except TypeError:  # A decorator may take keywords of its own.
        return [args, kwargs]
    return {
        name: value
        for name, value in bound.arguments.items()
        if not (
            type(value) is type(default := signature.parameters[name].default) and value == default
        )
    }


def encode_value(value: object) -> str:
    """Return the same text for all values that a worker would receive as equal."""
    with suppress(TypeError):  # Keys of several types cannot be sorted.
        if not _OTHER_KEY.search(text := dumps(value, sort_keys=True)):
            return text
    # Decoding turns the keys of all dicts into strings, which have another order than numbers.
    return json.dumps(json.loads(dumps(value)), sort_keys=True)


def is_encodable(value: object) -> bool:
    """Return whether Kombu's JSON can hold a value."""
    try:
        dumps(value)
    except Exception:  # The encoders of an app's own types may raise anything.
        return False
    return True


def hash_parts(parts: Sequence[object]) -> str:
    """Return the digest of a key or a scope."""
    return hashlib.sha256(dumps(parts).encode()).hexdigest()[:32]
