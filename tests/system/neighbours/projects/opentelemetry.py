"""The test project with OpenTelemetry. Each finished span is written to the log."""

from __future__ import annotations

import asyncio

from celery.signals import worker_process_init
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider

from tests.support.project import app, write

tracer = trace.get_tracer(__name__)


class LogProcessor(SpanProcessor):
    def on_end(self, span: ReadableSpan) -> None:
        write(span.to_json())


@worker_process_init.connect
def instrument(**_: object) -> None:
    provider = TracerProvider()
    provider.add_span_processor(LogProcessor())
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()


@app.task(name="traced_sync")
def traced_sync() -> None:
    tracer.start_span("inner").end()


@app.task(name="traced_async")
async def traced_async() -> None:
    await asyncio.sleep(0)
    tracer.start_span("inner").end()
