"""Find the mistakes in a configuration that leave it valid, but without its effect."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from celery import Celery

from celery_strategies.errors import truncate_line
from celery_strategies.publishing.routes import get_queue_name, get_routed_queues, read_routes
from celery_strategies.publishing.second_apps import find_second_apps
from celery_strategies.settings import Settings
from celery_strategies.settings.loader import find_misplaced_keys, spell_key
from celery_strategies.upstream.app import has_config_source
from celery_strategies.worker.checks.registry import Finding, register

#: Short words often differ by one letter on purpose, as "us" and "uk" do. Those are not reported as typos.
MIN_WORD_LENGTH = 4
TENANT_PATTERN_HINT = (
    "to limit each tenant of a kind, return Tenant(name, concurrency=1) from the tenant function. "
    "Only * alone stands for all tenants"
)


@register("app")
def check_celeryconfig(app: Celery, *_: object) -> Iterator[Finding]:
    """Warn if the working directory has a celeryconfig with our settings, and the app loads no configuration."""
    if "celeryconfig" in sys.modules or has_config_source(app):
        return
    with suppress(OSError):
        if b"strategies_" in Path("celeryconfig.py").read_bytes().lower():
            yield Finding.warning(
                "setup",
                "celeryconfig.py has settings of celery-strategies, but the app has not loaded it",
                'call app.config_from_object("celeryconfig") where the app is created',
            )


@register("app")
def check_prefixes(app: Celery, *_: object) -> Iterator[Finding]:
    """Warn about settings that lack the prefix ``strategies_``, or that misspell it."""
    for key, correct in find_misplaced_keys(app.conf):
        message = f"{key} is not a setting, and has no effect"
        yield Finding.warning("setup", message, f"did you mean {correct}?")


@register("app")
def check_second_apps(app: Celery, settings: Settings, _: object) -> Iterator[Finding]:
    """Warn about another Celery object that publishes this app's tasks without its settings."""
    for second in find_second_apps(app, settings):
        keys = ", ".join(spell_key(app.conf, name) for name in second.missing)
        message = (
            f"task {second.task} is published by another Celery object, {second.app.main or 'without a name'}, "
            f"which lacks {keys}. Only the producer of a job applies those"
        )
        cure = "declare the tasks on this app"
        if second.is_shared:
            cure = "shared tasks use the app that was created last: create the other with set_as_current=False"
        yield Finding.warning(
            "producers", message, f"{cure}, or give both objects the same setup() and settings"
        )


@register("app")
def check_patterns(app: Celery, settings: Settings, _: object) -> Iterator[Finding]:
    """Warn about a limit for a name such as ``server:*``. That is no error, since a real name may have a star."""
    limits = settings.limits
    for kind, names, hint in (
        ("tenant", limits.tenants, TENANT_PATTERN_HINT),
        ("task", limits.tasks, "name each task, or give the tasks a @limit with the same name="),
        ("queue", limits.queues, "name each queue"),
    ):
        for name in sorted(name for name in names if "*" in name):
            key = spell_key(app.conf, "limits")
            message = (
                f"{key} limits only the {kind} whose name is {name}, because names are not patterns"
            )
            yield Finding.warning("limits", message, hint)


@register("app")
def check_queue_spelling(app: Celery, settings: Settings, _: object) -> Iterator[Finding]:
    """Warn about a queue in the settings that the app does not know, if it knows one of nearly that name.

    Any other unknown queue may be that of another worker, and a router function may return any queue. Only ``doctor``
    can tell.
    """
    if None not in read_routes(app):
        yield from find_unknown_queues(app, settings, only_misspelt=True)


def find_unknown_queues(
    app: Celery, settings: Settings, in_use: Collection[str] = (), *, only_misspelt: bool = False
) -> Iterator[Finding]:
    """Yield a finding for each queue in the settings that the app does not name, and that is not *in_use*."""
    known = {*get_named_queues(app), *in_use}
    for setting, names in _get_queue_settings(settings).items():
        for name in sorted(set(names).difference(known)):
            key = spell_key(app.conf, setting)
            message = f"{key} names the queue {name}, which is not among the known queues"
            others = sorted(set(known).difference(names))
            if similar := next((other for other in others if _is_misspelling(name, other)), None):
                yield Finding.warning("setup", message, f"did you mean {shlex.quote(similar)}?")
            elif not only_misspelt:
                queues = truncate_line(", ".join(sorted(known)))
                hint = f"correct the name, or start a worker for it. The queues in use are {queues}"
                yield Finding.warning("setup", message, hint)


def get_named_queues(app: Celery) -> set[str]:
    """Return the queues that an app declares, or that its tasks or static routes name. A worker's include ``-Q``."""
    own = (get_queue_name(getattr(task, "queue", None)) for task in app.tasks.values())
    return {*get_routed_queues(app), *(name for name in own if isinstance(name, str))}


def _get_queue_settings(settings: Settings) -> dict[str, Collection[str]]:
    """Return the queues that each setting names."""
    values = {
        "ranks": settings.ranks,
        "priority_levels": settings.priority_levels,
        "single_active_consumer": settings.single_active_consumer,
        "stop_at_failure": settings.stop_at_failure,
        "fair_share_exclude": settings.fair_share_exclude,
        "limits": settings.limits.queues,
        "max_backlog": settings.max_backlog,
    }
    return {setting: value for setting, value in values.items() if isinstance(value, Collection)}


def _is_misspelling(name: str, other: str) -> bool:
    """Return whether two names differ only in their case, their separators, or by a typo in a word.

    The names of sibling queues do not count, such as ``ledger-eu`` and ``ledger-us``, ``shard10`` and ``shard11``, or
    ``reports`` and ``exports``.
    """
    words, other_words = (re.findall(r"[^\W\d_]+|\d+", text.lower()) for text in (name, other))
    if "".join(words) == "".join(other_words):
        return True
    return len(words) == len(other_words) and all(
        map(_is_similar_word, words, other_words, strict=True)
    )


def _is_similar_word(word: str, other: str) -> bool:
    """Return whether two words begin alike and differ by at most one edit (Damerau-Levenshtein distance)."""
    if word.isdigit() or word[0] != other[0] or max(len(word), len(other)) < MIN_WORD_LENGTH:
        return word == other
    while word and other and word[0] == other[0]:
        word, other = word[1:], other[1:]
    while word and other and word[-1] == other[-1]:
        word, other = word[:-1], other[:-1]
    return max(len(word), len(other)) <= 1 or (len(word) == 2 and word == other[::-1])
