"""Tasks that call an API with a rate limit. Producers register them too."""

from __future__ import annotations

import os
from urllib.error import HTTPError
from urllib.request import urlopen

import redis

from celery_strategies import Backoff, limit, settle_cost
from tests.support import project
from tests.support.waiting import sleep


def register_tasks(app, log_url):  # noqa: C901  # Each nested task counts as a branch.
    client = redis.Redis.from_url(log_url)

    def task(name, **options):
        return app.task(name=name, shared=False, lazy=False, ignore_result=False, **options)

    def write(entry):
        return client.rpush(project.LOG, entry)

    class RateLimitedError(Backoff):
        def __init__(self, headers):
            super().__init__(headers["Retry-After"])

    @task("inner")
    def inner():
        raise Backoff(0.1)

    @task("outer")
    def outer():
        return inner.apply().state

    @task("overlap", bind=True)
    def overlap(self):
        """Back off in a retry that has started before the first attempt has ended."""
        if (attempt := write("attempt")) == 1:
            self.retry(countdown=0, throw=False)
            sleep(60)
        elif attempt == 2:
            sleep(60)
            raise RateLimitedError({"Retry-After": 0})
        return attempt

    @task("call_api", bind=True, autoretry_for=(Exception,), max_retries=0)
    @limit(rate="20/s", burst=10, key=lambda url, account: account)
    def call_api(self, url, account):
        try:
            urlopen(f"{url}/{account}/{self.request.id}").close()
        except HTTPError as error:
            with error:
                raise Backoff(error.headers["Retry-After"]) from None
        return self.request.retries

    @task("refused", max_backoff=1)
    async def refused(name):
        write(name)
        raise Backoff(0.3)

    @task("complete")
    @limit(rate="100/s", burst=20, cost=lambda name, tokens: tokens)
    def complete(name, tokens):
        write(f"{name} {tokens}")

    an_hour = limit(rate="100/s", name="tokens", cost=360_000)

    @task("settle")
    @an_hour
    def settle():
        settle_cost(1)
        write("settled")

    @task("settle_async")
    @an_hour
    async def settle_async():
        await settle_cost(1)
        write("settled")

    @task("settle_unawaited")
    @an_hour
    async def settle_unawaited():
        settle_cost(1)
        write("settled")


if "TEST_PROJECT" in os.environ:
    app = project.app
    register_tasks(app, app.conf.result_backend)
