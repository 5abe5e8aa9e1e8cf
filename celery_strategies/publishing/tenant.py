"""Own whose job a message is: its tenant with a weight, and its group, as headers of the message.

Who says so, in this order: the headers that a publish names, the function of the settings, and the
task that publishes. A retry keeps what it has.
"""

from __future__ import annotations

import enum
import inspect
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal, NamedTuple

from celery import Celery
from celery._state import _task_stack  # type: ignore[attr-defined]
from celery.exceptions import SoftTimeLimitExceeded

from celery_strategies.errors import FairShareError, one_line
from celery_strategies.publishing.mistakes import tolerant
from celery_strategies.settings import Settings, check_name

#: The weights that exist. One job of weight 1e-17 would stop its queue for ever.
LIGHTEST, HEAVIEST = 1e-6, 1e6
#: The settings whose functions are being called.
_asking: ContextVar[tuple[str, ...]] = ContextVar("asking", default=())


class NoTenant(enum.Enum):
    """Hold the one value :data:`NO_TENANT`."""

    NO_TENANT = "no tenant"

    def __repr__(self) -> str:
        return "celery_strategies.NO_TENANT"


NO_TENANT: Literal[NoTenant.NO_TENANT] = NoTenant.NO_TENANT
"""What a function of `strategies_fair_share` returns for a job without a tenant. With None, it gets its parent's."""


@dataclass(frozen=True)
class Publication:
    """A task that is about to be queued, as the function in ``strategies_fair_share`` gets it.

    ``args`` and ``kwargs`` are the task's own: do not change them. ``queue`` is None for a
    publish to an exchange. ``headers`` are those that the publish names, without Celery's.
    """

    task: str
    id: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    queue: str | None
    priority: int | None
    headers: Mapping[str, Any]
    app: Celery

    def argument(self, name: str) -> Any:
        """Return an argument of the task by its name, even if it was given by position.

        None if the call leaves it out. Of a task that this process does not know, only keyword arguments are found.
        """
        task = self.app.tasks.get(self.task)
        if name in self.kwargs or task is None:
            return self.kwargs.get(name)
        try:
            given = inspect.signature(task.run).bind_partial(*self.args, **self.kwargs)
        except TypeError:  # Arguments that do not fit are for the task to refuse.
            return None
        return given.arguments.get(name)


class Tag(NamedTuple):
    """A kind of tag: a tenant, which has a name and a weight, or a group, which has a name."""

    what: str
    #: What a job is queued without if nobody can say it.
    loss: str
    setting: str
    function: Callable[[Publication], object] | None
    name_header: str
    weight_header: str = ""


def tags_of(settings: Settings) -> list[Tag]:
    """Return what is tagged under ``settings``."""
    tags = []
    if settings.fair_share:
        function = None if settings.fair_share is True else settings.fair_share
        headers = (settings.fair_key_header, settings.fair_weight_header)
        tags.append(Tag("tenant", "tenant", "strategies_fair_share", function, *headers))
    if settings.group_mode or settings.group_key:
        loss, header = "group, so it runs in no order", settings.group_key_header
        tags.append(Tag("group", loss, "strategies_group_key", settings.group_key, header))
    return tags


def headers_of(
    tag: Tag, publication: Publication, fields: Mapping[str, Any], settings: Settings
) -> dict[str, Any]:
    """Return the headers that say whose job a message is; ``fields`` are those of its protocol.

    A wrong answer counts as none. With ``strategies_strict``, it raises FairShareError.
    """
    given = publication.headers
    if fields["retries"]:
        kept = {name: given[name] for name in (tag.name_header, tag.weight_header) if name in given}
        return kept if tag.name_header in kept else _inherited(tag)
    said = None
    with tolerant(settings, tag.loss):
        said = _said(tag, publication)
    return _inherited(tag) if said is None else said


def _said(tag: Tag, publication: Publication) -> dict[str, Any] | None:
    """Return what the publish or the function says: {} is nobody's job, None is no opinion."""
    given = publication.headers
    answer: Any
    if tag.name_header in given:
        who = f"header {tag.name_header} is"
        answer = NO_TENANT if given[tag.name_header] is None else given[tag.name_header]
        if tag.weight_header in given:
            answer = answer, given[tag.weight_header]
    elif tag.function is None:
        return None
    else:
        who = f"{tag.setting} returned"
        answer = ask(tag.setting, tag.function, publication, about=f"task {publication.task}")
    try:
        return _read(tag, answer)
    except ValueError as error:
        problem = f"{who} {one_line(repr(answer))} for task {publication.task}"
        raise FairShareError(f"{problem}: a {tag.what} {error}") from None


def ask(setting: str, function: Callable[..., object], *arguments: Any, about: str) -> object:
    """Return what a function of the settings says. Raises FairShareError if it fails."""
    if (
        setting in _asking.get()
    ):  # It would be asked again for each job that it queues, without end.
        raise FairShareError(f"{setting} has queued {about} itself: queue it somewhere else")
    before = _asking.set((*_asking.get(), setting))
    try:
        return function(*arguments)
    except SoftTimeLimitExceeded:
        raise
    except Exception as error:
        # Kombu, around us, would take a bare KeyError for a lost connection.
        problem = f"{setting} raised {one_line(repr(error))} for {about}"
        raise FairShareError(problem) from error
    finally:
        _asking.reset(before)


def _read(tag: Tag, answer: Any) -> dict[str, Any] | None:
    """Return the headers for an answer. Raises ValueError with the rule that it breaks."""
    name, weight = answer, None
    if tag.weight_header and isinstance(answer, (tuple, list)):
        if len(answer) != 2:
            raise ValueError("must be a name, or a pair of name and weight")
        name, weight = answer
    if name is None:
        return None
    if name is NO_TENANT:
        return {}

    headers: dict[str, Any] = {tag.name_header: check_name(name)}
    if tag.weight_header and weight is not None and weight != 1:
        weight = float(weight) if isinstance(weight, Decimal) else weight
        if not isinstance(weight, (int, float)) or not LIGHTEST <= weight <= HEAVIEST:
            raise ValueError(f"must have a weight from {LIGHTEST:g} to {HEAVIEST:g}")
        headers[tag.weight_header] = weight
    return headers


def _inherited(tag: Tag) -> dict[str, Any]:
    """Return the headers of the job that runs here, also if it has called other tasks directly."""
    for task in reversed(_task_stack.stack):
        for request in reversed(task.request_stack.stack):
            # Task protocol 1 keeps them in a dict of their own.
            found = {**(request.headers or {}), **vars(request)}
            if found.get(tag.name_header) is not None:
                headers = (tag.name_header, tag.weight_header)
                return {name: found[name] for name in headers if found.get(name) is not None}
    return {}
