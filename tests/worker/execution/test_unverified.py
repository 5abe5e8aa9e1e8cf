"""A message whose body cannot be decoded, or whose signature fails, is kept and causes nothing else."""

from __future__ import annotations

import json

from celery_strategies.admin import Client, JobSelector
from tests.support import signing

ERRBACK = {"task": "work", "args": ["forged"], "kwargs": {}, "options": {}, "immutable": True}
#: Headers with which Celery's failure path would publish a task, or store another task's result.
HOOKS = {
    "errbacks": [ERRBACK],
    "chain": [{**ERRBACK, "options": {"task_id": "victim"}}],
    "chord": {**ERRBACK, "options": {"task_id": "victim", "link_error": [ERRBACK]}},
    "group": "group",
}
CALL = [["forged"], {}, {}]
#: Content type, body and headers, by the id of the message.
FORGERIES = {
    "unsigned": ("application/json", json.dumps(CALL), {}),
    "wrong signature": (signing.CONTENT_TYPE, f"0 {json.dumps(CALL)}", {}),
    "empty body": (signing.CONTENT_TYPE, {}, {}),
    # Kombu accepts this content type in any app, and returns the body as it is.
    "no serializer": ("application/text", CALL, {}),
    "unknown task": ("application/json", json.dumps(CALL), {"task": "missing"}),
    "future ETA": ("application/json", json.dumps(CALL), {"eta": "2999-01-01T00:00:00+00:00"}),
    "invalid ETA": ("application/json", json.dumps(CALL), {"eta": "soon"}),
    # Anyone who can read Redis can copy the signed body of an event.
    "signed, but not a task": (signing.CONTENT_TYPE, signing.sign({"type": "worker-online"}), {}),
}


def forge(task_id, content_type, body, headers):
    return json.dumps(
        {
            "body": body,
            "content-type": content_type,
            "content-encoding": "binary" if body is CALL else "utf-8",
            "headers": {"task": "work", "id": task_id, "eta": None, **HOOKS, **headers},
            "properties": {
                "delivery_tag": task_id,
                "delivery_info": {"exchange": "", "routing_key": "jobs"},
            },
        }
    )


def test_a_forged_message_is_kept_and_nothing_else(app, redis, make_worker, send, log):
    app.conf.update(
        signing.SETTINGS,
        strategies_unknown_task_grace=0,
        imports=[signing.__name__],
        task_ignore_result=False,
    )
    for task_id, forgery in FORGERIES.items():
        redis.client.lpush("jobs", forge(task_id, *forgery))
    worker = make_worker()
    worker.drain()
    jobs, failed = Client(app), JobSelector(states=["failed"])
    assert not redis.client.exists("strategies:{jobs}:unreported")
    send("honest", serializer="signed", ignore_result=True)
    worker.drain()
    assert log.read() == ["honest"]
    assert {job.id for job in jobs.list_jobs(failed).jobs} == FORGERIES.keys()
    assert redis.client.keys("celery-task*") == []


def test_a_new_task_waits_for_a_worker_that_can_decode_it(app, redis, make_worker):
    redis.client.lpush("jobs", forge("new", "application/x-new", "?", {"task": "missing"}))
    make_worker().drain()
    assert redis.client.zcard("strategies:{jobs}:scheduled") == 1
    assert not redis.client.exists("strategies:{jobs}:failed")


def test_a_task_with_its_own_strategy_is_left_to_decode_its_messages(app, redis, make_worker):
    @app.task(name="raw", shared=False, Strategy="builtins:print")
    def raw():
        pass

    redis.client.lpush("jobs", forge("raw", "application/x-protobuf", "?", {"task": "raw"}))
    make_worker().drain()
    assert redis.client.zcard("strategies:{jobs}:scheduled") == 1
    assert not redis.client.exists("strategies:{jobs}:failed")
