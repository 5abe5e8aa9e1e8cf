"""The reference deployment: an app with four queues, 200 tenants on three plans, and a shared quota of tokens.

``load.py`` has its traffic and its workers. With ``STOCK_CELERY`` in the environment, the same tasks run without the
package, and ``stock.py`` enforces the plans and the quota. Jobs sleep instead of working.
"""

import os
import time

from celery import Celery
from redis import Redis

QUEUES = ("interactive", "ai", "bulk", "long")
#: The weight of each plan, and how many jobs it may run at once.
PLANS = {"free": (1, 2), "team": (2, 4), "enterprise": (4, 9)}
HEAVY = {"Acme": "enterprise", "Bolt": "team", "Coil": "enterprise"}
LIGHT = {f"shop-{number}": "free" if number % 4 else "team" for number in range(1, 198)}
CUSTOMERS = HEAVY | LIGHT
TOKENS_PER_SECOND = 5000
PAGE_SECONDS = NIGHTLY_SECONDS = 0.25
#: The Redis hash with the time at which each job, and each page of an export, has ended.
ENDED = "saas:ended"

# A database of its own keeps the example's other queues off the dashboard.
url = os.environ.get("REDIS_URL", "redis://localhost:6379/0").removesuffix("/0") + "/1"
# The app's own data. The benchmark of a small plan keeps that off the broker.
redis = Redis.from_url(os.environ.get("DATA_URL", url), decode_responses=True)
app = Celery("saas", broker=os.environ.get("CLUSTER_URL", url), backend=url)
app.conf.update(
    task_acks_late=True, task_default_queue="bulk", task_ignore_result=True, result_expires=600
)
app.conf.task_routes = {
    "saas.send_email": {"queue": "interactive"},
    "saas.summarize": {"queue": "ai"},
    "saas.export": {"queue": "long"},
}

if "STOCK_CELERY" in os.environ:
    from stock import build_task_class

    app.conf.worker_prefetch_multiplier = 1
    concurrencies = {name: PLANS[plan][1] for name, plan in CUSTOMERS.items()}
    app.Task = build_task_class(app, redis, concurrencies, TOKENS_PER_SECOND)
    checkpointed, use_quota = iter, lambda function: function
else:
    from celery_strategies import OutgoingJob, Tenant, checkpointed, limit, setup

    def get_tenant(job: OutgoingJob) -> Tenant | None:
        """Return the job's customer, with the weight and the limit of its plan."""
        customer = job.argument("customer")
        return Tenant(customer, *PLANS[CUSTOMERS[customer]]) if customer else None

    setup(app, tenant=get_tenant)
    # However many customers export at once, a quarter of the slots stays free for the short tasks.
    app.conf.strategies_limits = {"queues": {"long": {"to": "75%"}}}
    # For the dashboard: list finished jobs, and accept that the example's Redis keeps nothing on disk.
    app.conf.update(strategies_history=200, strategies_silenced_checks=["persistence"])
    use_quota = limit(
        name="tokens",
        rate=f"{TOKENS_PER_SECOND}/s",
        burst=TOKENS_PER_SECOND,
        cost=lambda *_, tokens: tokens,
    )


def simulate_work(name: str, seconds: float) -> None:
    """Sleep, and record the end."""
    time.sleep(seconds)
    redis.hset(ENDED, name, time.time())


@app.task
def send_email(customer: str, name: str, seconds: float, address: str = "ann@example.com") -> None:
    """Send an email."""
    if "@" not in address:
        raise ValueError(f"{address!r} is not an email address")
    simulate_work(name, seconds)


@app.task
@use_quota
def summarize(customer: str, name: str, seconds: float, *, tokens: int) -> None:
    """Call a language model, whose quota all customers share."""
    simulate_work(name, seconds)


@app.task(ignore_result=False)
def import_rows(customer: str, name: str, seconds: float) -> None:
    """Import a part of a file. The parts are a chord, which ends with an email."""
    simulate_work(name, seconds)


@app.task(resumable=True, time_slice=0.5)
def export(customer: str, name: str, pages: int) -> None:
    """Export a customer's data page by page."""
    for page in checkpointed(range(pages)):
        simulate_work(f"{name}/{page}", PAGE_SECONDS)
    simulate_work(name, 0)


@app.task
def start_billing() -> None:
    """Publish the nightly job of every customer."""
    for customer in CUSTOMERS:
        send_invoice.delay(customer)


@app.task
def send_invoice(customer: str) -> None:
    """Bill a customer."""
    simulate_work(f"invoice/{customer}", NIGHTLY_SECONDS)
