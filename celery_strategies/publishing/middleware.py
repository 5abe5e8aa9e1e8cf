"""Django middleware that gives a request's tenant to the jobs that the request publishes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from functools import wraps
from importlib import import_module
from inspect import iscoroutinefunction
from typing import Any

from celery_strategies.publishing.blocks import HiddenBlocks, TenantBlock
from celery_strategies.publishing.tenant import call_resolver


def tenant_middleware(get_tenant: Callable[[Any], object]) -> Callable[[Any], Any]:
    """Turn a function that finds a request's tenant into Django middleware, for WSGI and ASGI.

    The middleware runs each request in a `tenant()` block, including the content of a streaming response.

    A plain function is called whenever the request publishes a job, so it also sees a user whom the view has
    authenticated, as in Django REST framework. Its errors are handled like those of the tenant function. An `async def`
    function is awaited once, before the view, and its errors fail the request. Use one if the function queries the
    database and an asynchronous view publishes jobs.

    Args:
        get_tenant: Receives the `HttpRequest`, and returns what `tenant()` accepts.

    Returns:
        The middleware, whose import path belongs in `MIDDLEWARE`.

    Example:
        ```python
        @tenant_middleware
        def by_company(request):
            return request.user.company_id if request.user.is_authenticated else None
        ```
    """
    sync = import_module("asgiref.sync")  # Installed with Django.
    name = getattr(get_tenant, "__name__", "get_tenant")
    is_async = iscoroutinefunction(get_tenant)
    label = f"the middleware {name}"

    def build_block(request: Any, awaited: object) -> TenantBlock:
        """Return the block of a request. *awaited* is the result of an ``async def`` function."""

        def call() -> object:
            # The function's queries may lead to current_tenant(), as in a database router or a logging filter.
            with HiddenBlocks():
                return call_resolver(label, get_tenant, request, subject="a job of a request")

        return TenantBlock((lambda: awaited) if is_async else call, f"{label} returned")

    # Not the attributes of the function, which may mark it as a coroutine function.
    @wraps(get_tenant, updated=())
    def middleware(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def respond(request: Any) -> Any:
            block = build_block(request, is_async and sync.async_to_sync(get_tenant)(request))
            with HiddenBlocks(), block:
                return _stream_in_block(get_response(request), block)

        async def respond_async(request: Any) -> Any:
            function: Any = get_tenant
            block = build_block(request, is_async and await function(request))
            with HiddenBlocks(), block:
                return _stream_in_block(await get_response(request), block)

        return respond_async if sync.iscoroutinefunction(get_response) else respond

    vars(middleware).update(sync_capable=True, async_capable=True)
    return middleware


def _stream_in_block(response: Any, block: TenantBlock) -> Any:
    """Make a streaming response produce its content in a block. The server reads that after the middleware returns."""
    # Replacing the content of a file would keep the server from using sendfile().
    if response.streaming and getattr(response, "file_to_stream", None) is None:
        iterate = _iterate_async if response.is_async else _iterate
        response.streaming_content = iterate(response.streaming_content, block)
    return response


def _iterate(chunks: Iterator[bytes], block: TenantBlock) -> Iterator[bytes]:
    """Yield chunks that are produced in a block. If the client disconnects, closing the response ends the block."""
    with block:
        yield from chunks


async def _iterate_async(chunks: AsyncIterator[bytes], block: TenantBlock) -> AsyncIterator[bytes]:
    """Do the same as ``_iterate`` for asynchronous content."""
    with block:
        async for chunk in chunks:
            yield chunk
