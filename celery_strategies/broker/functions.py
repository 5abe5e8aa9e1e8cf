"""Run the frequent scripts as Redis Functions, where the server allows that.

A script builds its modules anew in every call, which takes longer than its commands. A library of functions builds them
once. Both come from the same source, and a client may use either at any time: on Redis 6.2, behind a proxy or under an
ACL that refuses functions, or while the library cannot be loaded, it runs the scripts.

A library belongs to the whole server, and is saved and replicated with the data. The names of its functions contain the
digest of its code, so that each version of the package has its own. Loading one deletes the oldest of the others.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Sequence
from contextlib import suppress

from celery_strategies.broker.connection import (
    REDIS_ERRORS,
    Argument,
    RedisConnection,
    Reply,
    ResponseError,
)
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.scripts import Script

#: A library is named ``celery_strategies_<Unix time of loading>_<digest>``.
NAME_PREFIX = "celery_strategies_"
#: The lines that precede the code of a library, and give its name and the prefix of its functions.
HEADER_LINES = 2
#: How many libraries a server keeps. A client whose library was deleted loads it again.
MAX_LIBRARIES = 4
#: The time between two attempts of a client to load its library, in seconds. It also keeps more than
#: ``MAX_LIBRARIES`` versions from replacing each other's libraries in every call.
RETRY_SECONDS = 300
#: The same while the server refuses scripts too, for example because it cannot save to disk.
OUTAGE_RETRY_SECONDS = 1

#: Returns 1 if the server has functions and the user may use them. Unlike a refused command, it leaves no entry in the
#: server's ACL log or error statistics. The check raises an error on Redis 6.2, and for a renamed command.
#: The script itself fails where all scripts do, because it begins with the same write.
_PROBE = """
redis.call('DEL', KEYS[1])
local ok, is_allowed = pcall(function()
  local check = redis.acl_check_cmd
  return check('FCALL', 'name', '0') and check('FUNCTION', 'LIST')
    and check('FUNCTION', 'LOAD', 'code') and check('FUNCTION', 'DELETE', 'name')
end)
return ok and is_allowed
"""
#: Matches Redis's errors for a function that has not started, because the library, the ACL or the server has changed.
_UNAVAILABLE = re.compile(r"^function not found|command ['`]fcall|'fcall' command", re.IGNORECASE)


class FunctionUnavailableError(Exception):
    """The function has not run. The caller must run the script."""


class Functions:
    """Calls functions on the server of one connection, and loads their library there."""

    def __init__(self, connection: RedisConnection, keys: Keys) -> None:
        self._connection = connection
        self._keys = keys
        self._loaded: Script | None = None
        self._prefix = ""
        self._next_attempt = -math.inf

    def is_ready(self, library: Script) -> bool:
        """Return whether the server had the library at the last call. If not, load it, unless that was tried lately.

        Raises:
            ConnectionLost: The connection failed.
        """
        if self._loaded is not library and time.monotonic() >= self._next_attempt:
            self._load(library)
        return self._loaded is library

    def call(self, name: str, arguments: Sequence[Argument]) -> Reply:
        """Run a function of the library that is ready. *arguments* are those of ``FCALL`` after the name.

        After any other error than the one below, the next :meth:`is_ready` checks the server anew.

        Raises:
            FunctionUnavailableError: The server no longer has the library, or refuses functions.
        """
        try:
            return self._connection.execute("FCALL", self._prefix + name, *arguments)
        except REDIS_ERRORS as error:
            self._loaded = None
            if not _UNAVAILABLE.search(str(error)):
                # A proxy may refuse functions in any words, or by disconnecting, and a restart may lose the library.
                self._next_attempt = -math.inf
                raise
        raise FunctionUnavailableError

    def on_disconnect(self) -> None:
        """Make the next :meth:`is_ready` check that the server still has the library. It may have restarted."""
        if self._loaded:
            self._loaded = None
            self._next_attempt = -math.inf

    def _load(self, library: Script) -> None:
        """Load the library unless the server has it, and check that its functions can be called."""
        try:
            is_allowed = _allows_functions(self._connection, self._keys)
        except ResponseError:
            self._next_attempt = time.monotonic() + OUTAGE_RETRY_SECONDS
            return
        self._next_attempt = time.monotonic() + RETRY_SECONDS
        if not is_allowed:
            return
        with suppress(*REDIS_ERRORS):  # Some proxies disconnect when they get an unknown command.
            names = _list_libraries(self._connection)
            if not any(name.endswith(library.sha1) for name in names):
                self._add(library, names)
            ping = _get_prefix(library) + "ping"
            self._connection.execute("FCALL", ping, 1, self._keys.nothing, self._keys.prefix)
            self._loaded = library
            self._prefix = _get_prefix(library)

    def _add(self, library: Script, others: list[str]) -> None:
        """Load the library, and delete the oldest of the *others* that are too many."""
        header = (
            f"#!lua name={NAME_PREFIX}{int(time.time())}_{library.sha1}\n"
            f"local FUNCTION_PREFIX = '{_get_prefix(library)}'\n"
        )
        # Redis refuses this when it is full, and when another client has just loaded the same functions.
        with suppress(ResponseError):
            self._connection.execute("FUNCTION", "LOAD", header + library.source)
            for name in others[: 1 - MAX_LIBRARIES]:
                self._connection.execute("FUNCTION", "DELETE", name)


def delete_libraries(connection: RedisConnection, keys: Keys) -> None:
    """Delete the libraries of all versions, if the server allows it. Workers that still run load theirs again."""
    with suppress(*REDIS_ERRORS):
        if _allows_functions(connection, keys):
            for name in _list_libraries(connection):
                connection.pipeline(("FUNCTION", "DELETE", name))


def _get_prefix(library: Script) -> str:
    """Return what the names of a library's functions begin with."""
    return f"strategies_{library.sha1[:16]}_"


def _allows_functions(connection: RedisConnection, keys: Keys) -> bool:
    """Return whether the server has functions, and the user may load and call them.

    Raises:
        ResponseError: The server refuses scripts.
    """
    return bool(connection.execute("EVAL", _PROBE, 1, keys.nothing) == 1)


def _list_libraries(connection: RedisConnection) -> list[str]:
    """Return the names of the package's libraries, oldest first."""
    libraries = connection.execute("FUNCTION", "LIST", "LIBRARYNAME", f"{NAME_PREFIX}*")
    return sorted(library[library.index(b"library_name") + 1].decode() for library in libraries)
