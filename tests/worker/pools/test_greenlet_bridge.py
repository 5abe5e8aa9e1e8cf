"""Greenlets wait for futures, queues and Redis without blocking the event loop."""

from __future__ import annotations

import asyncio

from greenlet import greenlet

from celery_strategies.worker.pools.greenlet_bridge import AsyncQueue, await_result


def test_a_greenlet_is_not_suspended_for_a_future_that_is_done():
    async def main():
        future = asyncio.get_running_loop().create_future()
        future.set_result("result")
        return greenlet(await_result).switch(future)

    assert asyncio.run(main()) == "result"


def test_an_item_is_kept_if_its_only_waiter_has_just_timed_out():
    async def main():
        queue, results = AsyncQueue(), []
        greenlet(lambda: results.append(queue.poll(0))).switch()
        # Timers run in their order: the put comes after the timeout, but before the greenlet resumes.
        asyncio.get_running_loop().call_later(0, queue.put, "item")
        while not results:
            await asyncio.sleep(0)
        return results, queue.poll(0)

    assert asyncio.run(main()) == ([None], "item")
