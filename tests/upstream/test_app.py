"""The private Celery and Kombu APIs behind celery_strategies.upstream.app still behave as expected."""

from __future__ import annotations

import json
from collections import defaultdict

from kombu import Connection

from celery_strategies.publishing.sender import StrategiesSender
from celery_strategies.upstream import app as upstream
from tests.publishing import conftest

broker, make_app = conftest.broker, conftest.make_app


def test_task_stack_holds_the_running_task(make_app):
    @make_app().task(name="get_stack", shared=False)
    def get_stack():
        return [task.name for task in upstream.task_stack.stack]

    assert get_stack() == ["get_stack"]
    assert not upstream.task_stack.stack


def test_apps_create_their_sender_through_the_patched_factory(make_app):
    app = make_app(strategies_fair_share=True)
    assert isinstance(app.amqp.send_task_message, StrategiesSender)


def test_a_threads_backend_can_be_read_without_creating_it_and_be_replaced(make_app):
    app = make_app()
    assert upstream.get_existing_backend(app) is None
    backend = app.backend
    assert upstream.get_existing_backend(app) is backend
    other = type(backend)(app=app)
    upstream.set_backend(app, other)
    assert app.backend is other


def test_queue_selection_is_detected(make_app):
    app = make_app()
    assert not upstream.has_queue_selection(app)
    app.select_queues(["reports"])
    assert upstream.has_queue_selection(app)


def test_priority_steps_are_overridden_only_inside_the_block(broker, make_app):
    with make_app().producer_or_acquire() as producer:
        with upstream.override_priority_steps(producer, lambda _: range(5)):
            producer.publish("inside", routing_key="jobs", priority=4)
        producer.publish("outside", routing_key="jobs", priority=4)
    assert broker.get_list_lengths() == {"jobs\x06\x164": 1, "jobs\x06\x163": 1}


def test_captured_messages_match_what_kombu_writes(broker, make_app):
    with make_app().producer_or_acquire() as producer:
        messages = defaultdict(list)
        with upstream.capture_messages(producer.channel, messages):
            producer.publish("body", routing_key="jobs", priority=4)
        assert broker.get_list_lengths() == {}
        producer.publish("body", routing_key="jobs", priority=4)
    [((_, name), [raw])] = messages.items()
    captured, written = json.loads(raw), json.loads(broker.client.rpop(name))
    del captured["properties"]["delivery_tag"], written["properties"]["delivery_tag"]
    assert captured == written


def test_an_overridden_put_gets_the_message_and_its_destination(broker, make_app):
    destinations = []

    def put(channel, queue, envelope):
        destinations.append(upstream.get_destination(channel, queue, envelope))

    with make_app().producer_or_acquire() as producer:
        with upstream.override_put(producer, put):
            producer.publish("inside", routing_key="jobs", priority=4)
        assert broker.get_list_lengths() == {}
        producer.publish("outside", routing_key="jobs", priority=4)
    [name] = broker.get_list_lengths()
    assert destinations == [(name, 3)]


def test_a_received_message_keeps_its_envelope(make_app):
    with make_app().connection() as connection:
        channel = connection.default_channel
        envelope = {"body": "", "properties": {"delivery_tag": "tag"}, "unique": "trailer"}
        assert upstream.get_envelope(channel.message_to_python(envelope))["unique"] == "trailer"


def test_a_consuming_channel_can_be_given_more_priorities(redis):
    with Connection(redis.url, transport_options={"priority_steps": [0, 1]}) as connection:
        connection.SimpleQueue("jobs").put("hello", priority=1)
    with Connection(redis.url) as connection:
        upstream.consume_priorities(connection.default_channel, [1])
        connection.SimpleQueue("jobs").get(timeout=10).requeue()
    assert redis.client.llen("jobs") == 1
