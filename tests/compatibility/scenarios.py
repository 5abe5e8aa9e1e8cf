"""What is done to a worker while it runs: remote control, revokes, events. Each returns what was seen.

Each runs alone: it may fill all slots, or change the worker, if it changes it back.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from tests.compatibility.flows import plus, stamped
from tests.compatibility.side import Side, plain, s
from tests.support.waiting import wait_until

#: A running task keeps a solo worker from hearing anything.
NOT_SOLO = ("prefork", "threads", "gevent", "eventlet")
POOLS = (*NOT_SOLO, "solo")

#: What differs between both by their nature.
OWN_SETTINGS = (
    *("strategies_pool", "include", "broker_url", "result_backend", "broker_transport_options"),
    *("worker_cancel_long_running_tasks_on_connection_loss", "task_publish_retry_policy"),
)
OWN_STATISTICS = (
    *("implementation", "put-guarded-by-semaphore", "writes", "processes", "threads", "timeouts"),
    *("max-tasks-per-child", "free-threads", "running-threads"),
)

Scenario = Callable[[Side], Any]
#: By name, with the pools for which there is something to see.
SCENARIOS: dict[str, tuple[Scenario, tuple[str, ...]]] = {}


def scenario(pools: tuple[str, ...] = POOLS) -> Callable[[Scenario], Scenario]:
    """Register a function by its name, with blanks."""

    def register(function: Scenario) -> Scenario:
        SCENARIOS[function.__name__.replace("_", " ")] = function, pools
        return function

    return register


def reply(side: Side, command: str, **arguments: Any) -> Any:
    """Return the answer to a command, as it can be compared."""
    return plain(side.ask(command, **arguments))


# Looking


@scenario()
def questions_about_the_worker(side: Side) -> Any:
    commands = ("ping", "active_queues", "registered", "active", "reserved", "scheduled", "clock")
    seen = {command: reply(side, command) for command in commands}
    seen["conf"] = side.ask("conf")
    for own in OWN_SETTINGS:
        seen["conf"].pop(own, None)
    seen["registered with details"] = side.ask("registered", taskinfoitems=["rate_limit"])
    return seen


@scenario()
def statistics(side: Side) -> Any:
    side.run("noop")
    stats = plain(side.ask("stats"))
    # How much of each, differs from run to run.
    stats["total"] = bool(stats["total"])
    stats["rusage"] = sorted(stats["rusage"])
    # Ours has something to say about its slots, but no pipes to write tasks to.
    stats.pop("strategies", None)
    for own in OWN_STATISTICS:
        stats["pool"].pop(own, None)
    del stats["broker"]["transport_options"]
    del stats["prefetch_count"]  # Stock workers fetch ahead for each task that waits for its ETA.
    return stats


@scenario(NOT_SOLO)
def questions_about_tasks(side: Side) -> Any:
    later = side.send("echo", 1, countdown=3600)
    wait_until(lambda: side.ask("scheduled"), "one is scheduled")
    gate, running = side.full()
    seen = {
        "active": sorted(reply(side, "active"), key=repr),
        "reserved": reply(side, "reserved"),
        "scheduled": reply(side, "scheduled"),
        "one that runs": list(reply(side, "query_task", ids=[running[0].id]).values()),
        "one that is unknown": reply(side, "query_task", ids=["nobody knows it"]),
    }
    side.ask("revoke", task_id=later.id)
    side.open(gate, side.slots)
    side.story(*running)
    return seen


# Changing


@scenario()
def a_queue_more_and_one_less(side: Side) -> Any:
    def queues() -> list[str]:
        return [queue["name"] for queue in side.ask("active_queues")]

    result = side.send("noop", queue="extra")
    seen = [reply(side, "add_consumer", queue="extra"), side.story(result), queues()]
    seen += [reply(side, "add_consumer", queue="extra")]
    seen += [reply(side, "cancel_consumer", queue="extra"), queues()]
    waiting = side.send("noop", queue="extra")
    side.run("noop")
    seen += [side.queued("extra"), reply(side, "cancel_consumer", queue="no such queue")]
    side.ask("add_consumer", queue="extra")
    seen += [side.story(waiting)]
    # For those that come after this.
    wait_until(lambda: side.ask("cancel_consumer", queue="extra") and "extra" not in queues())
    return seen


@scenario(("prefork", "gevent", "eventlet"))
def more_and_fewer_slots(side: Side) -> Any:
    def at_once(count: int) -> bool:
        """Whether so many tasks run at once."""
        gate = side.gate()
        results = [side.send("hold", gate) for _ in range(count)]
        came = side.comes(lambda: all(side.said(result.id) for result in results))
        side.open(gate, count)
        side.story(*results)
        return came

    seen = [reply(side, "pool_grow", n=1)]
    # Stock workers have the new slot, but do not always use it.
    seen += [at_once(side.slots + 1) or side.stock if side.pool != "solo" else None]
    seen += [reply(side, "pool_shrink", n=1), side.run("noop")]
    return [*seen, reply(side, "autoscale", max=4, min=1)]


@scenario()
def a_pool_restart(side: Side) -> Any:
    def processes() -> set[int]:
        return set(side.ask("stats")["pool"].get("processes", ()))

    before = processes()
    seen = [reply(side, "pool_restart"), side.run("plus", 1, 1)]
    is_new = side.pool == "prefork" and side.comes(lambda: not before & processes(), 5)
    return [*seen, is_new, side.run("plus", 1, 1)]


@scenario()
def time_limits_by_command(side: Side) -> Any:
    # What it does is a test of ours alone: Celery 5.7 answers, but does not keep the new limit.
    task = {"task_name": "sleep_by_command"}
    seen = [reply(side, "time_limit", **task, soft=3, hard=30)]
    seen += [reply(side, "time_limit", **task, soft=None, hard=None)]
    return [*seen, reply(side, "time_limit", task_name="no.such.task", soft=1)]


@scenario()
def rate_limits_by_command(side: Side) -> Any:
    task, notes = {"task_name": "rated_by_command"}, side.gate()
    seen = [reply(side, "rate_limit", **task, rate_limit="often")]
    seen += [reply(side, "rate_limit", task_name="no.such.task", rate_limit="1/s")]
    seen += [reply(side, "rate_limit", **task, rate_limit="2/s")]
    results = [side.send("rated_by_command", notes, number) for number in range(4)]
    side.becomes(results[0].id, "SUCCESS")
    # Another task does not wait for them.
    seen += [side.run("noop"), side.state(results[-1].id), side.story(*results)]
    return [*seen, reply(side, "rate_limit", **task, rate_limit=None)]


@scenario()
def events_off_and_on(side: Side) -> Any:
    seen = [reply(side, "disable_events"), reply(side, "disable_events")]
    silent = side.send("noop")
    side.becomes(silent.id, "SUCCESS")
    seen += [reply(side, "enable_events"), reply(side, "enable_events")]
    return [*seen, side.run("noop"), side.kinds(silent.id)]


@scenario()
def what_events_tell(side: Side) -> Any:
    results = [side.send("plus", 1, 2), side.send("wrong", "x"), side.send("noop", expires=-10)]
    side.story(*results)
    before = len(side.heard(side.worker.name, "worker-heartbeat"))
    side.ask("heartbeat", timeout=0.3)
    wait_until(lambda: len(side.heard(side.worker.name, "worker-heartbeat")) > before)
    beat = side.heard(side.worker.name, "worker-heartbeat")[-1]
    return [[plain(event) for event in side.heard(result.id)] for result in results] + [plain(beat)]


# Revoking


@scenario()
def revoked_before_it_is_published(side: Side) -> Any:
    task_id = f"revoked-{side.gate()}"
    seen = [reply(side, "revoke", task_id=task_id), task_id in side.ask("revoked")]
    return [*seen, side.run("noop", task_id=task_id)]


@scenario(("prefork",))
def revoked_while_it_waits(side: Side) -> Any:
    gate, _ = side.full()
    results = [side.send("noop") for _ in range(3)]
    seen = [reply(side, "revoke", task_id=[result.id for result in results[:2]])]
    side.open(gate, side.slots)
    return [*seen, side.story(*results)]


@scenario()
def revoked_before_its_eta(side: Side) -> Any:
    result = side.send("noop", countdown=1)
    wait_until(lambda: side.ask("scheduled"), "it is scheduled")
    result.revoke()
    return side.story(result)


def terminated(side: Side, task: str, **options: Any) -> Any:
    """Terminate a running task, and return the answer and all that was seen of the task."""
    gate, result = side.held(task)
    answer = reply(side, "revoke", task_id=result.id, terminate=True, **options)
    # A thread cannot be ended.
    side.comes(lambda: side.state(result.id) == "REVOKED", 0.5)
    side.open(gate)
    seen = side.story(result)
    side.db.delete(gate)
    return [answer, seen, side.run("noop")]


@scenario(NOT_SOLO)
def terminated_while_it_runs(side: Side) -> Any:
    return terminated(side, "hold")


@scenario(NOT_SOLO)
def killed_while_it_runs(side: Side) -> Any:
    return terminated(side, "hold", signal="SIGKILL")


@scenario(NOT_SOLO)
def terminated_before_a_late_acknowledgement(side: Side) -> Any:
    return terminated(side, "hold_late")


@scenario()
def revoked_by_a_stamp(side: Side) -> Any:
    stamp = side.gate()
    answer = reply(side, "revoke_by_stamped_headers", headers={"mark": [stamp]})
    doomed = stamped(plus(1, 1), mark=stamp).apply_async()
    other = stamped(plus(1, 1), mark="another").apply_async()
    return [answer, side.story(doomed), side.story(other)]


@scenario(NOT_SOLO)
def terminated_by_a_stamp(side: Side) -> Any:
    stamp, gate = side.gate(), side.gate()
    result = stamped(s("hold", gate), end=stamp).apply_async()
    wait_until(lambda: side.said(result.id), "it runs")
    headers = {"end": [stamp]}
    answer = reply(side, "revoke_by_stamped_headers", headers=headers, terminate=True)
    side.comes(lambda: side.state(result.id) == "REVOKED", 0.5)
    side.open(gate)
    seen = side.story(result)
    side.db.delete(gate)
    return [answer, seen]


# The message


@scenario(NOT_SOLO)
def acknowledged_early_or_late(side: Side) -> Any:
    seen = []
    for task in ("hold", "hold_late"):
        gate, result = side.held(task)
        seen += [side.comes(lambda result=result: not side.is_held(result.id), 0.5)]
        side.open(gate)
        seen += [side.story(result)]
    return seen


# A worker of its own. Stock ones with greenlets crash at a soft or cold shutdown, and hear of none by command.


def begun(side: Side, *options: str, **more: Any) -> Any:
    """Start one more worker, for the queue ``life``, and end those of scenarios that have failed."""
    for worker in side.workers[1:]:
        worker.close()
    return side.start("life", *options, **more)


def ended(side: Side, worker: Any, *results: Any) -> Any:
    """Return what is left of a worker and of tasks, once all its processes have ended."""
    code = worker.wait()
    side.comes(lambda: "worker-offline" in side.kinds(worker.name, "worker-o"))
    signals = re.findall(r"^signal (\w+)$", worker.log(), re.MULTILINE)
    left = [side.queued("life"), side.is_held(*(result.id for result in results))]
    side.broker.delete("life")
    states = [side.state(result.id) for result in results]
    return [code, signals, side.kinds(worker.name, "worker-o"), left, states]


@scenario()
def a_warm_shutdown(side: Side) -> Any:
    """What runs ends, what waits stays."""
    worker = begun(side)
    gate, running = side.held(queue="life")
    worker.process.terminate()
    wait_until(lambda: "Warm shutdown" in worker.log(), "the worker has heard")
    side.open(gate)
    return ended(side, worker, running)


@scenario(("prefork", "threads"))
def a_soft_shutdown(side: Side) -> Any:
    """What runs has some time to end."""
    worker = begun(side, worker_soft_shutdown_timeout=3)
    gate, running = side.held("hold_late", queue="life")
    worker.process.send_signal(3)
    wait_until(lambda: "Initiating Soft Shutdown" in worker.log(), "the worker has heard")
    side.open(gate)
    return ended(side, worker, running)


@scenario(("prefork",))
def a_cold_shutdown(side: Side) -> Any:
    """What runs is cancelled, and comes back if it was to be acknowledged late."""
    worker = begun(side)
    gate, running = side.held("hold_late", queue="life")
    worker.process.send_signal(3)
    seen = ended(side, worker, running)
    side.open(gate)
    return seen


@scenario(("prefork", "threads", "solo"))
def a_shutdown_by_command(side: Side) -> Any:
    worker = begun(side)
    # "Ready" comes before it has subscribed.
    wait_until(lambda: side.ask("ping", to=worker, timeout=1), "it hears commands")
    return [side.ask("shutdown", to=worker, timeout=0.3), ended(side, worker)]


@scenario(("prefork",))
def autoscaling(side: Side) -> Any:
    worker = begun(side, "--autoscale=3,1", slots=1)
    gate = side.gate()
    results = [side.send("hold", gate, queue="life") for _ in range(3)]
    wait_until(lambda: all(side.said(result.id) for result in results), "it has grown")
    seen = [reply(side, "autoscale", to=worker, max=4, min=1)]
    side.open(gate, 3)
    side.story(*results)
    worker.process.terminate()
    return [*seen, ended(side, worker, *results)]


@scenario(("prefork",))
def children_that_have_done_enough(side: Side) -> Any:
    """After so many tasks, or with so much memory, a child makes room for a new one."""
    seen = []
    for option in ("--max-tasks-per-child=2", "--max-memory-per-child=1000"):
        worker = begun(side, option, slots=1)
        results = [side.run("process", queue="life") for _ in range(4)]
        pids = [result.pop("result") for result in results]
        seen += [results, [pids.index(pid) for pid in pids]]
        worker.process.terminate()
        seen += [ended(side, worker)]
    return seen


@scenario()
def a_request_class_of_ones_own(side: Side) -> Any:
    seen = [side.run("has_its_own_request", 0), side.run("has_its_own_request", 0.6)]
    return [[told.pop("said"), told] for told in seen]
