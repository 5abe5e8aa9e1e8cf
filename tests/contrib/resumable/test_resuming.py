"""A job with checkpoints never succeeds with work missing, and never runs beside a job that it excludes."""

from __future__ import annotations

import json
import math
import time
from contextlib import suppress
from uuid import UUID

import pytest
from celery import signals
from celery.app.trace import build_tracer
from celery.exceptions import Ignore, Reject

from celery_strategies import (
    Backoff,
    CheckpointError,
    JobCancelled,
    JobYielded,
    checkpoint,
    checkpointed,
    debounce,
    last_checkpoint,
    limit,
)
from celery_strategies.broker.models import RequeueReason
from celery_strategies.consumer.outcomes import Requeued
from celery_strategies.contrib.resumable.checkpoints import get_checkpointer
from celery_strategies.contrib.resumable.job import JobCheckpointer
from tests.contrib.resumable.long_jobs import (
    FAIR,
    of,
    run_out,
    run_with_a_yield_at_each_checkpoint,
    tick,
)
from tests.support.records import get_records
from tests.support.waiting import sleep

pytestmark = [pytest.mark.usefixtures("no_throttle"), pytest.mark.slow]


@pytest.fixture
def task(app):
    """A decorator for the resumable task ``long``."""

    def decorate(function, **options):
        options = {"resumable": True, "ignore_result": False, **options}
        return app.task(function, name="long", shared=False, lazy=False, **options)

    return decorate


def deploy(worker):
    worker.context.table.worker.stopping = True
    worker.stop()


# Resuming is declared


def test_any_other_task_never_yields_or_skips(task, make_worker):
    done = []

    def loop():
        done.extend([*checkpointed({"a"}), *checkpointed(iter("cb"), key=str)])
        checkpoint("halfway", progress=0.5)
        done.append(last_checkpoint("!"))
        if not long.request.retries:
            raise long.retry(countdown=0)

    (long := task(loop, resumable=False)).delay()
    assert run_with_a_yield_at_each_checkpoint(make_worker()) == 2
    assert "".join(done) == "acb!acb!"


@pytest.mark.parametrize(
    ("resumable", "cancels", "expected"),
    [(True, False, [JobYielded]), (True, True, [JobCancelled]), (False, True, [JobCancelled])],
)
def test_a_task_can_tell_a_cancel_from_a_yield(
    task, make_worker, request, resumable, cancels, expected
):
    def note_state(state, **_):
        states.append(state)

    seen, states = [], []
    signals.task_postrun.connect(note_state)
    request.addfinalizer(lambda: signals.task_postrun.disconnect(note_state))

    def look():
        worker.context.table.worker.stopping = True
        if cancels:
            worker.context.store.revoke([result.id])
        try:
            checkpoint(1)
        except (JobCancelled, JobYielded) as error:
            seen.append(type(error))

    result, worker = task(look, resumable=resumable).delay(), make_worker()
    worker.step()
    assert (seen, result.state) == (expected, "REVOKED" if cancels else "PENDING")
    assert states == ["IGNORED"]


# A job that has stopped halfway goes on, or fails


def stop_halfway(how, task, worker):
    """End a run, after which the job has a state."""
    if how == "retry":
        raise task.retry(countdown=0)
    if how == "backoff":
        raise Backoff(1)
    if how == "requeue":
        raise Reject(requeue=True)
    worker.context.table.worker.stopping = True


@pytest.mark.parametrize("how", ["yield", "retry", "backoff", "requeue"])
@pytest.mark.parametrize("kind", ["loop", "state", "coroutine", "lock", "ignore"])
def test_a_job_that_returns_without_reading_its_state_fails(task, clock, make_worker, how, kind):
    done = []

    def work():
        if done and kind == "ignore":
            raise Ignore
        if done:
            return
        for step in range(3) if kind == "state" else checkpointed(range(3)):
            done.append(step)
            if step == 1:
                stop_halfway(how, long, worker)
            checkpoint(step if kind == "state" else ...)

    async def work_async():
        if not done:
            async for step in checkpointed(range(3)):
                done.append(step)
                if step == 1:
                    stop_halfway(how, long, worker)

    function = limit(to=1)(work) if kind == "lock" else work_async if kind == "coroutine" else work
    long, worker = task(function, acks_late=True, autoretry_for=[ValueError]), make_worker()
    result = long.delay()
    worker.step()
    worker.context.table.worker.stopping = False
    worker.run_for(clock, 3)
    assert (result.state, done) == ("FAILURE", [0, 1])
    assert "had stopped halfway" in str(result.result)


@pytest.mark.parametrize("give_up", [last_checkpoint, lambda: checkpoint(None)])
def test_a_job_may_give_up_its_work_on_purpose(task, make_worker, give_up):
    done = []

    @task
    def long():
        if done:
            give_up()
        else:
            done.extend(checkpointed(range(3)))

    result = long.delay()
    run_with_a_yield_at_each_checkpoint(make_worker())
    assert (result.state, done) == ("SUCCESS", [0])


# Progress clears the failures in a row


@pytest.mark.parametrize("yields", [False, True])
@pytest.mark.parametrize(
    ("refused", "state"),
    [([0, 3], "SUCCESS"), ([1, 3, 4], "SUCCESS"), ([1, 1, 1], "FAILURE"), ([4] * 4, "FAILURE")],
)
def test_max_backoff_counts_from_the_last_progress(
    task, clock, make_worker, refused, state, yields
):
    """Page 4 stands for the code after the loop, from which the job starts over."""
    refused = list(refused)

    def call(page):
        if refused[:1] == [page]:
            refused.pop(0)
            raise Backoff(2)

    def long():
        for page in checkpointed(range(4)):
            call(page)
            worker.context.table.worker.stopping = yields and page == 2 and 3 in refused
        call(4)

    result, worker = task(long, max_backoff=1).delay(), make_worker()
    for _ in range(6):
        worker.step()
        worker.context.table.worker.stopping = False
        clock.advance(3)
        worker.run_sidecar()
    assert result.state == state


@pytest.mark.parametrize(("dies_at", "crashes"), [((1, 2, 3), 1), ((1, 1, 1), 3), ((4, 4, 4), 3)])
def test_crashes_count_from_the_last_progress(task, make_worker, redis, dies_at, crashes):
    """Step 4 stands for the code after the loop, from which the job starts over."""

    def reach(step):
        if step == fatal_step:
            slot = worker.slots[0]
            slot.delivery.settle(Requeued(RequeueReason.CRASHED))
            raise Ignore

    def long():
        for step in checkpointed(range(4)):
            reach(step)
        reach(4)

    task(long, acks_late=True).delay()
    worker = make_worker()
    for fatal_step in dies_at:  # noqa: B007
        worker.step()
    assert json.loads(redis.client.rpop("jobs"))["properties"]["crashes"] == crashes


def test_a_guard_in_before_start_fails_a_job_that_has_stopped_halfway(task, make_worker):
    done = []

    def before_start(self, task_id, args, kwargs):
        if done:
            raise Ignore

    def work():
        for step in checkpointed(range(3)):
            done.append(step)
            worker.context.table.worker.stopping = True

    result, worker = task(work, before_start=before_start).delay(), make_worker()
    while worker.step():
        worker.context.table.worker.stopping = False
    assert (result.state, done) == ("FAILURE", [0])


# A loop keeps what it has fixed at its start


@pytest.mark.parametrize("collect", [list, dict.fromkeys])
def test_a_loop_with_a_key_keeps_its_last_key_and_its_total(task, make_worker, collect):
    names, seen = ["a", "b", "c", "d"], []

    @task
    def long():
        for name in checkpointed(collect(names), key=str):
            seen.append((name, get_checkpointer().progress))
            names.remove(name)
            names.extend([f"x{name}1", f"x{name}2"])
            worker.context.table.worker.stopping = True

    result, worker = long.delay(), make_worker()
    while worker.step():
        worker.context.table.worker.stopping = False
    assert (result.state, seen) == ("SUCCESS", [("a", None), ("b", 0.25), ("c", 0.5), ("d", 0.75)])


def test_an_item_whose_key_moves_past_the_last_one_is_not_skipped(task, make_worker):
    updated_at, seen = {"a": 1, "b": 2, "c": 3}, []

    @task
    def long():
        for name in checkpointed(sorted(updated_at, key=updated_at.get), key=updated_at.get):
            seen.append(name)
            updated_at["b"] = 4
            worker.context.table.worker.stopping = True

    result, worker = long.delay(), make_worker()
    while worker.step():
        worker.context.table.worker.stopping = False
    assert (result.state, seen) == ("SUCCESS", ["a", "c", "b"])


# A state never runs ahead of the work


@pytest.mark.parametrize("where", ["worker", "eager", "direct"])
@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda ids: list(checkpointed(set(ids))), "this set may have other items"),
        (lambda ids: list(checkpointed([n for n in ids if n])), "this list may have other items"),
        (lambda ids: list(checkpointed(iter(ids))), "name their key"),
        (lambda ids: [ids.pop() for _ in checkpointed(ids)], "must not add items"),
        (lambda ids: [ids.append(9) for _ in checkpointed(ids, key=int)], "must not add items"),
        (lambda ids: list(checkpointed(ids, key=int)), "key 1 follows 2"),
        (lambda ids: [*checkpointed(ids), *checkpointed(ids)], "only one such loop"),
        (lambda ids: [checkpoint(1), *checkpointed(ids)], "only one such loop"),
        (lambda ids: [checkpoint(9) for _ in checkpointed(ids)], "Pass only a progress"),
        (lambda ids: checkpoint(set(ids)), "refuses the state"),
    ],
)
def test_misuse_fails_the_first_run(task, make_worker, where, body, message):
    @task
    def long(payload):
        with pytest.raises(CheckpointError, match=message):
            body(payload["ids"])
        return "refused"

    arguments = [{"ids": [2, 1]}]
    if where == "worker":
        result = long.apply_async(arguments)
        make_worker().drain()
        assert result.get() == "refused"
    else:
        assert (long(*arguments) if where == "direct" else long.apply(arguments).get()) == "refused"


@pytest.mark.parametrize("items", ["range", "argument"])
def test_a_job_fails_if_its_counted_items_have_changed(task, make_worker, items):
    pending = [1, 2, 3]

    @task
    def long(ids):
        ids[:] = pending
        for _ in checkpointed(ids if items == "argument" else range(len(pending))):
            pending.pop(0)

    result = long.delay(pending)
    run_with_a_yield_at_each_checkpoint(make_worker())
    assert (result.state, pending) == ("FAILURE", [2, 3])
    assert "the job cannot resume" in str(result.result)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "abc"),
        ({"args": (["a", "b", "c"],)}, "abc"),
        ({"args": [["b", "c"]]}, "abc"),
        ({"kwargs": {"suffix": "!"}}, "aa!b!c!"),
        (None, "abc"),
    ],
    ids=["same", "equal", "other", "keyword", "changed in place"],
)
def test_a_retry_resumes_only_with_the_same_arguments(task, make_worker, options, expected):
    done = []

    @task
    def long(names, suffix=""):
        for index in range(last_checkpoint(0), len(names)):
            if index == 1 and not long.request.retries:
                if options is None:
                    names.pop(0)
                raise long.retry(countdown=0, **options or {})
            done.append(names[index] + suffix)
            checkpoint(index + 1)

    long.delay(["a", "b", "c"])
    make_worker().drain()
    assert "".join(done) == expected


def test_a_job_fails_if_it_has_reordered_a_list_of_uuids(task, make_worker):
    @task
    def long(ids):
        ids.sort(reverse=last_checkpoint() is None)
        list(checkpointed(ids))

    result = long.delay([UUID(int=1), UUID(int=2)])
    run_with_a_yield_at_each_checkpoint(make_worker())
    assert "the job cannot resume" in str(result.result)


def test_a_retry_after_the_loop_makes_another_pass(task, make_worker):
    unsent = {1, 2, 3}

    @task
    def long():
        for number in checkpointed(sorted(unsent), key=int):
            if number != 2 or long.request.retries:
                unsent.remove(number)
        if unsent:
            raise long.retry(countdown=0)

    result = long.delay()
    make_worker().drain()
    assert (result.state, unsent) == ("SUCCESS", set())


@pytest.mark.parametrize("then", ["return", "checkpoint", "retry"])
def test_a_task_that_swallows_a_yield_still_resumes(task, make_worker, then):
    done = []

    @task
    def long():
        with suppress(BaseException):
            for step in range(last_checkpoint(0), 3):
                done.append(step)
                checkpoint(step + 1)
            return "complete"
        if then != "return":
            with suppress(BaseException):
                checkpoint(3)
        if then == "retry":
            raise long.retry(countdown=0)
        return "incomplete"

    result = long.delay()
    run_with_a_yield_at_each_checkpoint(make_worker())
    assert (done, result.get()) == ([0, 1, 2], "complete")


def test_a_job_does_not_yield_where_it_only_reports_progress(task, make_worker):
    done = []

    @task
    def long(names):
        for name in checkpointed(names):
            done.append(name)
            checkpoint(progress=0.5)

    long.delay("ab")
    assert (run_with_a_yield_at_each_checkpoint(make_worker()), done) == (3, ["a", "b"])


def test_catching_up_uses_neither_the_time_slice_nor_the_timeout(task, make_worker, send):
    runs, remaining = [], []

    def read_pages():
        for page in range(12):
            delivery = worker.slots[0].delivery
            delivery.started_at -= 100
            delivery.slot.state.hard_deadline -= 100
            remaining.append(delivery.slot.state.hard_deadline - time.monotonic())
            yield page

    def long():
        runs.append(0)
        for _ in checkpointed(read_pages(), key=int):
            runs[-1] += 1
            worker.slots[0].delivery.started_at -= 10
            send("urgent")

    task(long, time_slice=200, checkpoint_timeout=150).apply_async(priority=3)
    (worker := make_worker()).drain()
    assert runs == [2, 2, 4, 4]
    assert min(remaining) > 0


# A lock stays a lock


@pytest.fixture
def locked(task):
    """A task under a lock, whose jobs add their name to ``locked.order`` at each of three steps."""

    @limit(to=1, key=lambda *_: "account", name="lock")
    def sync(name, backs_off=False):
        for step in checkpointed(range(3)):
            sleep(1)
            if backs_off and step == 1 and not has_backed_off:
                has_backed_off.append(True)
                raise Backoff(2)
            order.append(name)

    order, has_backed_off = [], []
    return task(sync, acks_late=True, order=order)


@pytest.mark.parametrize("event", [None, "yield", "deploy", "pause", "crash", "backoff"])
@pytest.mark.parametrize("queue", ["jobs", "high"])
def test_two_jobs_under_a_lock_never_interleave(
    locked, clock, make_worker, send, log, command, event, queue
):
    worker = make_worker("high,jobs", slots=1 if event == "yield" else 2, **FAIR)
    locked.apply_async(["a", event == "backoff"], priority=6, **of("a"))
    worker.step()
    tick(worker)
    locked.apply_async(["b"], queue=queue, **of("b"))
    send("short", tenant="c")
    worker.drain()
    if event == "pause":
        command("pause --task long")
    if event in ("deploy", "pause"):
        deploy(worker)
    elif event != "crash":
        tick(worker)
    if event in ("deploy", "pause", "crash"):
        worker = make_worker("high,jobs", slots=2)
    worker.context.store.reconcile_running()
    worker.run_for(clock, 25 if event == "crash" else 3)
    assert log.read() == ["short"]
    if event == "pause":
        assert not worker.busy_slots
        command("resume --task long")
        worker.run_for(clock, 2)
    run_out(worker)
    assert "".join(locked.order) == "aaabbb"


@pytest.mark.parametrize(
    "line",
    [
        "jobs cancel a -f",
        "jobs delete a -f",
        "jobs delete --queue jobs -f",
        pytest.param("rollback --queue jobs", marks=pytest.mark.slow),  # It waits for heartbeats.
    ],
)
def test_the_lock_of_a_job_that_has_yielded_ends_with_the_job(locked, make_worker, command, line):
    worker = make_worker()
    locked.apply_async(["a"], task_id="a")
    worker.step()
    deploy(worker)
    locked.apply_async(["b"], queue="other")
    run_out(worker := make_worker("other"))
    assert "yielded" in command("jobs list")
    assert locked.order == ["a"]
    command(line)
    run_out(worker)
    assert "".join(locked.order) == "abbb"


def test_a_purge_beside_a_worker_spares_a_job_that_has_yielded(app, locked, make_worker):
    worker = make_worker()
    locked.delay("a")
    worker.step()
    deploy(worker)
    locked.delay("b")
    worker = make_worker()
    assert app.control.purge() == 1
    run_out(worker)
    assert "".join(locked.order) == "aaa"


def test_a_reset_ends_the_backoff_of_a_job_that_keeps_its_lock(task, clock, make_worker, command):
    @task
    @limit(to=1, name="api")
    def long():
        if last_checkpoint() is None:
            checkpoint("halfway")
            raise Backoff(600)

    result, worker = long.delay(), make_worker()
    worker.run_for(clock, 3)
    assert result.state == "RETRY"
    command("set-limit --task api --reset")
    worker.run_for(clock, 2)
    assert result.state == "SUCCESS"


def test_a_job_keeps_its_lock_while_its_tenant_is_paused(locked, make_worker, command):
    worker = make_worker(**FAIR)
    for name in "ab":
        locked.apply_async([name], **of(name))
    worker.step()
    command("pause --tenant a")
    deploy(worker)
    run_out(worker := make_worker())
    assert locked.order == ["a"]
    command("resume --tenant a")
    run_out(worker)
    assert "".join(locked.order) == "aaabbb"


def test_a_job_whose_permit_was_deleted_starts_over_after_another(locked, make_worker, redis):
    worker = make_worker()
    locked.delay("a")
    worker.step()
    deploy(worker)
    redis.client.delete("strategies:running")
    locked.apply_async(["b"], queue="high")
    run_out(make_worker("high,jobs", slots=2))
    assert "".join(locked.order) == "abbbaaa"


@pytest.mark.parametrize(("rivals", "expected"), [("", "aaa"), ("b", "abbbaaa")])
def test_the_job_of_a_missing_worker_resumes_unless_another_has_had_its_lock(
    locked, clock, make_worker, rivals, expected
):
    killed = make_worker(strategies_lease=None)
    locked.delay("a")
    killed.step()
    clock.advance(20)
    killed.finish()
    killed.die()
    for name in rivals:
        locked.delay(name)
    other = make_worker()
    other.run_for(clock, 40, 2)
    run_out(other)
    assert "".join(locked.order) == "a" + 3 * rivals
    other.run_for(clock, 300, 2)
    run_out(other)
    assert "".join(locked.order) == expected
    killed._jobs.clear()


@pytest.mark.parametrize("how", ["retry", "requeue", "failure"])
@pytest.mark.parametrize(
    ("rule", "expected"), [({"to": 1}, "012"), ({"to": 2}, "12"), ({"rate": "99/s"}, "12")]
)
def test_a_job_that_has_given_up_its_lock_starts_over(
    task, clock, make_worker, command, how, rule, expected
):
    done = []

    @limit(**rule)
    def sync():
        for step in checkpointed(range(3)):
            done.append(str(step))
            if len(done) == 2:
                if how == "failure":
                    raise OSError
                stop_halfway(how, long, worker)

    long, worker = task(sync, acks_late=True), make_worker()
    long.apply_async(task_id="a")
    worker.run_for(clock, 1)
    if how == "failure":
        command("jobs retry a -f")
    worker.run_for(clock, 1)
    assert "".join(done) == "01" + expected


def test_a_debounced_job_starts_over_when_it_retries(task, clock, make_worker):
    done = []

    @task
    @debounce(1)
    def long():
        for step in checkpointed(range(3)):
            done.append(step)
            if len(done) == 2:
                raise long.retry(countdown=0)

    long.delay()
    make_worker().run_for(clock, 5)
    assert done == [0, 1, 0, 1, 2]


@pytest.mark.parametrize(("guard", "state"), [(True, "FAILURE"), (False, "SUCCESS")])
def test_a_job_that_has_lost_its_lock_must_start_over(task, clock, make_worker, guard, state):
    runs = []

    @task
    @limit(to=1)
    def long():
        runs.append(last_checkpoint())
        if guard and runs == [None, None]:
            return
        checkpoint("halfway")
        if len(runs) == 1:
            raise long.retry(countdown=0)

    result = long.delay()
    make_worker().run_for(clock, 1)
    assert (result.state, runs) == (state, [None, None])


def test_a_void_state_stays_void_while_the_job_keeps_its_new_lock(task, clock, make_worker):
    seen = []

    @task
    @limit(to=1)
    def long():
        seen.append(last_checkpoint())
        if len(seen) == 1:
            checkpoint("halfway")
            raise long.retry(countdown=0)
        if len(seen) == 2:
            raise Backoff(1)

    long.delay()
    make_worker().run_for(clock, 3)
    assert seen == [None] * 3


def test_a_stock_worker_starts_a_job_over_that_had_a_lock(app, task, make_worker, redis, command):
    done = []

    @task
    @limit(to=1)
    def long():
        worker.context.table.worker.stopping = True
        done.extend(checkpointed(range(3)))

    result, worker = long.delay(), make_worker()
    worker.step()
    worker.stop()
    command("rollback --queue jobs")
    request = {"id": result.id, "properties": json.loads(redis.client.rpop("jobs"))["properties"]}
    build_tracer("long", long, app=app)(result.id, (), {}, request)
    assert done == [0, 0, 1, 2]


def test_a_job_does_not_yield_once_its_lock_has_run_out(task, make_worker):
    @task
    @limit(to=1, duration=10)
    def long():
        worker.slots[0].delivery.started_at -= 11
        list(checkpointed(range(3)))

    long.delay()
    worker = make_worker()
    assert run_with_a_yield_at_each_checkpoint(worker) == 1


# No job waits with a permit that another could use


@pytest.fixture
def park(app, make_worker):
    """Let the job ``a`` yield with a permit of some limits, and publish ``b`` of another task to the queue ``high``."""

    def define(name, limits):
        def sync():
            order.extend(name for _ in checkpointed(range(3)))

        for decorator in limits:
            sync = decorator(sync)
        return app.task(sync, name=f"sync_{name}", shared=False, lazy=False, resumable=True)

    def park(*limits, other_tenant="b"):
        first, second = define("a", limits), define("b", limits[:1])
        worker = make_worker(**FAIR)
        first.apply_async(**of("a"))
        signals.task_prerun.connect(
            stop := lambda **_: setattr(worker.context.table.worker, "stopping", True)
        )
        worker.step()
        signals.task_prerun.disconnect(stop)
        worker.stop()
        second.apply_async(queue="high", **of(other_tenant))
        return order

    order = []
    return park


def pass_time(worker, clock, seconds):
    for _ in range(seconds // 5):
        worker.run_for(clock, 5)
        worker.context.store.reconcile_running()
    worker.drain()


@pytest.mark.parametrize("key", [None, lambda: "host"], ids=["whole", "keyed"])
@pytest.mark.parametrize(
    ("hold", "end"),
    [
        ("pause --tenant a", "resume --tenant a"),
        ("pause --queue jobs", "resume --queue jobs"),
        ("pause --task sync_a", "resume --task sync_a"),
        (None, None),
    ],
)
def test_a_job_that_cannot_resume_loses_its_lock_to_one_that_can_start(
    park, clock, make_worker, command, hold, end, key
):
    """Without a command, the job's queue has no worker."""
    order = park(limit(to=1, name="lock", key=key))
    if hold:
        command(hold)
    worker = make_worker("high,jobs" if hold else "high")
    pass_time(worker, clock, 10)
    assert order == ["a"]
    pass_time(worker, clock, 10)
    assert "".join(order) == "abbb"
    if end:
        command(end)
    make_worker().run_for(clock, 2)
    assert "".join(order) == "abbbaaa"


def test_a_job_keeps_its_lock_from_one_that_is_paused_too(park, clock, make_worker, command):
    order, worker = park(limit(to=1, name="lock"), other_tenant="a"), make_worker("high")
    worker.drain()
    command("pause --tenant a")
    pass_time(worker, clock, 30)
    command("resume --tenant a")
    make_worker("high,jobs").run_for(clock, 2)
    assert "".join(order) == "aaabbb"


def test_a_job_that_has_lost_only_a_permit_among_several_resumes(park, clock, make_worker, command):
    order = park(limit(to=2, name="api"), limit(to=1, key=lambda: "account"))
    command("set-limit --task api --to 1")
    pass_time(make_worker("high"), clock, 20)
    make_worker().drain()
    assert "".join(order) == "abbbaa"


def test_a_job_that_only_lacks_a_slot_keeps_its_lock_for_an_hour(park, clock, make_worker):
    order, busy, worker = park(limit(to=1, name="lock")), make_worker(), make_worker("high")
    for seconds, expected in ((0, "a"), (3590, "a"), (10, "abbb")):
        worker.drain()
        clock.advance(seconds)
        busy.context.store.reconcile_running()
        worker.drain()
        assert "".join(order) == expected


def test_a_long_backoff_of_one_key_leaves_a_shared_limit_to_the_others(task, clock, make_worker):
    done = []

    @task
    @limit(to=1, name="export")
    @limit(rate="99/s", key=str)
    def long(name):
        checkpoint(last_checkpoint(0) + 1)
        if name == "a":
            raise Backoff(3000)
        done.append(name)

    long.delay("a")
    long.delay("b")
    pass_time(make_worker(), clock, 20)
    assert done == ["b"]


# One copy goes on


@pytest.mark.parametrize("resumable", [False, True])
def test_the_old_copy_of_a_requeued_job_ends_without_an_outcome(
    app, task, clock, make_worker, log, resumable
):
    def long():
        for _ in checkpointed(range(3)):
            sleep(1)

    signature = task(long, acks_late=True, resumable=resumable, time_slice=math.inf).si()
    result, old = (signature | app.tasks["work"].si("next"))().parent, make_worker()
    old.step()
    (new := make_worker()).run_for(clock, 25)
    assert (tick(old), result.state) == ([0], "PENDING")
    run_out(new)
    assert (result.state, log.read()) == ("SUCCESS", ["next"])


def test_the_only_copy_of_a_job_runs_on_after_redis_has_lost_it(locked, make_worker, redis):
    result, worker = locked.delay("a"), make_worker()
    worker.step()
    redis.client.flushall()
    for _ in range(3):
        tick(worker)
    assert result.state == "SUCCESS"


def test_redis_forgets_the_position_as_soon_as_the_loop_ends(task, make_worker, redis):
    """A thread pool reads all items before it works on them. After a crash, none may count as done."""

    def read_ahead():
        list(checkpointed(range(3)))
        [record] = get_records(redis, "running")
        return json.loads(record.render())["properties"]["strategies_checkpoint"]["state"]

    result = task(read_ahead, acks_late=True).delay()
    make_worker().step()
    assert result.result == ""


@pytest.mark.parametrize("retries", [False, True], ids=["checkpoint", "retry"])
def test_a_cancelled_job_that_runs_ends_its_chain_at_once(task, make_worker, retries):
    def work():
        worker.context.store.revoke([long.request.id])
        long.retry(countdown=600) if retries else checkpoint(1)

    long, worker = task(work), make_worker()
    result = (long.si() | long.si()).delay()
    worker.step()
    assert (result.parent.state, result.state) == ("REVOKED", "REVOKED")
    assert not worker.step()


def test_the_code_before_a_loop_does_not_use_up_each_time_slice(
    task, make_worker, monkeypatch, send
):
    """That code takes two seconds, and the items no time."""
    monkeypatch.setattr(JobCheckpointer, "_get_elapsed", lambda _: 2)
    runs = []

    def prepare_and_loop():
        runs.append(send("short", tenant="b"))
        list(checkpointed(range(9)))

    task(prepare_and_loop, time_slice=1).apply_async(**of("a"))
    run_out(make_worker(**FAIR))
    assert len(runs) == 2
