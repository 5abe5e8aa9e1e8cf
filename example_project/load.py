"""The traffic and the workers of the reference deployment. The dashboard and the benchmark of fairness run them."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random
from typing import Literal, NamedTuple

import saas
from celery import Signature, chord
from processes import Program, run_worker

WORKERS, SLOTS = 3, 4
#: A day is compressed to this many seconds. The other times are seconds since its start.
DAY = 50
NIGHTLY_AT, DEPLOY_AT = 30, 18
LIGHT_REQUESTS_PER_SECOND = 8

Kind = Literal["light", "heavy", "nightly"]


class Request(NamedTuple):
    """Something that is published, and what must come of it."""

    at: float
    kind: Kind
    signature: Signature
    #: The name of each job, and the seconds after which it would end if nothing had to wait.
    jobs: dict[str, float]
    pages: Sequence[str] = ()


def build_import(at: float, kind: Kind, customer: str, parts: int, seconds: float) -> Request:
    """Return a chord that imports a file in parts, and then sends an email."""
    name = f"import/{at}"
    jobs = {f"{name}/{part}": seconds for part in range(parts)}
    members = [saas.import_rows.si(customer, job_name, seconds) for job_name in jobs]
    canvas = chord(members, saas.send_email.si(customer, name, 0.1))
    return Request(at, kind, canvas, {**jobs, name: seconds + 0.1})


def draw_light_requests(random: Random) -> Iterator[Request]:
    """Yield emails, short summaries and small imports, which arrive at random."""
    at = 0.0
    while (at := at + random.expovariate(LIGHT_REQUESTS_PER_SECOND)) < DAY:
        customer, name, seconds = (
            random.choice(list(saas.LIGHT)),
            f"job/{at}",
            random.uniform(0.1, 0.3),
        )
        choices = (
            Request(at, "light", saas.send_email.si(customer, name, seconds), {name: seconds}),
            Request(
                at, "light", saas.summarize.si(customer, name, seconds, tokens=200), {name: seconds}
            ),
            build_import(at, "light", customer, 2, seconds),
        )
        yield from random.choices(choices, weights=(6, 3, 1))


def draw_heavy_requests(random: Random) -> Iterator[Request]:
    """Yield Acme's long exports, Bolt's large summaries and Coil's large import."""
    for number in range(14):
        name, count = f"export/{number}", random.randint(30, 50)
        export, pages = (
            saas.export.si("Acme", name, count),
            [f"{name}/{page}" for page in range(count)],
        )
        yield Request(3, "heavy", export, {name: count * saas.PAGE_SECONDS}, pages)
    for number in range(100):
        name = f"summary/{number}"
        yield Request(6, "heavy", saas.summarize.si("Bolt", name, 0.3, tokens=1000), {name: 0.3})
    yield build_import(10, "heavy", "Coil", 120, 0.7)


def build_day() -> list[Request]:
    """Return the requests of a day in order. They are the same each time."""
    random = Random(1)
    invoices = {f"invoice/{customer}": saas.NIGHTLY_SECONDS for customer in saas.CUSTOMERS}
    nightly = Request(NIGHTLY_AT, "nightly", saas.start_billing.si(), invoices)
    requests = [*draw_light_requests(random), *draw_heavy_requests(random), nightly]
    return sorted(requests, key=lambda request: request.at)


class Fleet(ExitStack):
    """Workers that each consume all queues. They stop at the end of the ``with`` block."""

    def __init__(self, pool: str = "strategies") -> None:
        super().__init__()
        self._pool = pool
        self._numbers = itertools.count(1)
        self._workers: list[Program] = []

    def deploy(self) -> None:
        """Start the workers one by one. As each is ready, an old one begins a warm shutdown."""
        for _ in range(WORKERS):
            name, queues = f"worker{next(self._numbers)}", ",".join(saas.QUEUES)
            worker = run_worker(queues, app="saas", name=name, pool=self._pool, slots=SLOTS)
            self._workers.append(self.enter_context(worker))
            if len(self._workers) > WORKERS:
                self._workers.pop(0).process.terminate()

    def run_day(self, requests: Sequence[Request], *, deploy: bool = True) -> list[float]:
        """Publish each request at its time, with a deploy meanwhile. Return the Unix times of the publications."""
        began, times, deployment = time.monotonic(), [], None
        with ThreadPoolExecutor(1) as executor:
            for request in requests:
                time.sleep(max(0, began + request.at - time.monotonic()))
                if deploy and not deployment and request.at >= DEPLOY_AT:
                    deployment = executor.submit(self.deploy)
                times.append(time.time())
                request.signature.delay()
        if deployment:
            deployment.result()
        return times
