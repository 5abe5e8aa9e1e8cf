"""OpenTelemetry's Celery instrumentation, in the producer and in ``worker_process_init``."""

from __future__ import annotations

import json

import pytest
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


def stub():
    """Stand in for the function of a task in the producer."""


@pytest.fixture
def producer_spans():
    """Instrument this process, and return the exporter with its spans."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    CeleryInstrumentor().instrument(tracer_provider=provider)
    yield exporter
    CeleryInstrumentor().uninstrument()


@pytest.mark.parametrize("stock", [True, False], ids=["stock", "strategies"])
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_trace_leads_from_the_producer_into_the_task(
    app, start_worker, log, producer_spans, pool, stock
):
    start_worker(project="tests.system.neighbours.projects.opentelemetry", pool=pool, stock=stock)
    # Stock workers do not run coroutines.
    tasks = ["traced_sync", "traced_sync" if stock else "traced_async"] * 2
    # The instrumentation ends the span of a publication only if the producer knows the task.
    ids = [app.task(name=name, shared=False)(stub).delay().id for name in tasks]

    spans = [json.loads(entry) for entry in log.wait(2 * len(tasks))]
    published = [json.loads(span.to_json()) for span in producer_spans.get_finished_spans()]
    for name, job_id, publish in zip(tasks, ids, published, strict=True):
        trace_id = publish["context"]["trace_id"]
        inner, run = (span for span in spans if span["context"]["trace_id"] == trace_id)
        assert (run["name"], run["parent_id"]) == (f"run/{name}", publish["context"]["span_id"])
        assert (inner["name"], inner["parent_id"]) == ("inner", run["context"]["span_id"])
        assert run["attributes"]["celery.state"] == "SUCCESS"
        assert job_id in run["attributes"].values()
