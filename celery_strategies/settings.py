"""Own the settings: their names, what each may be, and what they mean together.

:func:`load` reads them from ``app.conf`` and refuses what is wrong, so it also serves as a check
before a roll-out. Must not touch Redis, nor change the app's configuration.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import ModuleType
from typing import Any, Literal, TypeAlias
from uuid import UUID

from celery.app.task import Context
from celery.utils.imports import import_from_cwd
from kombu import Queue

from celery_strategies.errors import ImproperlyConfigured, invalid, one_line

__all__ = ("STRATEGIES", "Settings", "check_name", "load", "read", "read_limit")

#: The strategies, the default first.
STRATEGIES = ("priority", "round_robin", "max_len", "min_len")

#: What can run the tasks, the default first, and where that is.
POOLS = {
    "prefork": "celery_strategies.pools.prefork:ProcessPool",
    "threads": "celery_strategies.pools.threads:ThreadPool",
    "solo": "celery_strategies.pools.solo:SoloPool",
    "asyncio": "celery_strategies.pools.asyncio:AsyncPool",
    "gevent": "celery_strategies.pools.gevent:GeventPool",
    "eventlet": "celery_strategies.pools.eventlet:EventletPool",
}

#: The priorities that have a list of their own for a stock producer or worker.
STOCK_STEPS = (0, 3, 6, 9)

#: Kombu knows the priorities 0 to 9.
MOST_LEVELS = 10

#: Longest name of a tenant, a group or a limit, in bytes of UTF-8: it becomes part of a Redis key.
LONGEST_NAME = 512

#: A header of such a name would change the task, or be lost when the task is retried.
CELERY_HEADERS = {*vars(Context), "argsrepr", "compression", "kwargsrepr", "lang", "meth", "task"}

#: What can have a limit.
LIMITED = ("tasks", "tenants", "queues")

Function: TypeAlias = Callable[[Any], object]


@dataclass(frozen=True)
class Settings:
    """Hold the checked settings of a worker or a producer; times are in seconds.

    The text below each is what ``docs/reference/settings.md`` says of it.
    """

    strategy: str = STRATEGIES[0]
    """How a worker picks the next queue. `priority`: the first one that has jobs. `round_robin`: each in turn.
    `max_len`: the one with the most jobs. `min_len`: the one with the fewest."""
    ranks: Mapping[str, int] = field(default_factory=dict)
    """The order of the queues, as in `strategies_ranks = {"alerts": 1, "reports": 2}`. The lowest number goes first.
    Queues without one come last, in the order of `-Q`."""
    priority_levels: int | Mapping[str, int] | None = None
    """How many priorities a queue has; 0 is the most urgent. One number is for all queues.
    `strategies_priority_levels = {"reports": 3}` is for one of them."""
    default_priority: int | None = None
    """The priority of a job that names none. Unset, it is 1 in queues with `strategies_priority_levels`, and 0 in
    others."""
    pool: str = "prefork"
    """What runs the jobs of a worker: `prefork` (processes), `threads`, `asyncio` (an event loop), `solo` (the worker
    itself), `gevent` or `eventlet`. Start the last two with `-P gevent` or `-P eventlet`, not with `-P strategies`."""
    polling_interval: float = 0.1
    """How often an idle worker looks for new jobs, in seconds, if Redis does not allow `CLIENT TRACKING`. If it does,
    workers hear of new jobs at once."""
    single_active_consumer: tuple[str, ...] = ()
    """Queues whose jobs run one at a time, in order, as in `strategies_single_active_consumer = ["ledger"]`. One worker
    runs them. If it dies, another one goes on."""
    consumer_priority: int = 0
    """While a worker with a higher number reads a queue, this worker leaves the queue to it."""
    max_deliveries: int = 5
    """How many processes may die while they run a job. Then the job becomes a dead letter. `0`: any number."""
    stale_after: float = 10.0
    """A worker that has been silent for this many seconds counts as dead, and others run its jobs."""
    fair_share: Function | Literal[True] | None = None
    """A function that gets a `Publication`, and returns a tenant, such as a customer. Tenants then take
    turns. It may be a path, as in `strategies_fair_share = "proj.tenancy:tenant_of"`. `.delay()` waits for it, so keep
    it fast. `True`: there is no function, and programs that queue jobs name the tenant in a header."""
    fair_share_by: str = "jobs"
    """What tenants get equal shares of: `jobs`, or `time`, so that nobody gets more by having long jobs."""
    fair_key_header: str = "fair_key"
    """The message header that names the tenant."""
    fair_weight_header: str = "fair_weight"
    """The message header with the tenant's weight. A tenant with weight 3 gets three times as much as one with 1."""
    event_fair_share: Callable[[str, Any], object] | None = None
    """A function that gets an event's topic and payload, and returns what `strategies_fair_share` does."""
    #: Rules as :func:`read_limit` returns them, by name.
    limits: Mapping[str, Mapping[str, Mapping[str, float]]] = field(
        default_factory=lambda: {kind: {} for kind in LIMITED}
    )
    """How many jobs may run at once (`to`), and how many may start in a second, minute or hour (`rate`), over all
    workers. `burst` of these may start together. `*` is each tenant without a limit of its own, as in
    `strategies_limits = {"tenants": {"*": {"to": 5}}, "queues": {"reports": {"rate": "100/m", "burst": 10}}}`."""
    group_mode: str | None = None
    """`fifo`: jobs of a group run one at a time, in order. Different groups run side by side."""
    group_key: Function | None = None
    """Which group a job belongs to: a function, or its path, that gets a `Publication` and returns a name."""
    group_key_header: str = "group_key"
    """The message header that names the group."""
    strict: bool = False
    """`True`: a mistake in a setting, in a function such as `strategies_fair_share`, or in a header makes `.delay()`
    fail. That is for tests and staging. Otherwise the mistake is logged, and the job is queued without that value.
    Workers never start with a wrong setting."""

    def levels(self, queue: Queue | str) -> int | None:
        """Return how many priorities ``queue`` has, or None if nobody said.

        An entry for the queue in ``strategies_priority_levels`` wins, then the queue's own
        ``x-max-priority`` (which Celery fills from ``task_queue_max_priority``), then the number
        for all queues. Raises ImproperlyConfigured for a wrong ``x-max-priority``.
        """
        name = queue if isinstance(queue, str) else queue.name
        if isinstance(self.priority_levels, Mapping) and name in self.priority_levels:
            return self.priority_levels[name]

        if isinstance(queue, Queue):
            own = (queue.queue_arguments or {}).get("x-max-priority")
            highest = getattr(queue, "max_priority", None) if own is None else own
            if highest is not None:
                check = _number(0, math.inf, int)
                return min(check(f"x-max-priority of queue {name!r}", highest) + 1, MOST_LEVELS)

        return self.priority_levels if isinstance(self.priority_levels, int) else None

    def steps(
        self, queue: Queue | str, priority_steps: Iterable[int] | None = None
    ) -> tuple[int, ...]:
        """Return the priorities whose lists a worker reads for ``queue``, the most urgent first.

        Pass the ``Queue`` where there is one, since it may have an ``x-max-priority``.
        ``priority_steps`` are those of ``broker_transport_options``: they follow the queue's own
        levels, since stock producers write there, and everybody did before the levels were set.
        """
        levels = self.levels(queue) or 0
        stock = STOCK_STEPS if priority_steps is None else priority_steps
        return (*range(levels), *(step for step in sorted(stock) if step >= levels))


def load(
    conf: Mapping[str, Any],
    strategy: str | None = None,
    ranks: Iterable[str] = (),
    consumer_priority: int | None = None,
) -> Settings:
    """Return the settings in ``conf``, which is ``app.conf`` or any mapping.

    ``strategy``, ``ranks`` (each ``"QUEUE=N"``) and ``consumer_priority`` come from a worker's
    command line and win over the configuration. What a setting names by its path is imported.
    Raises ImproperlyConfigured for what is wrong, as :func:`read` finds it.
    """
    settings, wrong = read(conf)
    if wrong:
        raise wrong[0]
    options: dict[str, Any] = {"ranks": {**settings.ranks, **dict(map(_rank_option, ranks))}}
    if strategy is not None:
        options["strategy"] = RULES["strategy"]("--strategy", strategy)
    if consumer_priority is not None:
        check = RULES["consumer_priority"]
        options["consumer_priority"] = check("--consumer-priority", consumer_priority)
    return replace(settings, **options)


def read(conf: Mapping[str, Any]) -> tuple[Settings, list[ImproperlyConfigured]]:
    """Return the settings in ``conf`` that are right, and an error for each that is wrong.

    Wrong are values that break a rule or contradict another setting, unknown ``strategies_*`` names, and two spellings
    that disagree.
    """
    found, wrong = _find(conf)
    values = {name: value for name, (_, value) in found.items()}
    spelled = {name: spelling for name, (spelling, _) in found.items()}
    for name, error in _contradictions(Settings(**values), spelled):
        del values[name]
        wrong.append(error)
    return Settings(**values), wrong


def check_name(value: object) -> str:
    """Return ``value`` as the name of a tenant, a group or a limit: a string, an integer, or a UUID.

    Raises ValueError with the rule that it breaks.
    """
    if isinstance(value, int) and not isinstance(value, bool):
        value = format(int(value), "d")  # An IntEnum is its number.
    if isinstance(value, UUID):
        value = str(value)
    if not isinstance(value, str):
        raise ValueError("must be a string, an integer or a UUID")
    name = str.__str__(value)  # A StrEnum is its text.
    if not name or "\0" in name or "\n" in name:
        raise ValueError("must not be empty, nor contain a line break or a NUL character")
    if len(name.encode()) > LONGEST_NAME:
        raise ValueError(f"must be at most {LONGEST_NAME} bytes long in UTF-8")
    return name


def read_limit(setting: str, value: Mapping[str, Any]) -> dict[str, float]:
    """Return the rule of a limit, as in ``{"to": 5, "rate": "100/m", "burst": 10}``, as Redis keeps it.

    That is ``most`` (jobs at once), ``every`` (ms for each job) and ``burst``, each only if it is said. *setting* is
    what errors begin with. Raises ImproperlyConfigured for a wrong value.
    """
    rule: dict[str, float] = {}
    if value.get("to") is not None:
        rule["most"] = _number(1, math.inf, int)(f"{setting}: to", value["to"])
    if value.get("rate") is not None:
        match = re.fullmatch(r"(\d+(?:\.\d+)?)/([smh])", str(value["rate"]))
        if match is None or not float(match[1]):
            raise invalid(
                f"{setting}: rate", value["rate"], "must be a rate such as '10/s', '100/m' or '5/h'"
            )
        rule["every"] = {"s": 1000, "m": 60_000, "h": 3_600_000}[match[2]] / float(match[1])
    if value.get("burst") is not None:
        rule["burst"] = _number(1, math.inf, int)(f"{setting}: burst", value["burst"])
        if "every" not in rule:
            raise invalid(f"{setting}: burst", value["burst"], "needs a rate, too")
    if not rule:
        raise invalid(f"{setting}: to", None, "must be set, or rate, or both")
    return rule


def _contradictions(
    settings: Settings, spelled: Mapping[str, str]
) -> Iterator[tuple[str, ImproperlyConfigured]]:
    """Yield each setting that is right, but not beside the others, with its error."""
    default, levels = settings.default_priority, settings.priority_levels
    if default is not None and levels:
        fewest = levels if isinstance(levels, int) else min(levels.values())
        if default >= fewest:
            rule = f"must be below the lowest number of priority levels, which is {fewest}"
            yield "default_priority", invalid(spelled["default_priority"], default, rule)

    headers: dict[str, str] = {}
    names = ("fair_key_header", "fair_weight_header", "group_key_header")
    for name in sorted(
        names, key=spelled.__contains__
    ):  # A default is never the one that is wrong.
        header, setting = getattr(settings, name), spelled.get(name, f"strategies_{name}")
        if header in headers:
            yield name, invalid(setting, header, f"must differ from {headers[header]}")
        headers[header] = setting

    if settings.group_mode and settings.fair_share:
        rule = (
            f"must not be set together with {spelled['fair_share']}: groups run one job at a time, "
            "and fair share divides the slots among tenants"
        )
        yield "group_mode", invalid(spelled["group_mode"], settings.group_mode, rule)

    if settings.group_mode and settings.limits["tenants"]:
        setting = f"{spelled['limits']}['tenants']"
        rule = (
            f"must not be set together with {spelled['group_mode']}: groups run one job at a time"
        )
        yield "limits", invalid(setting, settings.limits["tenants"], rule)

    if settings.event_fair_share and not settings.fair_share:
        rule = "needs strategies_fair_share, too, which may be True"
        error = invalid(spelled["event_fair_share"], settings.event_fair_share, rule)
        yield "event_fair_share", error


# -- names -----------------------------------------------------------------------------------------


def _find(
    conf: Mapping[str, Any],
) -> tuple[dict[str, tuple[str, Any]], list[ImproperlyConfigured]]:
    """Return spelling and value of each setting in ``conf``, by its short name, and what is wrong.

    ``strategies_x``, ``CELERY_STRATEGIES_X`` and ``STRATEGIES_X`` are one setting, and so is
    ``STRATEGIES_X`` behind the app's own namespace. Celery maps only some of them by itself.
    """
    conf.get("strategies_strategy")  # The first access has a lazy app.conf read its configuration.
    conf = getattr(conf, "data", conf)
    namespace = getattr(conf, "prefix", None) or ""

    found: dict[str, tuple[str, Any]] = {}
    wrong = []
    # The first layer is what code has set on app.conf: it hides what a file says.
    for layer in getattr(conf, "maps", None) or [conf]:
        here: dict[str, tuple[str, Any]] = {}
        for spelling, name in _names(layer, namespace):
            try:
                value = _value(spelling, name, layer.get(spelling))
                other_spelling, other = here.get(name, (spelling, None))
                if value is not None and other is not None and value != other:
                    raise ImproperlyConfigured(
                        f"{other_spelling} and {spelling} are two spellings of one setting, and "
                        "their values differ: keep one of them"
                    )
            except ImproperlyConfigured as error:
                wrong.append(error)
            except Exception as error:  # A lazy value may raise anything.
                problem = f"{spelling} cannot be read: {one_line(repr(error))}"
                wrong.append(ImproperlyConfigured(problem))
            else:
                here[name] = (spelling, value) if other is None else (other_spelling, other)
        found = {**here, **found}
    return {name: pair for name, pair in found.items() if pair[1] is not None}, wrong


def _names(layer: Mapping[Any, Any], namespace: str) -> Iterator[tuple[str, str]]:
    """Yield each key of ``layer`` that looks like a setting of ours, with that one's short name."""
    # Not iter(layer): Celery wraps a configuration module in something that has keys() only.
    for key in list(layer.keys()):
        lowered = key.lower() if isinstance(key, str) else ""
        full = lowered.removeprefix(namespace.lower()).removeprefix("celery_")
        name = full.removeprefix("strategies_")
        if name == full or type(layer.get(key)) is ModuleType:
            continue  # Not ours, or `import celery_strategies.x as strategies_x`.
        # With a namespace, other upper-case names are the project's own.
        if name in RULES or not (namespace and key.isupper() and lowered == full):
            yield key, name


def _value(spelling: str, name: str, value: Any) -> Any:
    """Return the value of a setting as the package reads it. Raises ImproperlyConfigured."""
    if name not in RULES or not (spelling.islower() or spelling.isupper()):
        raise ImproperlyConfigured(f"{spelling} is not a setting; {_hint(spelling, name)}")
    return None if value is None else RULES[name](spelling, value)


def _hint(key: str, name: str) -> str:
    close = difflib.get_close_matches(name, RULES, n=1)
    if not close:
        return f"the strategies settings are {', '.join(f'strategies_{known}' for known in RULES)}"
    return f"did you mean {key[: -len(name)]}{close[0].upper() if key.isupper() else close[0]}?"


# -- values ----------------------------------------------------------------------------------------

#: Checks a value, and returns it as the package reads it. Gets the setting as the user spelled it.
Rule: TypeAlias = Callable[[str, Any], Any]


def _number(low: float, high: float, kind: type = float) -> Rule:
    wanted = "an integer" if kind is int else "a number of seconds"
    limits = f"from {low} to {high}" if high < math.inf else f"of at least {low}"

    def check(setting: str, value: Any) -> Any:
        is_number = isinstance(value, (int, kind)) and not isinstance(value, bool)
        if not is_number or not low <= value <= high:
            raise invalid(setting, value, f"must be {wanted} {limits}")
        return kind(value)

    return check


def _one_of(*choices: str) -> Rule:
    def check(setting: str, value: Any) -> str:
        # MaxLen, max-len and "max len" are max_len.
        plain = re.sub("[-_ ]", "", value).lower() if isinstance(value, str) else None
        for choice in choices:
            if plain == choice.replace("_", ""):
                return choice
        raise invalid(setting, value, f"must be one of {', '.join(choices)}")

    return check


def _name_of(what: str) -> Rule:
    def check(setting: str, value: Any) -> str:
        try:
            return check_name(value)
        except ValueError as error:
            raise invalid(setting, value, f"the name of a {what} {error}") from None

    return check


def _each(name: Rule, rule: Rule) -> Rule:
    """Return the rule for a dict, or pairs, of names and numbers."""

    def check(setting: str, value: Any) -> dict[str, Any]:
        try:
            pairs = dict(value)
        except (TypeError, ValueError):
            raise invalid(setting, value, "must be a dict of names and integers") from None
        return {name(setting, key): rule(f"{setting}[{key!r}]", one) for key, one in pairs.items()}

    return check


def _levels(setting: str, value: Any) -> Any:
    rule = _number(1, MOST_LEVELS, int)
    if isinstance(value, Mapping):
        rule = _each(_name_of("queue"), rule)
    return rule(setting, value)


def _flag(setting: str, value: Any) -> bool:
    if not isinstance(value, bool):
        raise invalid(setting, value, "must be True or False")
    return value


def _queues(setting: str, value: Any) -> tuple[str, ...]:
    if not isinstance(value, (list, tuple, set, frozenset)):
        raise invalid(setting, value, "must be a list of queue names")
    return tuple(_name_of("queue")(setting, queue) for queue in value)


def _limits(setting: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise invalid(setting, value, "must be a dict such as {'tenants': {'*': {'to': 5}}}")
    _check_keys(setting, value, LIMITED)
    found: dict[str, Any] = {kind: {} for kind in LIMITED}
    for kind, rules in value.items():
        where = f"{setting}[{kind!r}]"
        if not isinstance(rules, Mapping):
            raise invalid(where, rules, "must be a dict of names and limits")
        for name, rule in rules.items():
            one = f"{where}[{name!r}]"
            if not isinstance(rule, Mapping):
                raise invalid(one, rule, "must be a dict such as {'to': 5, 'rate': '100/m'}")
            _check_keys(one, rule, ("to", "rate", "burst"))
            found[kind][_name_of(kind[:-1])(where, name)] = read_limit(one, rule)
    return found


def _check_keys(setting: str, value: Mapping[Any, Any], known: Sequence[str]) -> None:
    for key in value:
        if key not in known:
            close = difflib.get_close_matches(str(key), known, n=1)
            hint = f"did you mean {close[0]!r}?" if close else f"it may have {', '.join(known)}"
            raise ImproperlyConfigured(f"{setting} has no {key!r}; {hint}")


def _rank_option(rank: str) -> tuple[str, int]:
    # The name of a queue may hold a "=", its rank may not.
    match = re.fullmatch(r"(.+)=([+-]?[0-9]{1,15})", rank)
    if match is None:
        raise invalid("--rank", rank, "must be QUEUE=N, where N is an integer (lower goes first)")
    return match[1], int(match[2])


def _header(setting: str, value: Any) -> str:
    if not isinstance(value, str) or not value or value in CELERY_HEADERS:
        raise invalid(setting, value, "must be the name of a header that Celery does not use")
    return value


def _function(setting: str, value: Any) -> Any:
    """Return the callable that ``value`` is, or the one at the path that it names."""
    found = value
    if isinstance(value, str):
        module, _, name = value.replace(":", ".").rpartition(".")
        try:
            # As Celery imports what `imports` names: the current folder counts.
            found = getattr(import_from_cwd(module), name)
        except Exception as error:
            why = one_line(f"{type(error).__name__}: {error}")
            raise invalid(setting, value, f"cannot be imported: {why}") from error
    if not callable(found):
        rule = "must be a callable, or where to import one from, as in 'proj.tenancy:fair_share'"
        raise invalid(setting, value, rule)
    return found


#: Each setting by its short name.
RULES: dict[str, Rule] = {
    "strategy": _one_of(*STRATEGIES),
    "ranks": _each(_name_of("queue"), _number(-(10**15), 10**15, int)),
    "priority_levels": _levels,
    "default_priority": _number(0, MOST_LEVELS - 1, int),
    "pool": _one_of(*POOLS),
    "polling_interval": _number(0.001, 60),
    "single_active_consumer": _queues,
    "consumer_priority": _number(-(10**6), 10**6, int),
    "max_deliveries": _number(0, math.inf, int),
    "stale_after": _number(2, 3600),
    "fair_share": lambda setting, value: True if value is True else _function(setting, value),
    "fair_share_by": _one_of("jobs", "time"),
    "fair_key_header": _header,
    "fair_weight_header": _header,
    "event_fair_share": _function,
    "limits": _limits,
    "group_mode": _one_of("fifo"),
    "group_key": _function,
    "group_key_header": _header,
    "strict": _flag,
}
