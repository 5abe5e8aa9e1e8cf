"""What a worker and its slots ask of Redis: one method for each script. Times are in milliseconds.

Every method may be called again after a :class:`~celery_strategies.broker.connection.LostError`: a call that had arrived
does no harm twice.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from redis.exceptions import NoScriptError, ResponseError

from celery_strategies.broker.connection import Link
from celery_strategies.broker.keys import Keys, Limit, Queue, lists_of

logger = logging.getLogger(__name__)

_LUA = Path(__file__).parent / "lua"


def _read(name: str) -> str:
    """Return the text of a script. The line ``-- include: limits`` in it stands for ``_limits.lua``."""
    text = (_LUA / f"{name}.lua").read_text()
    return re.sub(r"(?m)^ *-- include: (\w+)$", lambda part: _read(f"_{part[1]}"), text)


SCRIPTS = {path.stem: _read(path.stem) for path in sorted(_LUA.glob("[a-z]*.lua"))}
HASHES = {name: hashlib.sha1(text.encode()).hexdigest() for name, text in SCRIPTS.items()}

#: Where a message can go that a slot holds: see ``lua/move.lua``.
Where = Literal["done", "back", "last", "lost", "retried", "delayed", "dead"]
#: Who sets a limit.
Who = Literal["people", "code", "nobody"]


class Reservation(NamedTuple):
    """The one message that a slot holds."""

    tag: str
    queue: str
    #: As it was published; None if somebody else has taken it back.
    message: bytes | None
    #: The term of the lock, if the queue has a single active consumer.
    term: int | None
    #: The limit of its task for which it has waited, and which has room for it now.
    limit: str

    @property
    def number(self) -> int:
        """When it was fetched, in microseconds: unique within its slot."""
        return int(self.tag.rpartition(":")[2])


class Store:
    """Redis, as one connection reaches it."""

    def __init__(self, link: Link, prefix: str = "") -> None:
        self.link = link
        self.keys = Keys(prefix)

    def _run(self, script: str, *arguments: Any, keys: Sequence[str] = ()) -> Any:
        command = ("EVALSHA", HASHES[script], len(keys), *keys, self.keys.prefix, *arguments)
        try:
            return self.link.call(*command)
        except NoScriptError:
            self.link.call("SCRIPT", "LOAD", SCRIPTS[script])
            return self.link.call(*command)

    def why(self, error: ResponseError, queues: Iterable[Queue]) -> str:
        """Return what is wrong if Redis refuses a call that has to do with *queues*."""
        if "WRONGTYPE" in str(error):
            wanted = dict.fromkeys(lists_of(self.keys.prefix, tuple(queues)), "list")
            wanted |= {self.keys.unacked: "hash", self.keys.unacked_index: "zset"}
            for name, kind in wanted.items():
                found = self.link.call("TYPE", name).decode()
                if found not in (kind, "none"):
                    return f"the key {name} is a {found}, not a {kind}: rename or delete it"
        return str(error).rstrip(".")

    # A slot

    def fetch(
        self,
        worker: str,
        slot: int,
        done: str,
        strategy: str,
        queues: Sequence[Queue],
        call: int = 0,
        early: bool = False,
    ) -> Reservation | None:
        """Acknowledge the message *done* and return the slot's next one; None if nothing may run.

        *call* numbers the calls of a slot and never falls. With *early* the new message is acknowledged, too.
        """
        found = self._run(
            "fetch",
            worker,
            slot,
            done,
            strategy,
            call,
            int(early),
            *(part for queue in queues for part in queue),
            keys=lists_of(self.keys.prefix, tuple(queues)),
        )
        if not found:
            return None
        tag, queue, message, term, limit = found
        return Reservation(
            tag.decode(),
            queue.decode(),
            message,
            int(term) if term else None,
            limit.decode() if limit else "",
        )

    def acknowledge_early(self, tag: str) -> None:
        """Have a message never come back, without waiting. The slot holds it until it has done it."""
        self.link.tell(("ZREM", self.keys.unacked_index, tag))

    def move(self, worker: str, slot: int, tag: str, where: Where, detail: object = "") -> bool:
        """End a reservation by putting its message where ``move.lua`` says; False if the slot does not hold it."""
        moved = self._run("move", worker, slot, tag, where, detail)
        if isinstance(moved, list):
            queue, reason = (part.decode(errors="replace") for part in moved)
            logger.error(
                "A job of queue %s is a dead letter now: %s. `celery strategies dead-letters %s` shows it",
                *(queue, reason, queue),
            )
        return bool(moved)

    def enter(self, worker: str, slot: int, tag: str, limits: Iterable[Limit]) -> bool:
        """Return whether a job has room in all its limits. If not, it waits in Redis, and the slot is free."""
        flat = [
            part
            for limit in limits
            for part in (*_rule(limit), int(limit.per_worker), int(limit.duration))
        ]
        return bool(self._run("enter", worker, slot, tag, *flat) == b"")

    def rewrite(self, tag: str, queue: str, message: Mapping[str, Any]) -> None:
        """Replace a held message by one that says the same, and that Kombu's own recovery would not lose."""
        self.link.tell(("HSET", self.keys.unacked, tag, json.dumps([message, "", queue])))

    # A worker

    def beat(
        self,
        worker: str,
        *,
        silent: float = 10_000,
        about: Mapping[str, Any] | None = None,
        stopping: bool = False,
        priority: int = 0,
        polling: float = 1000,
        queues: Sequence[str] = (),
        locked: Sequence[str] = (),
    ) -> dict[str, str]:
        """Say that a worker lives, and return those that seem dead, with their last beats.

        They do after *silent* ms, or sooner if nobody listens for them. A queue that a living worker of higher consumer
        *priority* reads is left to that: this one looks there once in three times *polling* ms. *locked* are the queues
        with a single active consumer whose locks it keeps, if it has them.
        """
        found = self._run(
            "beat",
            worker,
            int(silent),
            json.dumps(about or {}),
            int(stopping),
            priority,
            polling,
            len(queues),
            *queues,
            *locked,
        )
        texts = [text.decode() for text in found]
        return dict(zip(texts[::2], texts[1::2], strict=True))

    def leave(
        self,
        worker: str,
        beat: str = "",
        deaths: int | None = None,
        jobs: Mapping[str, str] | None = None,
    ) -> tuple[int, int]:
        """End a worker, and return how many of its messages went back, and how many became dead letters.

        *beat* is its last one, if others say that it is dead: (-1, 0) if it has beaten since. *deaths* is None if it
        was told to end, else after how many deaths a message is a dead letter (0: never). *jobs* says by tag which
        messages are "done" and which "ran" when it ended: no other had begun. None: nobody knows, so all ran.
        """
        known = "" if jobs is None else json.dumps(jobs)
        returned, dead, has_more = self._run(
            "leave", worker, beat, "" if deaths is None else deaths, known
        )
        if has_more:
            # Another worker may do the rest at the same time.
            more, letters = self.leave(worker, beat, deaths, jobs)
            return returned + max(0, more), dead + letters
        return returned, dead

    def reservations(self, worker: str) -> dict[int, dict[str, Any]]:
        """Return what a worker's slots hold, as ``_common.lua`` describes it."""
        fields = self.link.call("HGETALL", self.keys.worker(worker))
        return {int(slot): json.loads(text) for slot, text in fields.items() if slot.isdigit()}

    def message(self, tag: str) -> tuple[dict[str, Any] | None, bool]:
        """Return a message that a slot holds, decoded, and whether it was acknowledged already."""
        record, score = self.link.ask(
            ("HGET", self.keys.unacked, tag), ("ZSCORE", self.keys.unacked_index, tag)
        )
        return (json.loads(record)[0] if record else None), score is None

    def revoke(self, tasks: Iterable[str], until: float) -> None:
        """Remember that tasks are revoked, for workers that start later. *until* is in seconds since 1970."""
        self.link.call(
            "ZADD", self.keys.revoked, *(part for task in tasks for part in (until, task))
        )
        self.link.call("EXPIREAT", self.keys.revoked, math.ceil(until))

    def revoked(self) -> list[str]:
        """Return the ids of revoked tasks."""
        self.link.call("ZREMRANGEBYSCORE", self.keys.revoked, "-inf", time.time())
        return [task.decode() for task in self.link.call("ZRANGE", self.keys.revoked, 0, -1)]

    def due(self, queues: Iterable[str]) -> int:
        """Let run what may run by now; return in how many ms there is something to do again, -1 = never."""
        return int(self._run("due", *queues))

    def assign(self, worker: str, queue: Queue, most: int = 100) -> int:
        """Move some of a backlog to its tenants; return how many, 0 or less if there is nothing to do."""
        return int(self._run("assign", worker, *queue, most))

    def recount(self, interval: int = 10_000) -> int:
        """Correct the counts of running jobs, at most once in *interval* ms; return how many were wrong."""
        return int(self._run("recount", interval))

    # A queue

    def set_queue(self, queue: str, **options: Any) -> None:
        """Say what is special about a queue: see ``set_queue.lua``. None = nothing."""
        flat = [part for name, value in options.items() for part in (name, json.dumps(value))]
        if self._run("set_queue", queue, *flat):
            self._recall(queue)

    def set_limit(self, limit: Limit, queue: str = "", who: Who = "code") -> None:
        """Change the rule of a limit, for those who wait, too.

        With a *queue*, the limit's name is a tenant of it, ``*`` (every tenant without a rule of its own), or "" (the
        queue itself). *who* says it: "people" win over "code", until "nobody" does.
        """
        self._run("set_limit", queue, *_rule(limit), "" if who == "nobody" else who)
        if queue:
            while self.recount(0):  # It counts what runs already.
                pass
        if queue and limit.name == "*":
            self._recall(queue)

    def _recall(self, queue: str) -> None:
        """Let run whoever may by now. If this ends half-way, the others go on once one of their jobs has ended."""
        for priority in range(10):
            cursor = b"0"
            while (cursor := self._run("recall", queue, priority, cursor)) != b"0":
                pass

    def pause(self, queue: str, tenant: str, until: float | None) -> None:
        """Fetch nothing from a queue, or of its *tenant* if it is not "", until then (ms since 1970).

        None = fetch again.
        """
        self._run("pause", queue, tenant, "" if until is None else until)

    def set_weight(self, queue: str, tenant: str, weight: float | None) -> None:
        """Set the weight of a tenant, for what waits already, too; None = that of its messages."""
        self._run("set_weight", queue, tenant, "" if weight is None else weight)

    def delayed(self, queue: str) -> list[dict[str, Any]]:
        """Return the messages that wait for their ETA, decoded."""
        members = self.link.call("ZRANGE", self.keys.of_queue(queue, "delayed"), 0, -1)
        return [json.loads(member.split(b" ", 2)[2]) for member in members]

    def depth(self, queue: Queue) -> int:
        """Return how many messages of a queue wait, whatever for."""
        lengths = [("LLEN", name) for name in lists_of(self.keys.prefix, (queue,))]
        size = ("HGET", self.keys.of_queue(queue.name, "state"), "size")
        delayed = ("ZCARD", self.keys.of_queue(queue.name, "delayed"))
        return sum(int(count or 0) for count in self.link.ask(size, delayed, *lengths))

    def rollback(self, queue: str, most: int = 100) -> int:
        """Give some messages back to Kombu's lists; return how many, -1 while a worker of ours reads the queue."""
        return int(self._run("rollback", queue, most))

    def purge(self, queue: str, most: int = 25) -> int:
        """Delete what waits in a queue, and return how many messages that were."""
        deleted = 0
        while some := int(self._run("purge", queue, most)):
            deleted += some
        return deleted

    def purge_tenant(self, queue: str, tenant: str, limits: Iterable[str] = ()) -> int:
        """Delete a tenant's jobs, also those that wait for *limits*; return how many that were."""
        return int(self._run("purge_tenant", queue, tenant, *limits))

    def retry(self, queue: str, letter: str) -> bool:
        """Put a dead letter back into its queue; return False if it is gone."""
        return bool(self._run("retry", queue, letter))

    def repair(self, queue: str, places: Iterable[tuple[int, str]], write: bool = True) -> int:
        """Find jobs again that no fetch would find, and return at how many places: see ``repair.lua``.

        Without *write* only look.
        """
        flat = [part for place in places for part in place]
        return int(self._run("repair", queue, int(write) or "", *flat))

    def count(self, queue: str) -> int:
        """Count anew what waits, and return how many jobs that was wrong by: see ``count.lua``."""
        return int(self._run("count", queue))


def _rule(limit: Limit) -> tuple[Any, ...]:
    burst = limit.burst if limit.burst > 1 else ""
    return limit.name, "" if limit.most is None else limit.most, limit.every or "", burst
