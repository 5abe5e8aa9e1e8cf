"""The example's tasks. Instead of doing real work, each one sleeps and then writes to a journal."""

import os
import time

from celery import Task
from redis import Redis

from celery_strategies import checkpointed
from proj.celery import app

#: The Redis list from which ``run.py`` reads the order of the jobs.
JOURNAL = "example:journal"

redis = Redis.from_url(os.environ.get("REDIS_URL", app.conf.broker_url), decode_responses=True)


def simulate_work(entry: str, seconds: float = 0.02) -> None:
    """Sleep, then append *entry* to the journal, which keeps the latest 100 entries."""
    time.sleep(seconds)
    redis.pipeline().rpush(JOURNAL, entry).ltrim(JOURNAL, -100, -1).execute()


@app.task
def send_alert() -> None:
    """Notify the engineer on call."""
    simulate_work("alert")


@app.task
def build_report(title: str = "report") -> None:
    """Build a report."""
    simulate_work(title)


@app.task
def send_email() -> None:
    """Send an email."""
    simulate_work("email")


@app.task
def export_data(customer: str, seconds: float = 0.02) -> None:
    """Export a customer's data."""
    simulate_work(customer[0], seconds)


@app.task(resumable=True, acks_late=True, time_slice=0.5)
def export_pages(customer: str, pages: int, seconds: float = 0.2) -> None:
    """Export a customer's data page by page. After each page, the job may yield, move or be cancelled."""
    for page in checkpointed(range(1, pages + 1)):
        simulate_work(f"{customer[0]}{page}", seconds)


@app.task(bind=True, acks_late=True, reject_on_worker_lost=True)
def post_entry(self: Task, number: int) -> None:
    """Post a ledger entry. Late acknowledgement makes the job run again if its worker dies."""
    worker = self.request.hostname.partition("@")[0]
    simulate_work(f"{number}:{worker}", 0.5)
