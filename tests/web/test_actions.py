"""Dashboard actions ask for confirmation, apply to all workers, and appear in the audit log."""

from __future__ import annotations

import json

from celery_strategies.broker.models import QueueOptions, QueueSpec, WorkerInfo
from tests.support.waiting import wait_until


def test_a_tenant_can_be_paused_until_noon(page, store, send, start_worker, log):
    start_worker("jobs", strategies_fair_share=True)
    wait_until(lambda: store.connection.execute("HGET", store.keys.queues, "jobs"))
    send("a", tenant="whale")
    log.wait(1)
    page.open("tenants&queue=jobs&tenant=whale")
    page.click("Pause")
    page.wait_for_text("Pause whale in jobs\\? Running jobs continue.")
    page.confirm_dialog("Pause", until_ms="1200PM")
    page.wait_for_text("Done: paused whale in jobs until .*12:00")
    send("b", tenant="whale")
    send("c", tenant="minnow")
    assert log.wait(2) == ["a", "c"]
    page.open("overview")
    page.wait_for_text("whale in jobs .* paused until")
    page.click("Resume", "whale in jobs")
    page.confirm_dialog("Resume")
    assert log.wait(3) == ["a", "c", "b"]
    page.open("audit-log")
    page.wait_for_text("resumed whale in jobs .* paused whale in jobs until")


def test_weights_and_limits_can_be_overridden_and_reset(page, app, store, send):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a b", tenant="whale")
    store.classify("test", QueueSpec("jobs"))
    page.open("tenants&queue=jobs&tenant=whale")
    page.click("Weight")
    page.confirm_dialog("Change", weight="2.5")
    page.wait_for_text("Weight 2.5")
    page.click("Limit")
    page.confirm_dialog("Limit", to="3", rate="fast")
    page.wait_for_text("must be a rate such as '10/s'")
    page.find("dialog input[name=rate]").clear()
    page.confirm_dialog("Limit", rate="10/m")
    page.wait_for_text("Done: limited whale in jobs to concurrency 3 and rate 10/m")
    page.open("overview")
    page.wait_for_text("whale in jobs 0 of 3 10/m 2")
    page.click("Limit", "whale in jobs")
    page.confirm_dialog("Limit")
    page.wait_for_text("Done: reset the limit of whale in jobs")
    page.wait_for_text("No active limits")


def test_a_tenant_can_be_purged(page, store, send, redis):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a b c", tenant="whale")
    send("d", tenant="minnow")
    page.open("tenants&queue=jobs&tenant=whale")
    page.click("Purge")
    page.wait_for_text("Delete all queued jobs of whale in jobs\\? This cannot be undone.")
    page.confirm_dialog("Delete")
    page.wait_for_text("Done: deleted 3 jobs of whale in jobs")
    page.open("overview")
    page.wait_for_text("1 job waiting")


def test_dead_letters_are_retried_and_deleted(page, store, send, redis):
    send("a b c")
    store.heartbeat("web1", WorkerInfo("web1"))
    for slot in range(3):
        tag = store.fetch("web1", slot, [QueueSpec("jobs")]).tag
        store.dead_letter(tag, "unknown task")
    page.open("dead-letters")
    page.wait_for_text("jobs Retry all 3 ?Delete all 3 .* unknown task")
    page.find("input[type=checkbox]").click()
    page.click("Retry 1 selected")
    page.wait_for_text("Retry 1 job of queue jobs\\?")
    page.confirm_dialog("Retry")
    page.wait_for_text("Done: retried 1 job of")
    assert [
        json.loads(raw)["headers"]["argsrepr"] for raw in redis.client.lrange("jobs", 0, -1)
    ] == ["('a',)"]
    page.click("Delete all 2")
    page.confirm_dialog("Delete")
    page.wait_for_text("No dead letters. A job appears here if")
