"""The WSGI application: what a browser can ask for, and who may."""

from __future__ import annotations

import time
from itertools import islice
from threading import Lock
from typing import Any

from flask import Flask, Response, abort, g, request
from werkzeug.exceptions import HTTPException

from celery_strategies.admin.connect import reach
from celery_strategies.admin.dead import read_dead_letters
from celery_strategies.admin.explain import explain
from celery_strategies.admin.find import find
from celery_strategies.admin.system import look
from celery_strategies.broker.connection import Link
from celery_strategies.broker.store import Store
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.web import access, views
from celery_strategies.web.history import ALL, STEPS, History
from celery_strategies.web.sampler import SHARE, Sampler
from celery_strategies.web.steer import ACTIONS, Steering

#: Seconds that a search may take. Redis has no index of ids, so it reads messages.
SEARCH = 10
#: The browser loads nothing from elsewhere, runs nothing that stands in the page, and keeps nothing.
PROTECTION = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}


def create_app(
    celery: Any,
    history: str = "strategies-web.db",
    who: access.Who = access.local,
    read_only: bool = False,
    arguments: bool = False,
) -> Flask:
    """Return a WSGI application that shows the queues of a Celery app.

    *history* is the file in which it keeps curves and changes. *who* names who sends a request, and refuses others by
    returning None. With *read_only* nobody can change anything; with *arguments* people see those of tasks.
    """
    web = Flask(__name__)
    answers = Answers(celery, History(history), read_only, arguments)
    web.extensions["sampler"] = answers.sampler
    web.before_request(lambda: _check(who, read_only))
    web.after_request(_protect)
    web.register_error_handler(Exception, _fail)
    web.add_url_rule("/", "page", lambda: web.send_static_file("index.html"))
    for answer in (
        *(answers.now, answers.tenants, answers.jobs, answers.history),
        *(answers.job, answers.letters, answers.changes),
    ):
        web.get(f"/{answer.__name__}")(answer)
    web.post("/steer")(answers.steer)
    return web


def _check(who: access.Who, read_only: bool) -> None:
    origin = request.headers.get("Sec-Fetch-Site", "none")
    if origin not in ("same-origin", "none") and request.endpoint not in ("page", "static"):
        abort(403, "Another site's page has sent this.")
    g.who = who(request)
    if g.who is None:
        abort(403, "You may not see this page under this address.")
    if request.method == "POST":
        if read_only:
            abort(403, "Here you can only look.")
        # No form of another site can send these.
        if not request.is_json or "X-Strategies" not in request.headers:
            abort(403, "Only the page itself can change something.")


def _protect(response: Response) -> Response:
    response.headers.update(PROTECTION)
    return response


def _fail(error: Exception) -> Any:
    if isinstance(error, HTTPException):
        # Its headers may ask for a password.
        return {"error": error.description}, error.code, error.get_headers()[1:]
    if isinstance(error, (StrategiesError, ImproperlyConfigured, KeyError, ValueError)):
        return {"error": str(error)}, 400
    raise error


class Brief(Link):
    """A link that ends what takes too long."""

    def __init__(self, link: Link) -> None:
        self.link, self.end = link, time.monotonic() + SEARCH

    def ask(self, *commands: tuple[Any, ...]) -> list[Any]:
        if time.monotonic() > self.end:
            rest = "the command `celery strategies explain` searches to the end"
            raise StrategiesError(f"not found in {SEARCH} s; {rest}")
        return self.link.ask(*commands)


class Answers:
    """What a browser gets under each address."""

    def __init__(self, celery: Any, memory: History, read_only: bool, arguments: bool) -> None:
        self.celery, self.memory = celery, memory
        self.read_only, self.arguments = read_only, arguments
        self.sampler = Sampler(celery, memory)
        self.searching = Lock()
        #: The last look, and what all browsers get of it.
        self.shown: tuple[Any, dict[str, Any]] = (None, {})

    def now(self) -> Any:
        system = self.sampler.latest()
        if self.shown[0] is not system:
            self.shown = system, views.now(system)
        about = {"problem": self.sampler.problem, "read_only": self.read_only}
        return {**self.shown[1], **about}

    def tenants(self) -> Any:
        queue, search = request.args.get("queue", ""), request.args.get("search", "")
        return views.tenants(self.sampler.latest(), self.sampler.shares, queue, search)

    def jobs(self) -> Any:
        system, tenant = self.sampler.latest(), request.args.get("tenant", ALL)
        with reach(self.celery) as store:
            return {"rows": views.jobs(store, system, system.queue(request.args["queue"]), tenant)}

    def history(self) -> Any:
        step, queue = int(request.args["step"]), request.args["queue"]
        if step not in STEPS:
            raise StrategiesError(f"step must be one of {', '.join(map(str, STEPS))}")
        now = self.sampler.latest().now // 1000
        found = self.memory.read(queue, request.args.get("tenant", ALL), step, now)
        return {**found, "changes": self.memory.changes(50, queue, now - STEPS[step])}

    def job(self) -> Any:
        system, begin = self.sampler.latest(), time.thread_time()
        task = request.args.get("id") or abort(400, "Name the id of a task.")
        if not self.searching.acquire(timeout=1):
            abort(503, "Somebody else searches for a job now. Yours is next.")
        try:
            with reach(self.celery) as store:
                brief = Store(Brief(store.link), store.keys.prefix)
                found = find(brief, system, task)
                if found is None:
                    abort(404, "It has ended, or was never published, or went to another Redis.")
                reasons = explain(store, system, found)
        finally:
            self.searching.release()
        pause = max(2, SHARE * (time.thread_time() - begin))  # Then the page looks again.
        return {**views.job(found, reasons, self.arguments), "again": pause}

    def letters(self) -> Any:
        counts = {
            queue.name: queue.dead_letters
            for queue in self.sampler.latest().queues.values()
            if queue.dead_letters
        }
        hidden = {} if self.arguments else {"arguments": ""}
        with reach(self.celery) as store:
            rows = [
                {**vars(letter), **hidden}
                for queue in counts
                for letter in islice(read_dead_letters(store, queue, views.ROWS), views.ROWS)
            ]
        return {"rows": rows, "counts": counts}

    def changes(self) -> Any:
        return {"rows": self.memory.changes()}

    def steer(self) -> Any:
        asked = request.get_json()
        queue, tenant = str(asked.get("queue") or ""), str(asked.get("tenant") or "")
        action = asked["action"]
        if action not in ACTIONS:
            raise StrategiesError(f"there is no action {action}")
        with reach(self.celery) as store:
            system = look(
                self.celery, store
            )  # The last look may not know yet what is to be changed.
            change = Steering(store, system, queue, tenant, asked.get("value") or {})
            value = getattr(change, action)()
        self.memory.note(time.time(), g.who, action, queue, tenant, value)
        self.sampler.hurry()
        return {"action": action, "queue": queue, "tenant": tenant, "value": value}
