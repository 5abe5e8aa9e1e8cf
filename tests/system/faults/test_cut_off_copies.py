"""A worker is cut off until its job runs elsewhere too. The job's next step is published once."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until
from tests.system.faults.conftest import wait_until_done

OPTIONS = {"project": "tests.system.faults.copies_project", "strategies_lease": 3}


@pytest.fixture
def start(app, broker, proxy, start_worker, log):
    """Start a chain on a worker behind the proxy, and then another worker. Nobody consumes the next step."""

    def start(pool="prefork", task="charge"):
        old = start_worker(pool=pool, broker_url=proxy.url, **OPTIONS)
        (app.signature(task) | app.tasks["work"].si("next").set(queue="steps")).delay()
        log.wait(1)
        return old, start_worker(pool="threads", **OPTIONS)

    return start


def wait_for_return(app, proxy, log):
    """End the outage, and wait until the old worker's only slot is free for another job."""
    proxy.set_mode("healthy")
    app.tasks["work"].delay("probe")
    wait_until(lambda: "probe" in log.read(), "the old worker runs another job", 60)


@pytest.mark.parametrize(
    ("pool", "task"),
    [
        *((pool, "charge") for pool in ("prefork", "threads", "solo", "gevent", "eventlet")),
        ("asyncio", "charge"),
        ("asyncio", "charge_async"),
    ],
)
def test_a_copy_that_ends_during_the_outage_publishes_no_second_step(
    app, broker, proxy, start, log, tmp_path, pool, task
):
    old, new = start(pool, task)
    proxy.set_mode("cut")
    (tmp_path / f"{old.name}.end").touch()
    assert sorted(log.wait(3)) == ["ended", "started", "started"]
    (tmp_path / f"{new.name}.end").touch()
    wait_until_done(broker)
    new.end()
    wait_for_return(app, proxy, log)
    assert broker.client.llen("steps") == 1


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_copy_whose_ack_is_cut_off_has_published_the_only_step(
    app, broker, proxy, start, log, tmp_path, pool
):
    old, new = start(pool)
    for gate in ("hold", "end"):
        (tmp_path / f"{old.name}.{gate}").touch()
    log.wait(3)
    proxy.set_mode("cut")
    (tmp_path / f"{old.name}.release").touch()
    assert log.wait(4) == ["started", "ended", "published", "started"]
    wait_for_return(app, proxy, log)
    (tmp_path / f"{new.name}.end").touch()
    wait_until_done(broker)
    assert broker.client.llen("steps") == 1
