"""Match topics such as ``orders.created`` against AMQP-style patterns.

Kombu's matcher deviates from AMQP: its ``orders.#`` does not match ``orders``.
"""

from __future__ import annotations

from celery_strategies.errors import invalid_setting


def matches_topic(pattern: str, topic: str) -> bool:
    """Return whether a pattern matches a topic.

    Args:
        pattern: Dot-separated words, where ``*`` matches one word and ``#`` zero or more.
        topic: Dot-separated words.
    """
    words = topic.split(".")
    # Track every position in the topic that the pattern can have reached, to avoid backtracking.
    positions = {0}
    for part in pattern.split("."):
        if part == "#":
            positions = {end for start in positions for end in range(start, len(words) + 1)}
        else:
            positions = {i + 1 for i in positions if i < len(words) and part in ("*", words[i])}
    return len(words) in positions


def validate_pattern(pattern: str) -> None:
    """Check the syntax of a topic pattern.

    Raises:
        ImproperlyConfigured: A word is empty or mixes a wildcard with other characters.
    """
    for part in pattern.split("."):
        if not part or (part not in ("*", "#") and set(part) & {"*", "#"}):
            requirement = "must be words, * or # separated by dots, such as 'orders.*'"
            raise invalid_setting("pattern", pattern, requirement)
