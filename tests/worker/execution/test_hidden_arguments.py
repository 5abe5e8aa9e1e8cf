"""Arguments that a caller hides with ``argsrepr`` or ``kwargsrepr`` are neither shown nor kept."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from datetime import date
from http import HTTPStatus
from pprint import pformat
from urllib.parse import quote
from uuid import UUID

import pytest
from celery import chain, chord, group
from celery.exceptions import Reject

from celery_strategies import Client, limit
from celery_strategies.broker.constants import HIDDEN_HEADER
from celery_strategies.worker.execution.redaction import HIDDEN_MESSAGE
from tests.support.waiting import sleep

SECRET = "hunter2"
HIDE = {"task_id": "a", "argsrepr": "(secret)"}


@pytest.fixture
def client(app):
    with Client(app) as client:
        yield client


@pytest.fixture
def log_in(app):
    """Return a function that declares a task with these options. The task ends as its last argument says."""

    def declare(**options):
        @app.task(name="log_in", bind=True, shared=False, **options)
        def log_in(task, password=None, ending="fail", **_):
            match ending:
                case "retry":
                    raise task.retry(countdown=60)
                case "move":
                    raise task.retry((), {"password": password}, countdown=60)
                case "quote":
                    raise KeyError(f"{password} is wrong")
                case "hang":
                    sleep(60)
                case "succeed":
                    return password
            raise OSError("the directory is down")

        return log_in

    return declare


def find_secret(redis):
    """Return the references of the jobs whose record or message has the secret."""
    found = []
    for name in ("records", "messages"):
        for reference, value in redis.client.hscan_iter(f"strategies:{name}"):
            body = json.loads(value).get("body") if value.startswith("{") else None
            if SECRET in value or "aHVudGVyM" in value or SECRET.encode() in b64decode(body or ""):
                found.append(reference)
    return found


def assert_kept_without_arguments(client, redis, error):
    job = client.get_job("a")
    assert (job.failure.error, job.has_hidden_arguments) == (error, True)
    assert json.loads(job.stored.raw)["body"] == ""
    assert find_secret(redis) == []
    assert client.retry("a").changed == 0
    return job


def test_a_task_that_keeps_its_failed_jobs_does_so_on_a_worker_that_lacks_it(
    app, client, log_in, make_worker
):
    log_in(keep_failed=True).apply_async([SECRET], **HIDE)
    app.tasks.unregister("log_in")
    make_worker(strategies_unknown_task_grace=0).drain()
    assert client.get_job("a").failure.error == "NotRegistered"
    assert client.retry("a").changed == 1


@pytest.mark.parametrize("acks_late", [True, False])
def test_a_lost_job_keeps_them_only_if_stock_celery_would_deliver_it_again(
    app, clock, client, log_in, make_worker, acks_late
):
    log_in(acks_late=acks_late).apply_async([SECRET, "hang"], **HIDE)
    killed = make_worker(strategies_max_deliveries=1, strategies_lost_job_grace=0)
    killed.drain()
    killed.die()
    make_worker().run_for(clock, 12)
    assert SECRET not in str(client.get_job("a").arguments)
    assert client.get_job("a").failure.error == "WorkerLostError"
    assert client.retry("a").changed == acks_late
    killed._jobs.clear()


def test_celerys_own_error_does_not_quote_them_in_the_log_or_the_result(
    app, log_in, make_worker, caplog
):
    result = log_in(max_retries=0, ignore_result=False).apply_async([SECRET, "retry"], **HIDE)
    make_worker().drain()
    assert str(result.result).endswith("log_in[a] args:(hidden)")
    assert SECRET not in f"{result.result!r} {result.traceback} {caplog.text}"


def test_a_short_text_is_not_compared_with_all_of_a_large_call(log_in):
    class Row(dict):
        def __repr__(self):
            compared.append(self)
            return "a row"

    compared = []
    log_in().apply_async([[Row(number=number) for number in range(1000)]], **HIDE)
    assert not compared


def remove_mark(redis):
    """Make the waiting message one of a producer that hasn't loaded the package."""
    message = json.loads(redis.client.lpop("jobs"))
    del message["headers"][HIDDEN_HEADER]
    redis.client.lpush("jobs", json.dumps(message))


@pytest.mark.parametrize("has_package", [True, False])
def test_a_failed_job_is_kept_with_its_class_and_frames(
    redis, client, make_worker, log_in, has_package
):
    log_in().apply_async([SECRET], **HIDE)
    if not has_package:
        remove_mark(redis)
    make_worker().drain()
    job = client.get_job("a")
    assert (job.task, job.arguments) == ("log_in", "(secret) {}")
    assert job.failure.reason == HIDDEN_MESSAGE
    assert job.failure.traceback.endswith(", in log_in\nOSError\n")
    assert json.loads(job.stored.raw)["body"] == ""
    assert client.retry("a").changed == 0
    assert client.delete("a").changed == 1
    assert not redis.client.keys("strategies:kept_bytes:*")


@pytest.mark.parametrize("has_package", [True, False])
def test_every_retry_keeps_the_text(redis, clock, client, make_worker, log_in, has_package):
    log_in(max_retries=2).apply_async([SECRET], {"ending": "retry"}, **HIDE)
    if not has_package:
        remove_mark(redis)
    worker = make_worker()
    for _ in range(2):
        worker.drain()
        assert client.get_job("a").arguments == "(secret) (hidden)"
        clock.advance(61)
    worker.drain()
    job = assert_kept_without_arguments(client, redis, "MaxRetriesExceededError")
    assert len(job.runs) == 3


def test_a_retry_hides_an_argument_that_it_has_moved(client, make_worker, log_in):
    log_in().apply_async([SECRET], {"ending": "move"}, **HIDE)
    make_worker().drain()
    assert client.get_job("a").arguments == "(secret) (hidden)"


@pytest.mark.parametrize("max_retries", [0, 1])
def test_a_text_that_only_a_retry_has_hides_the_error(app, client, make_worker, max_retries):
    @app.task(bind=True, shared=False, max_retries=max_retries)
    def fetch_token(task, _token=None):
        raise task.retry([SECRET], exc=KeyError(SECRET), argsrepr="(secret)")

    fetch_token.apply_async(task_id="a")
    make_worker().drain()
    job = client.get_job("a")
    assert SECRET not in repr((job.arguments, job.failure, job.runs))
    assert "KeyError" in repr(job.runs)


@pytest.mark.parametrize("is_chain", [False, True])
def test_a_replacement_hides_what_it_is_passed(app, redis, client, make_worker, log_in, is_chain):
    last = log_in()

    @app.task(bind=True, shared=False)
    def delegate(task, password):
        replacement = last.si(password=password)
        return task.replace(app.tasks["work"].si("b") | replacement if is_chain else replacement)

    delegate.apply_async([SECRET], **HIDE)
    make_worker().drain()
    assert assert_kept_without_arguments(client, redis, "OSError").arguments.endswith(" (hidden)")


def test_the_steps_behind_a_replacement_hide_nothing(app, client, make_worker):
    work, fail = app.tasks["work"], app.tasks["fail"]

    @app.task(bind=True, shared=False)
    def delegate(task, _password):
        return task.replace(work.si("b") | work.si("c"))

    first = delegate.si(SECRET).set(**HIDE)
    first.link(fail.si("callback").set(task_id="callback"))
    (first | fail.si("next").set(task_id="next")).delay()
    make_worker().drain()
    for name in ("callback", "next"):
        assert (client.get_job(name).failure.reason, client.retry(name).changed) == (name, 1)


@pytest.mark.parametrize("first", ["work", "fail"])
@pytest.mark.parametrize("shape", ["chain", "set", "group step", "in a group", "chord's body"])
def test_a_text_for_a_whole_canvas_hides_each_step(
    app, redis, command, make_worker, log_in, first, shape
):
    start, last = app.tasks[first].si("start"), log_in().si(SECRET, "quote")
    text = {"argsrepr": "(secret)"}
    match shape:
        case "chain":
            chain(start, last).apply_async(**text)
        case "set":
            chain(start, last).set(**text).delay()
        case "group step":
            chain(start, group(last, app.tasks["work"].si("b"))).apply_async(**text)
        case "in a group":
            group(start | last, app.tasks["work"].si("b")).apply_async(**text)
        case _:
            chord([app.tasks["work"].si("b")], start | last, app=app).apply_async(**text)
    make_worker().drain()
    failed = command("jobs list --state failed --json")
    assert HIDDEN_MESSAGE in failed
    assert (SECRET in failed, find_secret(redis)) == (False, [])


def test_hiding_a_chain_leaves_its_signatures_as_they_were(app):
    first, member, other, callback = steps = [app.tasks["work"].si(name) for name in "abcd"]
    first.link(callback)
    chain(first, group(member, other)).apply_async(argsrepr="(secret)")
    assert not any("argsrepr" in step.options for step in steps)


def test_a_chains_text_that_shows_its_arguments_hides_nothing(app, client, make_worker):
    steps = app.tasks["work"].s() | app.tasks["fail"].si("b").set(task_id="b")
    steps.apply_async(("a",), argsrepr=repr(("a",)), kwargsrepr="{}")
    make_worker().drain()
    assert client.retry("b").changed == 1


@pytest.mark.parametrize("text", [{}, {"argsrepr": "(secret)"}])
def test_a_retry_gets_the_arguments_of_an_iterator(app, make_worker, text):
    @app.task(bind=True, shared=False)
    def convert(task, *values):
        runs.append(values)
        if not task.request.retries:
            raise task.retry(map(str, values), countdown=0, **text)

    runs = []
    convert.delay(1, 2)
    make_worker().drain()
    assert runs == [(1, 2), ("1", "2")]


def test_a_task_class_may_give_retry_other_parameters(app, make_worker):
    class Base(app.Task):
        def retry(self, delay, **options):
            return super().retry(countdown=int(delay), **options)

    @app.task(bind=True, shared=False, base=Base)
    def flaky(task, _):
        if not task.request.retries:
            raise task.retry(0.001, argsrepr="(secret)")
        return "done"

    result = flaky.apply_async(["a"], ignore_result=False)
    make_worker().drain()
    assert result.result == "done"


@pytest.mark.parametrize("name", ["O'Brien", (1, 2), {1: "a"}, list(range(400))])
def test_a_retry_that_passes_on_celerys_own_text_hides_nothing(app, client, make_worker, name):
    @app.task(bind=True, shared=False, max_retries=1)
    def greet(task, _name):
        raise task.retry(countdown=0, argsrepr=task.request.argsrepr)

    greet.apply_async([name], task_id="a")
    make_worker().drain()
    assert client.retry("a").changed == 1


@pytest.mark.parametrize("options", [{"argsrepr": "()"}, {"kwargsrepr": "{}"}, {"argsrepr": "x"}])
def test_any_text_for_a_chain_hides_all_of_each_step(
    app, redis, command, make_worker, log_in, options
):
    steps = app.tasks["add"].s(1, 2) | log_in().si(password=SECRET, ending="quote")
    assert steps.apply_async(**options).id == steps.id
    make_worker().drain()
    failed = command("jobs list --state failed --json")
    assert ("KeyError" in failed, SECRET in failed, find_secret(redis)) == (True, False, [])


@pytest.mark.parametrize("place", ["alone", "first", "last"])
@pytest.mark.parametrize("is_replacement", [False, True])
def test_chunks_are_hidden(app, redis, command, make_worker, log_in, is_replacement, place):
    chunks, other = log_in().chunks([(SECRET, "quote")], 1), app.tasks["add"].si(1, 2)
    chunks = {"alone": chunks, "first": chunks | other, "last": other | chunks}[place]

    @app.task(bind=True, shared=False)
    def delegate(task, _password):
        return task.replace(chunks)

    (delegate.s(SECRET) if is_replacement else chunks).apply_async(argsrepr="(secret)")
    make_worker().drain()
    failed = command("jobs list --state failed --json")
    assert ("KeyError" in failed, SECRET in failed, find_secret(redis)) == (True, False, [])


def test_a_stock_workers_retry_stays_hidden_also_in_the_history(
    redis, client, command, make_worker, log_in
):
    log_in().apply_async([SECRET, "succeed"], **HIDE)
    message = json.loads(redis.client.lpop("jobs"))
    message["headers"]["argsrepr"] = repr((SECRET, "succeed"))
    redis.client.lpush("jobs", json.dumps(message))
    assert SECRET not in command("jobs list --json") + command("jobs list") + command("explain a")
    make_worker(strategies_history=10).drain()
    job = client.get_job("a")
    assert (job.state.value, job.arguments) == ("succeeded", "(secret) {}")
    assert find_secret(redis) == []


def test_a_text_that_looks_like_arguments_hides_the_return_value(client, make_worker, log_in):
    log_in().apply_async([SECRET, "succeed"], task_id="a", argsrepr="('***', 'succeed')")
    make_worker(strategies_history=10).drain()
    assert client.get_job("a").has_hidden_arguments


def _raise_from(value):
    raise RuntimeError from KeyError(value)


def _raise_with_note(value):
    error = ValueError()
    error.add_note(value)
    raise error


def _raise_group(value):
    raise ExceptionGroup("all", [KeyError(value)])


def _reject(value):
    raise Reject(OSError(value), requeue=False)


@pytest.mark.parametrize(
    "fail", [int, _raise_from, _raise_with_note, _raise_group, _reject], ids=lambda f: f.__name__
)
@pytest.mark.parametrize("keep_failed", [{}, {"keep_failed": True}], ids=["default", "kept"])
def test_no_message_is_kept_however_it_spells_an_argument(
    app, client, make_worker, caplog, fail, keep_failed
):
    @app.task(
        shared=False, autoretry_for=[Exception], max_retries=1, default_retry_delay=0, **keep_failed
    )
    def call(token):
        fail(quote(f"/{token}"))

    token = UUID(int=2**100)
    call.apply_async([token], **HIDE)
    make_worker().drain()
    job = client.get_job("a")
    assert "in call\n" in job.failure.traceback
    assert str(token) not in repr((job.failure, job.runs))
    assert str(token) in caplog.text


def test_the_error_of_an_undecodable_body_has_no_message(app, redis, client, make_worker):
    app.send_task("work", [SECRET], **HIDE)
    message = json.loads(redis.client.lpop("jobs"))
    message["body"] = b64encode(b"\xff" + SECRET.encode()).decode()
    redis.client.lpush("jobs", json.dumps(message))
    make_worker().drain()
    assert_kept_without_arguments(client, redis, "InvalidTaskError")


def test_keep_failed_keeps_the_arguments_and_shows_none(client, command, make_worker, log_in):
    log_in(keep_failed=True, max_retries=0).apply_async([SECRET, "retry"], **HIDE)
    make_worker().drain()
    assert SECRET not in command("explain a") + command("jobs failures --json")
    assert client.retry("a").changed == 1


def test_a_job_that_stops_its_sequence_keeps_its_arguments(client, make_worker, log_in):
    log_in().apply_async([SECRET], **HIDE)
    ordered = {
        "strategies_single_active_consumer": ["jobs"],
        "strategies_stop_at_failure": ["jobs"],
    }
    make_worker(**ordered).drain()
    assert client.retry("a").changed == 1


@pytest.mark.parametrize(("keep_failed", "retried"), [({}, 0), ({"keep_failed": True}, 1)])
def test_a_job_does_not_keep_what_its_next_step_hides(
    app, client, make_worker, log_in, keep_failed, retried
):
    later = log_in(**keep_failed).si(SECRET).set(argsrepr="(secret)")
    (app.tasks["fail"].si("first").set(task_id="a") | later).delay()
    make_worker().drain()
    assert client.get_job("a").failure.reason == "first"
    assert client.retry("a").changed == retried


def test_a_signature_among_the_arguments_hides_them(app, client, log_in):
    body = log_in().si(SECRET).set(argsrepr="(secret)")
    app.send_task("celery.chord_unlock", ["group", body], task_id="a")
    assert client.get_job("a").arguments == "(hidden) {}"


def test_a_lost_job_calls_its_errback_before_it_loses_its_arguments(
    app, redis, client, make_worker, log_in, log
):
    log_in().apply_async([SECRET, "hang"], link_error=app.tasks["work"].si("errback"), **HIDE)
    dead, survivor = make_worker(), make_worker()
    dead.drain()
    dead.die()
    survivor.context.store.unregister(dead.context.worker_id)
    survivor.drain()
    assert log.read() == ["errback"]
    assert_kept_without_arguments(client, redis, "WorkerLostError")
    assert client.delete("a").changed == 1
    assert not redis.client.keys("strategies:kept_bytes:*")


@pytest.mark.parametrize(
    ("name", "options", "error"),
    [("unknown", {}, "NotRegistered"), ("work", {"serializer": "pickle"}, "InvalidTaskError")],
)
def test_a_job_that_no_worker_can_run_loses_its_arguments(
    app, redis, clock, client, make_worker, name, options, error
):
    app.send_task(name, [SECRET], **HIDE, **options)
    make_worker(strategies_unknown_task_grace=0).drain()
    assert_kept_without_arguments(client, redis, error)


def test_the_error_of_a_limits_key_has_no_argument(app, redis, client, make_worker, caplog):
    @app.task(shared=False)
    @limit(to=1, key=lambda password: {}[password])
    def call(password): ...

    call.apply_async([SECRET], **HIDE)
    make_worker().drain()
    job = assert_kept_without_arguments(client, redis, "StrategiesError")
    assert job.failure.reason.endswith(f"cannot compute the key for task {call.name}: KeyError")
    assert f"KeyError('{SECRET}')" in caplog.text


def test_the_error_of_too_high_a_cost_has_no_key(app, redis, client, make_worker):
    @app.task(shared=False)
    @limit(rate="1/s", key=lambda token: token, cost=lambda _: 10**9)
    def call(token): ...

    call.apply_async([SECRET], **HIDE)
    make_worker().drain()
    job = assert_kept_without_arguments(client, redis, "StrategiesError")
    assert "out of proportion" in job.failure.reason


KWARGS = {"password": "süß", "rows": [(1, 2)], "day": date(2030, 1, 31)}


@pytest.mark.parametrize(
    "text",
    [
        repr(KWARGS),
        json.dumps(KWARGS, default=str),
        json.dumps(KWARGS, default=str, indent=2, sort_keys=True, ensure_ascii=False),
    ],
    ids=["repr", "JSON", "pretty JSON"],
)
def test_a_text_that_shows_all_arguments_hides_nothing(client, make_worker, log_in, text):
    log_in().apply_async(kwargs=KWARGS, task_id="a", kwargsrepr=text)
    make_worker().drain()
    assert client.retry("a").changed == 1


def test_any_other_text_hides(client, make_worker, log_in):
    log_in().apply_async(kwargs=KWARGS, task_id="a", kwargsrepr=pformat(KWARGS, width=20))
    make_worker().drain()
    assert client.retry("a").changed == 0


def test_the_producer_judges_a_text_by_the_arguments_as_they_were(client, make_worker, log_in):
    args = [HTTPStatus.OK]  # Arrives as a number.
    log_in().apply_async(args, task_id="a", argsrepr=repr(args))
    make_worker().drain()
    assert client.retry("a").changed == 1


def test_a_job_without_arguments_has_none_to_hide(client, make_worker, log_in):
    log_in().apply_async(**HIDE)
    make_worker().drain()
    assert client.retry("a").changed == 1


def test_a_job_that_is_given_the_headers_of_another_is_not_marked(app, client):
    app.send_task("work", ["plain"], task_id="a", headers={HIDDEN_HEADER: {"argsrepr": "(other)"}})
    assert client.get_job("a").arguments == "['plain'] {}"


def test_the_event_of_a_retry_has_the_text(app, make_worker, log_in, monkeypatch):
    app.conf.task_send_sent_event = True
    events = []
    monkeypatch.setattr(
        app.events.Dispatcher, "publish", lambda _, kind, fields, *a, **k: events.append(fields)
    )
    log_in().apply_async([SECRET, "retry"], **HIDE)
    make_worker().drain()
    assert [event["args"] for event in events if "args" in event] == ["(secret)"] * 2
