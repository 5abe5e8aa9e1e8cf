"""The sidecar gets fresh credentials from the main process, or else the previous ones."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from kombu import Connection

from celery_strategies.broker.connect import Broker, Credentials
from celery_strategies.consumer.ipc import credentials
from celery_strategies.consumer.ipc.table import WorkerState
from celery_strategies.consumer.system import create_anonymous_file
from tests.support.waiting import wait_until


@pytest.fixture
def relay():
    relay = credentials.CredentialRelay(WorkerState(), create_anonymous_file())
    yield relay
    os.close(relay.fd)


def exchange(relay, provider):
    """Return what the sidecar gets while the main process answers with *provider*."""
    with ThreadPoolExecutor(1) as sidecar:
        request = sidecar.submit(relay.request, Mock())
        wait_until(lambda: relay.answer(provider) or request.done())
        return request.result()


def test_each_request_gets_the_current_credentials(relay):
    for password in ("a long token", "short"):
        assert exchange(relay, Mock(return_value=Credentials("user", password))) == (
            "user",
            password,
        )


def test_the_previous_credentials_are_used_if_the_provider_fails_or_the_main_process_is_busy(
    relay, caplog, monkeypatch
):
    exchange(relay, lambda: Credentials(None, "old"))
    for _ in range(2):
        assert exchange(relay, Mock(side_effect=OSError("no token"))) == (None, "old")
    assert caplog.messages == ["The Redis credential provider has failed"]
    monkeypatch.setattr(credentials, "REQUEST_TIMEOUT", 0.05)
    assert relay.request(Mock()) == (None, "old")


def test_a_request_wakes_a_main_process_that_sleeps(relay):
    def wake():
        relay.answer(lambda: Credentials("user", "token"))

    assert relay.request(wake) == ("user", "token")


def test_a_server_without_a_provider_has_the_credentials_of_its_url():
    broker = Broker([Connection("redis://user:secret@127.0.0.1:1/0")])
    assert broker.fetch_credentials() == ("user", "secret")
