"""Tasks that publish from other threads, which have a copy of the job's context."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

from asgiref.sync import async_to_sync, sync_to_async
from celery import signals

from celery_strategies import current_tenant, publish, tenant
from tests.support.project import app, write


@app.task(name="follow")
def follow(way, parent):
    write(f"{way}: {parent} {current_tenant()}")


def publish_child(way):
    follow.delay(way, current_tenant())


async def publish_children(origin):
    await asyncio.to_thread(publish_child, f"{origin}, to_thread")
    await sync_to_async(publish_child)(f"{origin}, sync_to_async")
    await publish(follow.s(f"{origin}, publish", current_tenant()))


@app.task(name="ordinary")
def ordinary():
    asyncio.run(publish_children("run"))
    async_to_sync(publish_children)("async_to_sync")


@app.task(name="coroutine")
async def coroutine():
    await publish_children("coroutine")


@app.task(name="in_block")
def in_block():
    publish_child("block")


blocks = ExitStack()


@signals.task_prerun.connect
def enter_block(task, **_):
    if task.name == "in_block":
        blocks.enter_context(tenant("bolt"))


@signals.task_postrun.connect
def exit_block(**_):
    blocks.close()
