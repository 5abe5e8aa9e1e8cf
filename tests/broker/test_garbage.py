"""Scripts leave little garbage in Lua's heap. From Redis 7.4 on, that heap counts toward ``maxmemory``."""

from __future__ import annotations

import json
import os

import pytest

from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.models import RecordState
from celery_strategies.contrib.deduplication.publisher import UniqueCall
from tests.broker.fleet import FAIR, Fleet, build_message

#: What ordinary jobs can add to the heap before Lua collects it by itself.
SLACK = 1_500_000


@pytest.fixture(params=["functions", "scripts"])
def redis(request: pytest.FixtureRequest, start_redis):
    """A new server, because a flush does not empty Lua's heap."""
    server = start_redis(keep=False)
    if request.param == "scripts":
        rules = "-@scripting", "+eval", "+evalsha", "+script"
        server.client.execute_command("ACL", "SETUSER", "default", *rules)
    return server


@pytest.fixture(autouse=True)
def load_scripts(fleet: Fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    publish_unique(fleet, 10)  # This script has a bundle of its own.
    assert fleet.drain()


def get_heap(fleet: Fleet) -> int:
    """Return the bytes in the heaps of scripts and of functions. Redis 6.2 has only the first."""
    memory = fleet.client.info("memory")
    return memory.get("used_memory_vm_total", memory["used_memory_lua"])


def build_large_message(size: int) -> str:
    """Return a message whose body is unlike any other, because Lua keeps equal strings only once."""
    envelope = json.loads(build_message(os.urandom(8).hex(), "a"))
    return json.dumps({**envelope, "body": os.urandom(size // 2).hex()})


def publish_unique(fleet: Fleet, size: int) -> None:
    token = os.urandom(8).hex()
    call = UniqueCall(
        build_large_message(size), token, token, "start", "call", token, "work", "jobs", 0, 0
    )
    fleet.store.run_script(call.script, *call.get_arguments())


@pytest.mark.parametrize("size", [200_000, 1_000_000, 4_000_000])
@pytest.mark.parametrize("is_classified", [False, True], ids=["fetched", "classified first"])
def test_large_jobs_leave_at_most_one_message(fleet: Fleet, size, is_classified):
    slot, before, heaps = fleet.slot(), get_heap(fleet), []
    for _ in range(12):
        fleet.client.lpush("jobs", build_large_message(size))
        if is_classified:
            fleet.classify()
            heaps.append(get_heap(fleet))
        while slot.fetch():
            heaps.append(get_heap(fleet))
    assert max(heaps) - before < size + SLACK


def test_reading_and_retrying_large_failed_jobs_leaves_at_most_one_message(fleet: Fleet):
    size, slot = 2_000_000, fleet.slot()
    for _ in range(6):
        fleet.client.lpush("jobs", build_large_message(size))
        slot.fetch()
        fleet.store.fail_job(slot.pop_tag(), "a reason")
    before = get_heap(fleet)
    assert len(fleet.read_jobs(RecordState.FAILED)) == 6
    assert get_heap(fleet) - before < size + SLACK
    assert fleet.retry_failed_jobs() == 6
    assert get_heap(fleet) - before < size + SLACK


def test_large_unique_calls_leave_nothing(fleet: Fleet):
    before = get_heap(fleet)
    for _ in range(10):
        publish_unique(fleet, 2_000_000)
        assert get_heap(fleet) - before < SLACK


@pytest.mark.parametrize("size", [100_000, 2_000_000])
def test_unique_calls_that_a_full_server_refuses_leave_nothing(fleet: Fleet, size):
    before = get_heap(fleet)
    fleet.client.config_set("maxmemory", 1)
    for _ in range(40):
        with pytest.raises(ResponseError, match="maxmemory"):
            publish_unique(fleet, size)
        assert get_heap(fleet) - before < SLACK


def test_a_large_job_does_not_pay_for_collecting_a_large_heap_of_other_scripts(fleet: Fleet):
    """Such a collection would block Redis. It would also free the other scripts' garbage, by which the test sees it."""
    for number in range(20):
        tables = ",".join(f"function() return {number}.{n} end" for n in range(10_000))
        fleet.client.script_load(f"return #{{{tables}}}")
    fleet.client.eval("collectgarbage() return #string.rep('x', 5000000)", 0)
    before = get_heap(fleet)
    publish_unique(fleet, 300_000)
    assert get_heap(fleet) > before - 1_000_000
