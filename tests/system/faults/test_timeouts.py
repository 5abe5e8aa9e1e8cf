"""What the two timeouts of ``docs/operate/redis.md`` cost, and what they leave alone. Here, they last one second.

``tests/system/deploy/test_files.py`` shows what the one for results is for.
"""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord
from celery.exceptions import ChordError
from kombu.exceptions import OperationalError

from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def timeouts(app):
    app.conf.redis_socket_timeout = 1
    app.conf.broker_transport_options = {"socket_timeout": 1}


def test_a_job_whose_publish_has_timed_out_runs_twice(app, broker, proxy, start_worker, send, log):
    def get_publishers():
        return {each["id"] for each in broker.client.client_list() if each["cmd"] == "lpush"}

    app.conf.broker_url = proxy.url
    send("before")
    [producer] = get_publishers()
    start_worker(broker_url=broker.url)
    with ThreadPoolExecutor() as threads:
        proxy.set_mode("drop_replies")
        publishing = threads.submit(send, "job")
        try:
            log.wait(2)
            wait_until(lambda: producer not in get_publishers(), "the producer has disconnected")
        finally:
            proxy.set_mode("healthy")
        publishing.result()
    assert log.wait(3)[:3] == ["before", "job", "job"]


def test_a_chain_goes_on_after_the_connection_for_publishes_goes_silent(
    app, proxy, start_worker, log
):
    work = app.tasks["work"]
    start_worker(broker_url=proxy.url)
    (work.si("a") | work.si("b")).delay()
    log.wait(2)
    proxy.blackhole()
    (work.si("c") | work.si("d")).delay()
    assert log.wait(4) == ["a", "b", "c", "d"]


def test_a_job_may_run_although_its_publish_has_raised(app, proxy, start_worker, send, log):
    start_worker()
    app.conf.broker_url = proxy.url
    send("before")
    proxy.set_mode("drop_replies")
    with pytest.raises(OperationalError):
        send("job")
    assert log.wait(2)[:2] == ["before", "job"]


def test_a_chord_fails_if_the_count_of_a_member_times_out(app, broker, proxy, start_worker, log):
    app.conf.result_backend = broker.url
    worker = start_worker(result_backend=proxy.url)
    app.tasks["add"].delay(1, 2).get(20)
    proxy.blackhole()
    # These members store no result, so counting the first is the slot's next call to the backend.
    work = app.tasks["work"]
    body = work.si("body").set(ignore_result=False)
    result = chord([work.si("a"), work.si("b")], body).delay()
    wait_until(result.failed, "the chord fails")
    assert isinstance(result.result, ChordError)
    assert "Timeout reading" in worker.log()
    assert log.read() == ["a", "b"]


def test_waiting_for_a_result_may_take_longer_than_the_timeouts(app, start_worker):
    worker = start_worker()
    assert app.tasks["add"].apply_async((1, 2), countdown=4).get(30) == 3
    assert "Timeout" not in worker.log()


def test_sentinel_kwargs_with_a_timeout_let_a_slot_pass_over_a_silent_sentinel(
    app, broker, start_redis, start_worker, log, tmp_path
):
    """From redis-py 8 on, this also works without them."""
    sentinels = []
    for name in ("silent", "other"):
        (config := tmp_path / name).write_text(f"sentinel monitor jobs 127.0.0.1 {broker.port} 1\n")
        sentinels.append(start_redis(str(config), "--sentinel", keep=False))
    url = ";".join(f"sentinel://127.0.0.1:{each.port}" for each in sentinels)
    options = {"master_name": "jobs", "sentinel_kwargs": {"socket_timeout": 1}}
    start_worker(
        broker_url=url,
        result_backend=url,
        broker_transport_options={**app.conf.broker_transport_options, **options},
        result_backend_transport_options=options,
        strategies_lease=600,
    )
    # The worker's own connections take their timeouts from the long lease, so they must be open by now. These jobs open
    # none for results or for publishing.
    for count in (1, 2):
        app.tasks["work"].apply_async(["first"], ignore_result=True)
        log.wait(count)
    sentinels[0].process.send_signal(signal.SIGSTOP)
    try:
        (app.tasks["add"].si(1, 2) | app.tasks["work"].si("next")).delay()
        assert log.wait(3) == ["first", "first", "next"]
        wait_until(lambda: broker.client.keys("celery-task-meta-*"), "the result is stored")
    finally:
        sentinels[0].process.send_signal(signal.SIGCONT)
