"""Load the Lua scripts. Redis has no ``require``, so each script is bundled with the modules that it requires."""

from __future__ import annotations

import hashlib
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

from celery_strategies.broker.keys import DEFAULT_NAMES, KombuNames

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
_FIRST_WRITE = "redis.call('DEL', ARGV[1] .. 'strategies:nothing')"


class Script(NamedTuple):
    """A bundled script, and the digest by which Redis caches it."""

    source: str
    sha1: str


@cache
def load_script(name: str, kombu_names: KombuNames = DEFAULT_NAMES) -> Script:
    """Return ``lua/<name>.lua``, preceded by the prelude and by every module that it needs."""
    body = read_source(name)
    modules = {"kombu_names": _generate_module(kombu_names)}
    _collect_modules(body, modules)
    loaders = [f"loaders.{module} = function()\n{text}end\n" for module, text in modules.items()]
    prelude = read_source("lib/prelude")
    if name in PRODUCER_SCRIPTS:
        # Redis refuses this write when it is full, as it does a plain publish.
        prelude = prelude.replace(
            _FIRST_WRITE,
            f"redis.call('LPUSHX', ARGV[1] .. 'strategies:nothing', '')\n{_FIRST_WRITE}",
        )
    source = "".join([prelude, *loaders, body])
    return Script(source, hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest())


def read_source(name: str) -> str:
    """Return the text of a script, or of another file ``lua/<name>.lua``."""
    return _SCRIPT_PATHS.get(name, LUA_DIRECTORY / f"{name}.lua").read_text(encoding="utf-8")


def _generate_module(names: KombuNames) -> str:
    """Return a Lua module with Kombu's names. As arguments, they would add to the cost of every call."""
    fields = [
        "{} = '{}'".format(field, "".join(f"\\{byte:03}" for byte in value.encode()))
        for field, value in names._asdict().items()
        if field != "global_keyprefix"
    ]
    return f"return {{ {', '.join(fields)} }}\n"


def _collect_modules(source: str, modules: dict[str, str]) -> None:
    """Add the text of each module that *source* requires, directly or indirectly, to *modules*."""
    for name in re.findall(r"require\('(\w+)'\)", source):
        if name not in modules:
            modules[name] = read_source(f"lib/{name}")
            _collect_modules(modules[name], modules)
