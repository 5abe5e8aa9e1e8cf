"""``tenant_middleware``, with stand-ins for requests. test_django.py runs it in a project."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from celery_strategies import FairShareError, current_tenant, tenant, tenant_middleware


def get_tenant(request):
    return request.customer


async def get_tenant_async(request):
    return request.customer


def view(request):
    response = SimpleNamespace(streaming=False, tenant=current_tenant())
    tenant("leaked").__enter__()
    return response


async def async_view(request):
    return view(request)


@pytest.mark.parametrize("function", [get_tenant, get_tenant_async])
def test_a_request_has_only_its_own_tenant(function):
    respond, respond_async = map(tenant_middleware(function), (view, async_view))
    requests = [SimpleNamespace(customer=name) for name in ("acme", None, ("bolt", 2))]

    async def serve():
        return [(await respond_async(each)).tenant for each in requests], current_tenant()

    with tenant("server"):
        expected = ["acme", None, "bolt"], "server"
        assert ([respond(each).tenant for each in requests], current_tenant()) == expected
        assert asyncio.run(serve()) == expected


def test_the_function_sees_a_user_whom_the_view_has_authenticated(make_app, broker):
    add = make_app(strategies_fair_share=True, strategies_strict=True).tasks["add"]

    def log_in(request):
        with pytest.raises(FairShareError, match="the middleware get_tenant raised AttributeError"):
            add.delay()
        request.customer = "acme"
        add.delay()
        return SimpleNamespace(streaming=False)

    tenant_middleware(get_tenant)(log_in)(SimpleNamespace())
    assert broker.get_tenants() == [("acme", None)]


def test_code_that_the_function_calls_may_read_the_current_tenant():
    """A database router or a logging filter does so when the function runs a query."""
    respond = tenant_middleware(lambda request: f"{request.customer} after {current_tenant()}")
    assert respond(view)(SimpleNamespace(customer="acme")).tenant == "acme after None"


def test_a_streaming_response_is_produced_with_the_tenant():
    def chunks():
        yield current_tenant()
        yield current_tenant()

    async def async_chunks():
        yield current_tenant()

    def stream(content, **more):
        response = SimpleNamespace(streaming=True, streaming_content=content, **more)
        respond = tenant_middleware(get_tenant)(lambda _: response)
        return respond(SimpleNamespace(customer="acme")).streaming_content

    async def read():
        return [each async for each in stream(async_chunks(), is_async=True)], current_tenant()

    assert asyncio.run(read()) == (["acme"], None)
    assert list(stream(chunks(), is_async=False)) == ["acme", "acme"]
    interrupted = stream(chunks(), is_async=False)
    next(interrupted)
    interrupted.close()
    assert current_tenant() is None
    assert stream(content := chunks(), file_to_stream=object()) is content
