"""Load the Lua scripts.

Redis has no ``require``, so each script is bundled with the modules that it requires. The bundle also gets everything
that a script shares with Python, so that no value is written twice:

- ``constants.LOCK_TTL_MS`` is replaced with that value from ``constants.py``,
- ``models.Placement.FRONT`` with the value of that member of an enum in ``models.py``,
- ``kombu_names.SEP`` with that field of ``KombuNames``,
- and ``keys.jobs`` is generated from ``TEMPLATES`` in ``keys.py``.

A literal costs a call nothing, unlike a table or an argument. A misspelled name fails here, before Redis runs anything.
"""

from __future__ import annotations

import hashlib
import re
from enum import Enum
from functools import cache
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from celery_strategies.broker import constants, models
from celery_strategies.broker.keys import DEFAULT_NAMES, PARAMETER, TEMPLATES, KombuNames

LUA_DIRECTORY = Path(__file__).parent / "lua"
#: The scripts of workers and producers, and those that only operators need. Both use the modules in ``lua/lib/``.
_SCRIPT_PATHS = {
    path.stem: path
    for directory in (LUA_DIRECTORY, LUA_DIRECTORY.parent / "operations" / "lua")
    for path in directory.glob("*.lua")
}
SCRIPT_NAMES = tuple(sorted(_SCRIPT_PATHS))
#: The scripts that add jobs, and so must not get past ``maxmemory``. See ``lib/prelude.lua``.
PRODUCER_SCRIPTS = ("publish_unique",)
_FIRST_WRITE = "redis.call('DEL', KEYS[#KEYS])"
#: The names that ``lib/keys.lua`` defines by itself.
_OTHER_KEYS = ("unacked", "unacked_index", "kombu_list", "displaced")
_COMMENT_LINE = re.compile(r"^ *--.*$", re.MULTILINE)


class Script(NamedTuple):
    """A bundled script, and the digest by which Redis caches it."""

    source: str
    sha1: str


@cache
def load_script(name: str, kombu_names: KombuNames = DEFAULT_NAMES) -> Script:
    """Return ``lua/<name>.lua``, preceded by the prelude and by every module that it needs."""
    body = read_source(name)
    modules = {"define_key": ""}
    _collect_modules(body, modules)
    modules["define_key"] = _generate_keys("".join([body, *modules.values()]))
    loaders = [f"loaders.{module} = function()\n{text}end\n" for module, text in modules.items()]
    prelude = read_source("lib/prelude")
    if name in PRODUCER_SCRIPTS:
        # Redis refuses this write when it is full, as it does a plain publish.
        prelude = prelude.replace(
            _FIRST_WRITE,
            f"redis.call('LPUSHX', KEYS[#KEYS], '')\n{_FIRST_WRITE}",
        )
    source = _insert_values("".join([prelude, *loaders, body]), kombu_names)
    return Script(source, hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest())


def read_source(name: str) -> str:
    """Return the text of a script, or of another file ``lua/<name>.lua``."""
    return _SCRIPT_PATHS.get(name, LUA_DIRECTORY / f"{name}.lua").read_text(encoding="utf-8")


def _insert_values(source: str, kombu_names: KombuNames) -> str:
    """Return Lua source in which each shared name is replaced with its value.

    Raises:
        AttributeError: Python has no such name.
    """
    fields = {name.upper(): value for name, value in kombu_names._asdict().items()}
    shared = SimpleNamespace(
        constants=constants, models=models, kombu_names=SimpleNamespace(**fields)
    )
    return re.sub(
        r"\b(?:constants|models|kombu_names)\.(?!py\b)\w+(?:\.\w+)?",
        lambda match: _to_literal(attrgetter(match[0])(shared)),
        source,
    )


def _to_literal(value: object) -> str:
    """Return the Lua literal for a string, a number, or the value of an enum's member."""
    if isinstance(value, Enum):
        return _to_literal(value.value)
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        escaped = re.sub(rb"[^\w :{}@-]", lambda match: b"\\%03d" % ord(match[0]), value.encode())
        return f"'{escaped.decode()}'"
    raise TypeError(f"A script cannot use the value {value!r}")


def _generate_keys(source: str) -> str:
    """Return a Lua module that defines, by name, each key that *source* uses.

    Raises:
        KeyError: A key has no template.
    """
    names = re.findall(r"(?<![\w.])keys\.(\w+)", _COMMENT_LINE.sub("", source))
    lines = ["local root = ARGV[1] .. constants.KEY_ROOT", "return function(name)"]
    for name in dict.fromkeys(name for name in names if name not in _OTHER_KEYS):
        # The parts alternate between text and the names of parameters.
        parts = PARAMETER.split(TEMPLATES[name])
        terms = [part if i % 2 else _to_literal(part) for i, part in enumerate(parts) if part]
        key = " .. ".join(["root", *terms])
        if parameters := parts[1::2]:
            key = f"function({', '.join(parameters)}) return {key} end"
        lines.append(f"  if name == '{name}' then return {key} end")
    return "\n".join([*lines, "end", ""])


def _collect_modules(source: str, modules: dict[str, str]) -> None:
    """Add the text of each module that *source* requires, directly or indirectly, to *modules*."""
    for name in re.findall(r"require\('(\w+)'\)", source):
        if name not in modules:
            modules[name] = read_source(f"lib/{name}")
            _collect_modules(modules[name], modules)
