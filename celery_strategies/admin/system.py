"""All that Redis knows of workers, queues, tenants and limits at one moment. The other modules answer from it.

Large keys are read in pieces, so no command holds Redis for long. Times are in milliseconds since 1970, by its clock.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from celery.utils.functional import chunks
from redis.exceptions import ResponseError

from celery_strategies.broker import keys
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError, suggest_name

#: Every priority that Kombu knows.
PRIORITIES = "0123456789"
#: Where jobs of a queue are: these are fields of it.
STATES = ("waiting", "over_limit", "delayed", "running", "dead_letters")
#: Commands that go to Redis together, and members of a large key that one of them returns.
PIECE = 1000
#: The end of a pause that somebody has to end.
FOREVER = 9_999_999_999_999
#: What a worker says of itself, until it has said so.
ABOUT = dict(name="", pool="", strategy="", slots=0, works=False, consumer_priority=0, queues=())  # noqa: C408
#: Seconds in which a look goes through all keys, to find queues that only producers know.
LOOK = 0.25


@dataclass(frozen=True)
class Job:
    """A job that a slot of a worker has."""

    tag: str
    #: The worker's name, and whether it lives. What dead ones held, the next living one returns.
    worker: str
    is_alive: bool
    queue: str
    tenant: str
    #: The limits that count it, by their names in Redis.
    limits: list[str]
    since: int


@dataclass(frozen=True)
class Worker:
    """A worker, as it describes itself."""

    id: str
    last_beat: int
    is_alive: bool
    name: str
    pool: str
    strategy: str
    slots: int
    #: False until its first slot has started.
    works: bool
    consumer_priority: int
    #: In the order in which it reads them.
    queues: list[str]
    jobs: list[Job]


@dataclass(frozen=True)
class Place:
    """Where jobs of a tenant wait. Those that wait for a limit have a place of their own."""

    key: str
    priority: int
    tenant: str
    limit: str
    #: Who has the lowest is next; infinite if none of its jobs could run when a worker looked.
    tag: float
    waiting: int


@dataclass(frozen=True)
class Limit:
    """A limit of tasks, of a tenant in a queue, or of a queue. Most queues and tenants have no rule."""

    name: str
    #: How many jobs may run at once; None: any number.
    most: int | None = None
    #: Milliseconds for each job; 0: no rate.
    every: float = 0
    #: How many its rate lets start at once.
    burst: int = 1
    #: When its rate lets the next job start.
    free_at: float = 0
    #: 0 if it is not paused.
    paused_until: int = 0
    #: Jobs that wait for it, or for nothing but a slot.
    waiting: int = 0
    jobs: list[Job] = field(default_factory=list)

    def room(self, now: int) -> float:
        """Return how many jobs it lets start now."""
        if max(self.free_at, self.paused_until) > now:
            return 0
        room = math.inf if self.most is None else max(0, self.most - len(self.jobs))
        return min(room, self.burst) if self.every else room

    def unused(self, now: int) -> float:
        """Return how many more slots it could keep busy. A new worker frees the places of dead ones."""
        # What a rate has not used, in the last ten seconds at most, shows how far workers are behind it.
        missed = int(min(now - self.free_at, 10_000) / self.every) if self.every else 0
        living = [job for job in self.jobs if job.is_alive]
        return replace(self, jobs=living, burst=max(self.burst, missed)).room(now)


@dataclass(frozen=True)
class Tenant:
    """A tenant of a queue; its name is empty for jobs without one."""

    name: str
    waiting: int
    #: Those of them that wait for a limit of their task.
    over_limit: int
    running: int
    weight: float
    limit: Limit


@dataclass(frozen=True)
class Queue:
    """A queue, and all that concerns it."""

    name: str
    #: What is special about it, see ``set_queue.lua``.
    options: Mapping[str, Any]
    #: Jobs in Kombu's lists, by priority.
    new: list[int]
    delayed: int
    #: Those of them that are due, and that no worker has moved yet.
    due: int
    dead_letters: int
    places: list[Place]
    tenants: dict[str, Tenant]
    jobs: list[Job]
    #: Living workers that read it, and those that leave it to others of higher consumer priority.
    readers: list[Worker]
    standing_by: list[Worker]
    #: The name of its single active consumer.
    locked_by: str
    limit: Limit

    @property
    def has_tenants(self) -> bool:
        """Whether its workers look at whose a job is."""
        return bool(self.options.get("tenant"))

    @property
    def is_single(self) -> bool:
        """Whether it has a single active consumer."""
        return bool(self.options.get("single"))

    @property
    def waiting(self) -> int:
        """How many jobs wait, but for those over a limit, and delayed ones."""
        return sum(self.new) + sum(place.waiting for place in self.places if not place.limit)

    @property
    def over_limit(self) -> int:
        """How many jobs wait for a limit of their task."""
        return sum(place.waiting for place in self.places if place.limit)

    @property
    def hidden(self) -> int:
        """How many jobs wait where stock workers do not look."""
        return self.delayed + sum(place.waiting for place in self.places)

    @property
    def running(self) -> int:
        """How many jobs run."""
        return len(self.jobs)


@dataclass(frozen=True)
class System:
    """Everything, by names."""

    now: int
    workers: list[Worker]
    queues: dict[str, Queue]
    limits: dict[str, Limit]

    def queue(self, name: str) -> Queue:
        """Return a queue. Raises StrategiesError, with a hint, if nobody knows it."""
        if name not in self.queues:
            raise StrategiesError(f"there is no queue {name}; {suggest_name(name, self.queues)}")
        return self.queues[name]

    def room(self, queue: Queue, place: Place) -> float:
        """Return how many jobs of a place may start now, by what holds, not by what a worker has noticed."""
        return min(limit.room(self.now) for limit in self.limits_of(queue, place))

    def limits_of(self, queue: Queue, place: Place | None) -> list[Limit]:
        """Return the limits that a job at this place has: those of its queue, its tenant and its task."""
        if place is None:
            return [queue.limit]
        own = [self.limits[place.limit]] if place.limit else []
        return [queue.limit, queue.tenants[place.tenant].limit, *own]

    def rules(self) -> list[Limit]:
        """Return the limits that are in use, those for which most jobs wait first."""
        found = [*self.limits.values()]
        for queue in self.queues.values():
            inside = [queue.limit, *(tenant.limit for tenant in queue.tenants.values())]
            found += [one for one in inside if one.most or one.every or one.paused_until]
        return sorted(found, key=lambda one: (-one.waiting, -len(one.jobs), one.name))

    def ready(self, queue: Queue) -> int:
        """Return how many jobs could start now if there were enough slots. Workers can be scaled by it.

        So what only a worker can make ready counts, too: delayed jobs that are due, and jobs that dead workers held.
        """
        left = [job for job in queue.jobs if not job.is_alive]
        if queue.is_single and len(left) < len(queue.jobs):
            return 0
        ready = sum(queue.new) + queue.due + len(left)
        rooms: dict[int, float] = {}
        for place in queue.places:
            limits = self.limits_of(queue, place)
            rooms |= {id(one): one.unused(self.now) for one in limits if id(one) not in rooms}
            starting = min(place.waiting, *(rooms[id(limit)] for limit in limits))
            ready += int(starting)
            for limit in limits:  # Others wait for the same room.
                rooms[id(limit)] -= starting
        return int(min(1 if queue.is_single else ready, ready, queue.limit.unused(self.now)))


def look(app: Any, store: Store) -> System:
    """Read everything."""
    now = _read_time(store)
    workers = _read_workers(store, now)
    options = {
        name.decode(): json.loads(text)
        for name, text in store.link.call("HGETALL", store.keys.queues).items()
    }
    names = {*app.amqp.queues, *options, *_bound_queues(store)}
    names.update(name for worker in workers for name in worker.queues)
    queues = {
        name: _read_queue(store, name, options.get(name), workers, now) for name in sorted(names)
    }
    waiting = Counter[str]()
    for queue in queues.values():
        for place in queue.places:
            waiting[place.limit] += place.waiting
    jobs = [job for worker in workers for job in worker.jobs]
    used = {name for job in jobs for name in job.limits if not name.startswith("\n")}
    rules: dict[str, dict[str, float]] = {name: {} for name in sorted({*waiting, *used} - {""})}
    limits = _read_limits(store, rules, waiting, jobs, now)
    return System(now, workers, queues, limits)


# Redis


def ask(store: Store, commands: Iterable[tuple[Any, ...]]) -> list[Any]:
    """Return the replies to any number of commands. Raises ResponseError for what Redis refuses."""
    replies = [reply for some in chunks(iter(commands), PIECE) for reply in store.link.ask(*some)]
    for reply in replies:
        if isinstance(reply, ResponseError):
            raise reply
    return replies


def scan(store: Store, pattern: str, seconds: float = math.inf) -> Iterator[str]:
    """Yield the names of keys, without the prefix; stop after *seconds*."""
    end, cursor, start = time.monotonic() + seconds, b"0", len(store.keys.prefix)
    while True:
        pattern_of_all = store.keys.prefix + pattern
        cursor, found = store.link.call("SCAN", cursor, "MATCH", pattern_of_all, "COUNT", PIECE)
        yield from (name.decode(errors="replace")[start:] for name in found)
        if cursor == b"0" or time.monotonic() > end:
            return


def members(
    store: Store, command: Literal["HSCAN", "ZSCAN"], key: str
) -> Iterator[tuple[bytes, bytes]]:
    """Yield names and values of a hash, or members and scores of a sorted set, of any size."""
    cursor = b"0"
    while True:
        cursor, flat = store.link.call(command, key, cursor, "COUNT", PIECE)
        yield from zip(flat[::2], flat[1::2], strict=True)
        if cursor == b"0":
            return


# Parts


def living(store: Store, name: str) -> list[Worker]:
    """Return the workers of this name that are alive. Reads no queue."""
    # This changes nothing. It fails if Redis refuses writes: then living workers are silent, too.
    store.link.call("ZREM", store.keys.workers, "")
    return [
        one for one in _read_workers(store, _read_time(store)) if one.name == name and one.is_alive
    ]


def _read_time(store: Store) -> int:
    seconds, microseconds = store.link.call("TIME")
    return int(seconds) * 1000 + int(microseconds) // 1000


def _read_workers(store: Store, now: int) -> list[Worker]:
    beats = store.link.call("ZRANGE", store.keys.workers, 0, -1, "WITHSCORES")
    workers = []
    for name, beat in beats:
        worker = name.decode()
        fields, (_, listeners) = ask(
            store,
            [
                ("HGETALL", store.keys.worker(worker)),
                ("PUBSUB", "NUMSUB", store.keys.alive(worker)),
            ],
        )
        about = {**ABOUT, "name": worker, **json.loads(fields.get(b"about", b"{}"))}
        reservations = [json.loads(text) for slot, text in fields.items() if slot.isdigit()]
        # The rule of beat.lua.
        is_alive = now - beat < (1000 * about.get("stale_after", 10) if listeners else 1500)
        workers.append(
            Worker(
                id=worker,
                last_beat=int(beat),
                is_alive=is_alive,
                **{name: about[name] for name in ABOUT},
                jobs=[_job(about["name"], is_alive, reservation) for reservation in reservations],
            )
        )
    return sorted(workers, key=lambda worker: worker.name)


def _job(worker: str, is_alive: bool, reservation: Mapping[str, Any]) -> Job:
    return Job(
        tag=reservation["tag"],
        worker=worker,
        is_alive=is_alive,
        queue=reservation["queue"],
        tenant=(reservation.get("place") or "").partition("\n")[0],
        limits=list(reservation.get("limits") or ()),
        since=int(reservation["tag"].rpartition(":")[2]) // 1000,
    )


def _bound_queues(store: Store) -> set[str]:
    """Return the queues that Kombu has bound: any producer does, also if it has mistyped a name."""
    sets = [
        name
        for name in scan(store, "_kombu.binding.*", LOOK)
        if not name.endswith("pidbox") and not name.startswith("_kombu.binding.celeryev")
    ]
    bindings = ask(store, [("SMEMBERS", store.keys.prefix + name) for name in sets])
    # A binding is: routing key, pattern, queue.
    found = (binding.decode(errors="replace") for some in bindings for binding in some)
    return {binding.split(keys.SEPARATOR)[2] for binding in found}


def read_places(store: Store, queue: str) -> list[Place]:
    """Return where jobs wait of all tenants of a queue."""
    # A dict, since a member that moves while they are read can come twice.
    tags = {
        (priority, place.decode(errors="replace")): float(tag)
        for priority in PRIORITIES
        for place, tag in members(store, "ZSCAN", store.keys.of_queue(queue, f"keys:{priority}"))
    }
    names = [store.keys.of_queue(queue, f"jobs:{priority}:{place}") for priority, place in tags]
    lengths = ask(store, [("LLEN", name) for name in names])
    places = []
    for name, waiting, ((priority, place), tag) in zip(names, lengths, tags.items(), strict=True):
        tenant, _, limit = place.partition("\n")
        places.append(Place(name, int(priority), tenant, limit, tag, waiting))
    return places


def _read_limits(
    store: Store,
    rules: Mapping[str, Mapping[str, float]],
    waiting: Mapping[str, int],
    jobs: Sequence[Job],
    now: int,
) -> dict[str, Limit]:
    """Return limits by their names in Redis. *rules* are what holds if Redis has no rule for a name."""
    fields = ("most", "every", "burst", "next", "workers", "paused")
    found = ask(store, [("HMGET", store.keys.limit(name), *fields) for name in rules])
    running = defaultdict(list)
    for job in jobs:
        for name in job.limits:
            running[name].append(job)
    limits = {}
    for (name, rule), values in zip(rules.items(), found, strict=True):
        most, every, burst, following, sharing, paused = (
            number and float(number) for number in values
        )
        if most is None and every is None:
            most, every, burst = (rule.get(field) for field in fields[:3])
        every = (every or 0) / (sharing or 1)  # Celery means a rate for each worker.
        limits[name] = Limit(
            name=" in ".join(filter(None, reversed(name.split("\n")))),
            most=None if most is None else int(most),
            every=every,
            burst=int(burst or 1),
            free_at=(following or 0) - every * ((burst or 1) - 1),
            paused_until=int(paused) if paused and paused > now else 0,
            waiting=waiting.get(name, 0),
            jobs=running[name],
        )
    return limits


def _read_queue(
    store: Store,
    name: str,
    options: Mapping[str, Any] | None,
    workers: Iterable[Worker],
    now: int,
) -> Queue:
    delayed = store.keys.of_queue(name, "delayed")
    lists = keys.lists_of(store.keys.prefix, (keys.Queue(name, PRIORITIES),))
    *new, all_delayed, due, dead = ask(
        store,
        [
            *(("LLEN", key) for key in lists),
            ("ZCARD", delayed),
            ("ZCOUNT", delayed, "-inf", now),
            ("XLEN", store.keys.of_queue(name, "dead")),
        ],
    )
    state = {
        field.decode(errors="replace"): value.decode()
        for field, value in members(store, "HSCAN", store.keys.of_queue(name, "state"))
    }
    jobs = [job for worker in workers for job in worker.jobs if job.queue == name]
    readers = [worker for worker in workers if worker.is_alive and name in worker.queues]
    highest = max((worker.consumer_priority for worker in readers), default=0)
    holder = state.get("lock") if abs(now - float(state.get("renewed", 0))) < 2000 else None
    # What is not special has no places.
    places, options = (read_places(store, name) if options is not None else []), options or {}
    waiting, over_limit = Counter[str](), Counter[str]()
    for place in places:
        waiting[place.tenant] += place.waiting
        over_limit[place.tenant] += place.waiting if place.limit else 0
    running = Counter(job.tenant for job in jobs)
    fixed = {field[6:]: weight for field, weight in state.items() if field.startswith("fixed:")}
    names = sorted(
        {*waiting, *running, *fixed}, key=lambda one: (-waiting[one], -running[one], one)
    )
    # As rule_in in _limits.lua has it.
    rules = dict(options.get("limits") or {})
    others = options.get("others") or rules.get("*") or {}
    limits = {}
    if options.get("limited"):
        own = {f"\n{name}\n{one}": rules.get(one, others if one else {}) for one in ("", *names)}
        mine = {f"\n{name}\n{one}": waiting[one] - over_limit[one] for one in names if one}
        mine[f"\n{name}\n"] = sum(new) + sum(mine.values())
        limits = _read_limits(store, own, mine, jobs, now)

    def weight(tenant: str) -> float:
        """As share_of in _tenants.lua has it."""
        said = (state.get(f"weight:{priority}:{tenant}") for priority in PRIORITIES)
        return float(next(filter(None, (fixed.get(tenant), *said)), 1))

    return Queue(
        name=name,
        options=options,
        new=new,
        delayed=all_delayed,
        due=due,
        dead_letters=dead,
        places=places,
        tenants={
            one: Tenant(
                name=one,
                waiting=waiting[one],
                over_limit=over_limit[one],
                running=running[one],
                weight=weight(one),
                limit=limits.get(f"\n{name}\n{one}", Limit(one)) if one else Limit(one),
            )
            for one in names
        },
        jobs=jobs,
        readers=[worker for worker in readers if worker.consumer_priority == highest],
        standing_by=[worker for worker in readers if worker.consumer_priority < highest],
        locked_by=next((worker.name for worker in workers if worker.id == holder), ""),
        limit=limits.get(f"\n{name}\n", Limit(name)),
    )
