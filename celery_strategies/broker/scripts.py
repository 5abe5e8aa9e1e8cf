"""Load the Lua scripts.

Redis has no ``require``, so scripts are bundled with the modules that they require. Nearly all scripts are in one
bundle, and the first argument of a call names the one to run. Redis keeps each bundle and its compiled code in memory,
so a bundle for each script would take up to half of a small server. The price is that ``SLOWLOG`` shows the same
digest for most scripts, so look at the name after the keys.

A bundle also gets everything that a script shares with Python, so that no value is written twice:

- ``constants.LOCK_TTL_MS`` is replaced with that value from ``constants.py``,
- ``models.Placement.FRONT`` with the value of that member of an enum in ``models``,
- ``kombu_names.SEP`` with that field of ``KombuNames``,
- and ``keys.state(queue)`` with the concatenation that its entry of ``TEMPLATES`` in ``keys.py`` describes.

Each folder that has scripts has its own ``keys.py`` with ``TEMPLATES``, which can also add constants and enums.

A literal costs a call nothing, unlike a table or a function. A misspelled name fails here, before Redis runs anything.
"""

from __future__ import annotations

import hashlib
import re
from collections import ChainMap
from enum import Enum
from functools import cache
from importlib import import_module
from inspect import getmembers
from itertools import zip_longest
from operator import attrgetter
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

from celery_strategies.broker import constants, models
from celery_strategies.broker.keys import DEFAULT_NAMES, PARAMETER, KombuNames

PACKAGE = Path(__file__).parents[1]
#: The Lua files of the core and of the features. ``ack.lua`` is a script, and ``_clock.lua`` is the module ``clock``.
PATHS = {
    path.stem: path
    for pattern in ("broker/lua/*/*.lua", "contrib/*/lua/*.lua")
    for path in PACKAGE.glob(pattern)
}
#: The scripts that run for each job, or several times a second. They are also functions: see ``functions.py``.
FUNCTION_SCRIPTS = (
    "ack",
    "acquire_limits",
    "classify",
    "fetch",
    "heartbeat",
    "maintain_queues",
    "promote_scheduled",
    "set_markers",
)
#: The scripts that add jobs, and so must not get past ``maxmemory``.
PRODUCER_SCRIPTS = ("publish_unique",)
#: The scripts that ``status`` needs, which have a small bundle of their own.
_STATUS_SCRIPTS = ("read_limits", "read_maxmemory", "read_messages", "read_silence")
#: These need so many modules that a copy in that bundle would cost a small server most of a megabyte.
_LOOKUP_SCRIPTS = ("count_backlog", "read_records")
#: The scripts that have no first write, so that an operator can look at a server that refuses writes.
READING_SCRIPTS = (*_STATUS_SCRIPTS, *_LOOKUP_SCRIPTS)
#: Redis checks ``maxmemory`` only at a script's first write, and always allows DEL, so workers can drain a full server.
#: On a replica, this fails before the script has changed anything. The last of KEYS is always ``nothing``. It
#: never exists, so a cluster refuses the whole call while the hash slot is migrating, when some of the script's keys
#: may already be on another node.
_FIRST_WRITE = "if {} then redis.call('DEL', KEYS[#KEYS]) end\n".format(
    " and ".join(f"ARGV[1] ~= '{name}'" for name in _LOOKUP_SCRIPTS)
)
#: Redis refuses this write when it is full, as it does a plain publish. A refused call never reaches the prelude's
#: ``collect_garbage()``, and the copies of refused messages would keep the server full. So the call first drops its
#: message, which is the last argument, and then repeats the write to raise Redis's own error.
_PRODUCER_WRITE = """if type(redis.pcall('LPUSHX', KEYS[#KEYS], '')) == 'table' then
collectgarbage('step', constants.COLLECTION_FACTOR * #table.remove(ARGV) / 1024)
redis.call('LPUSHX', KEYS[#KEYS], '')
end
"""
#: The scripts never see this argument, so their ARGV is the same as in a function.
_TAKE_NAME = "local script_name = table.remove(ARGV, 1)\n"
#: A function needs no first write. Redis refuses it wherever it refuses writes, and these flags allow it the rest of
#: what a script may do.
_FUNCTION = """register_function({{
function_name = FUNCTION_PREFIX .. '{name}',
flags = {{ 'allow-oom', 'allow-cross-slot-keys' }},
callback = function(call_keys, call_arguments)
KEYS, ARGV = call_keys, call_arguments
copy_globals()
{body}end }})
"""
#: A function finds a global slowly, through a metatable. Most globals do not exist yet while a library is loaded, so
#: the first call copies these to locals.
_GLOBALS = "cjson, ipairs, math, pairs, pcall, redis, tonumber, type, unpack"
_LIBRARY_OPENING = f"""local register_function = redis.register_function
local function get_globals() return {_GLOBALS} end
local KEYS, ARGV, {_GLOBALS}
local function copy_globals() if not redis then {_GLOBALS} = get_globals() end end
"""
#: In a bundle, this and a file's name are on the line before the file's text. Other comments become empty lines.
_FILE_MARKER = "--@"
#: How Redis names a line of a bundle in an error.
_POSITION = re.compile(r"@?user_(?:script|function): ?(\d+)")
#: Redis keeps a bundle's source in memory, and needs neither of these. So no Lua string may contain " -- ".
_COMMENT_OR_INDENT = re.compile(r"^ *--(?!@).*$| -- .*$|^ +", re.MULTILINE)
#: An argument of a call, with up to two levels of parentheses, and a key with its arguments.
_ARGUMENT = r"(?:[^(),]|\((?:[^()]|\([^()]*\))*\))+"
_KEY = re.compile(rf"(?<![\w.])keys\.(\w+)(?:\(({_ARGUMENT}(?:,{_ARGUMENT})*)\))?")


class Script(NamedTuple):
    """A bundle of scripts or a library, and the digest by which Redis knows it."""

    source: str
    sha1: str

    @classmethod
    def from_source(cls, source: str) -> Script:
        """Return the script with this source."""
        return cls(source, hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest())

    def locate(self, error: Exception, header_lines: int = 0) -> None:
        """Rewrite the positions in an error's message, such as ``user_script:1841``, to ones like ``_jobs.lua:52``.

        *header_lines* is the number of lines that were sent before the source.
        """

        def find_file(position: re.Match[str]) -> str:
            lines = self.source.split("\n")[: int(position[1]) - header_lines]
            for distance, line in enumerate(reversed(lines)):
                if line.startswith(_FILE_MARKER):
                    return f"{line.removeprefix(_FILE_MARKER)}.lua:{distance}"
            return position[0]

        error.args = tuple(
            _POSITION.sub(find_file, text) if isinstance(text, str) else text for text in error.args
        )


@cache
def load_script(name: str, kombu_names: KombuNames = DEFAULT_NAMES) -> Script:
    """Return the bundle that contains ``<name>.lua``. A call must pass *name* before the script's own arguments.

    Raises:
        KeyError: There is no such script.
    """
    # Scripts get the key prefix as an argument, so the partitions of a cluster can share a bundle.
    return _load_bundle(_get_first_writes()[name], kombu_names._replace(global_keyprefix=""))


@cache
def _get_first_writes() -> dict[str, str]:
    """Return the first write of each script, sorted by name so that a bundle has the same digest on every machine."""
    return {
        **{name: _FIRST_WRITE for name in sorted(PATHS) if not name.startswith("_")},
        **dict.fromkeys(PRODUCER_SCRIPTS, _PRODUCER_WRITE + _FIRST_WRITE),
        **dict.fromkeys(_STATUS_SCRIPTS, ""),
    }


@cache
def _load_bundle(first_write: str, kombu_names: KombuNames) -> Script:
    """Return the bundle of all scripts that begin with *first_write*."""
    branches = (
        f"if script_name == '{name}' then\n{_build_body(name)}end\n"
        for name, write in _get_first_writes().items()
        if write == first_write
    )
    return _bundle(first_write + _TAKE_NAME, "".join(branches), kombu_names)


@cache
def load_library(kombu_names: KombuNames = DEFAULT_NAMES) -> Script:
    """Return the code of a library with a function for each of ``FUNCTION_SCRIPTS``, and ``ping``, which does nothing.

    The caller must define ``FUNCTION_PREFIX`` before the code. It begins the name of each function.
    """
    bodies = {name: _build_body(name) for name in FUNCTION_SCRIPTS} | {"ping": ""}
    functions = (_FUNCTION.format(name=name, body=body) for name, body in bodies.items())
    return _bundle(_LIBRARY_OPENING, "".join(functions), kombu_names)


def _build_body(name: str) -> str:
    """Return the text of a script, with the prelude's ``begin_call()``, ``end_call()`` and ``collect_garbage()``."""
    source = _read_marked(name)
    # Once this function has returned, its locals no longer keep messages alive.
    reply = f"(function()\n{source}end)()"
    if "\nend_call()" not in source:
        reply = f"end_call({reply})"
    return f"begin_call()\nreturn collect_garbage({reply})\n"


def _bundle(opening: str, body: str, kombu_names: KombuNames) -> Script:
    """Return *opening*, the prelude, the modules that *body* needs, and *body*."""
    modules: dict[str, str] = {}
    prelude = _read_marked("_prelude")
    _collect_modules(prelude + body, modules)
    code = _COMMENT_OR_INDENT.sub("", opening + prelude + _build_loader(modules) + body)
    return Script.from_source(_insert_values(_KEY.sub(_expand_key, code), kombu_names))


def _build_loader(modules: dict[str, str]) -> str:
    """Return the Lua function ``load_module(name)``, which runs one of some modules.

    Redis runs a whole script in every call, and one function is created faster than one for each module.
    """
    branches = (f"if name == '{name}' then\n{source}end\n" for name, source in modules.items())
    return f"function load_module(name)\n{''.join(branches)}end\n"


def _read_marked(name: str) -> str:
    """Return the text of ``<name>.lua`` after the line by which :meth:`Script.locate` finds it."""
    return f"{_FILE_MARKER}{name}\n{read_source(name)}"


def read_source(name: str) -> str:
    """Return the text of ``<name>.lua``."""
    return _read_files()[name]


def preload_scripts() -> None:
    """Load all that bundling a script needs. Otherwise that happens at the first call, which an outage may delay."""
    _read_files()
    import_key_modules()


@cache
def _read_files() -> dict[str, str]:
    """Read all Lua files at once. An upgrade in place may replace them before a worker needs its last script."""
    return {name: path.read_text(encoding="utf-8") for name, path in PATHS.items()}


@cache
def import_key_modules() -> list[ModuleType]:
    """Return the module ``keys`` of each folder that has scripts."""
    folders = {
        path.relative_to(PACKAGE).as_posix().partition("/lua/")[0] for path in PATHS.values()
    }
    packages = sorted(folder.replace("/", ".") for folder in folders)
    return [import_module(f"celery_strategies.{package}.keys") for package in packages]


@cache
def get_templates() -> dict[str, str]:
    """Return the templates of all keys, including those of the features."""
    return dict(ChainMap(*(module.TEMPLATES for module in import_key_modules())))


def _insert_values(source: str, kombu_names: KombuNames) -> str:
    """Return Lua source in which each shared name is replaced with its value.

    Raises:
        AttributeError: Python has no such name.
    """
    fields = {name.upper(): value for name, value in kombu_names._asdict().items()}
    # Not vars(), which leaves a lazy import unresolved.
    extra = {name: value for module in import_key_modules() for name, value in getmembers(module)}
    shared = SimpleNamespace(
        constants=SimpleNamespace(**extra | dict(getmembers(constants))),
        models=SimpleNamespace(**extra | dict(getmembers(models))),
        kombu_names=SimpleNamespace(**fields),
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


def _expand_key(match: re.Match[str]) -> str:
    """Return the Lua expression for a match of ``_KEY``.

    Raises:
        KeyError: The key has no template.
        ValueError: The key has the wrong number of arguments.
    """
    name = match[1]
    arguments = match[2] or ""
    if name == "kombu_list":  # _keys.lua defines it.
        return match[0]
    if name == "unacked_index":
        return "(ARGV[1] .. kombu_names.UNACKED_INDEX_KEY)"
    # The parts alternate between text and the names of parameters.
    template = get_templates()[name]
    texts = PARAMETER.split(template)[::2]
    values = re.findall(_ARGUMENT, arguments)
    if len(values) != len(texts) - 1:
        raise ValueError(f"{match[0]} does not fit the template {template}")
    terms = ["key_root"]
    for text, value in zip_longest(texts, values):
        terms += filter(None, (text and _to_literal(text), value and f"({value})"))
    return f"({' .. '.join(terms)})"


def _collect_modules(source: str, modules: dict[str, str]) -> None:
    """Add the text of each module that *source* requires, directly or indirectly, to *modules*."""
    for name in re.findall(r"require(?:_lazily)?\('(\w+)'\)", source):
        if name not in modules:
            modules[name] = _read_marked(f"_{name}")
            _collect_modules(modules[name], modules)
