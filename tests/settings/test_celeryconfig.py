"""A celeryconfig alone gives the strategies, priority levels, fair share, standby workers and ordered queues.

The module of the app never mentions the package. Each producer is a process of its own, as a web server is.
"""

from __future__ import annotations

import re
import subprocess
import sys

from tests.support.records import get_records
from tests.support.waiting import wait_until
from tests.support.worker import project_environment

CELERYCONFIG = """\
import celery_strategies

BROKER_URL = {url!r}
CELERY_IMPORTS = ["celery_strategies", "handlers"]

CELERY_STRATEGIES_RANKS = {{"alerts": 1, "reports": 2, "ledger": 3}}
CELERY_STRATEGIES_PRIORITY_LEVELS = {{"reports": 3}}
CELERY_STRATEGIES_FAIR_SHARE = lambda job: {{"a": ("acme", 3), "b": "bolt"}}.get(job.kwargs.get("by"))
CELERY_STRATEGIES_EVENT_FAIR_SHARE = lambda topic, payload: payload[0]
CELERY_STRATEGIES_SINGLE_ACTIVE_CONSUMER = ["ledger"]
CELERY_STRATEGIES_FAIR_SHARE_EXCLUDE = ["ledger"]
CELERY_STRATEGIES_LEASE = 3
"""
PROJECT = """\
import time
from celery import Celery
from redis import Redis

app = Celery("proj")
app.config_from_object("celeryconfig")
journal = Redis.from_url({url!r})

@app.task
def work(name, by=None):
    journal.rpush("log", name)

@app.task(bind=True, acks_late=True, reject_on_worker_lost=True)
def book(self, number):
    time.sleep(0.3 / number)  # Later entries would overtake.
    journal.rpush("log", f"{{number}}:{{self.request.hostname.partition('@')[0]}}")

def send(names, queue, by=None, **options):
    for name in names.split():
        work.apply_async([name], {{"by": by}}, queue=queue, **options)
"""
HANDLERS = """\
import time
from celery_strategies import limits_concurrency
from celery_strategies.contrib.topics import EventBus
from proj import app, journal

bus = EventBus(app)

@bus.on("orders.*", queue="billing", rank=0)
def bill(topic, payload):
    journal.rpush("log", payload)

@app.task(bind=True)
@limits_concurrency(to=1, key=lambda by: by)
def export(self, by):
    journal.rpush("log", "start:" + self.request.hostname.partition("@")[0])
    time.sleep(0.2)
    journal.rpush("log", "end")
"""
ORDERS = {
    "priority": "alert alert report email email email",
    "round_robin": "alert report email alert email email",
    "max_len": "email alert email alert report email",
    "min_len": "report alert alert email email email",
}


def postpone_standby_poll(redis):
    """Put off the standby's next poll, which would take any job that the preferred worker has not fetched yet."""
    hashes = redis.client.scan_iter("strategies:worker:*", _type="hash")
    [key] = [key for key in hashes if redis.client.hexists(key, "standby")]
    redis.client.hset(key, "next_poll", (redis.client.time()[0] + 3600) * 1000)


def test_a_celeryconfig_gives_every_way_to_order_jobs(redis, start_worker, log, tmp_path):
    for name, text in {"celeryconfig": CELERYCONFIG, "proj": PROJECT, "handlers": HANDLERS}.items():
        (tmp_path / f"{name}.py").write_text(text.format(url=redis.url))
    workers = []

    def produce(code):
        command = [sys.executable, "-c", f"from proj import *; {code}"]
        subprocess.run(command, cwd=tmp_path, env=project_environment(redis.url, {}), check=True)

    def start(queues, *options, **keywords):
        workers.append(start_worker(queues, *options, project="proj", **keywords))
        return workers[-1]

    def take_log(count):
        entries = log.wait(count)
        redis.client.delete("log")
        return " ".join(entries)

    # The four strategies, of which `priority` is the default.
    for strategy, order in ORDERS.items():
        produce(
            "send('email ' * 3, 'emails'); send('report', 'reports'); send('alert ' * 2, 'alerts')"
        )
        options = () if strategy == "priority" else ("--strategy", strategy)
        worker = start("emails,reports,alerts", *options)
        assert take_log(6) == order
        assert worker.end() == 0

    # A subscription has a rank, and its events have tenants. Levels are strict, and tenants share each by weight.
    produce(
        "send('low', 'reports', priority=2); send('a ' * 6, 'reports', 'a'); send('b b', 'reports', 'b');"
        "send('urgent', 'reports', 'b', priority=0);"
        "from handlers import bus; [bus.publish('orders.new', name) for name in ('x1', 'x2', 'y1')]"
    )
    worker = start("reports,billing")
    assert take_log(13) == "x1 y1 x2 urgent a a a b a a a b low"
    assert worker.end() == 0

    # Between a standby's polls, the preferred worker runs everything. A tenant's limit works along with fair share.
    standby = start("ledger,exports", "-n", "standby@test", slots=2)
    primary = start("ledger,exports", "-n", "primary@test", "--consumer-priority", "10", slots=2)
    standby.wait_for_line("Standing by", 2)
    postpone_standby_poll(redis)
    produce(
        "from handlers import export; [export.apply_async(kwargs={'by': 'a'}, queue='exports') for _ in 'ab']"
    )
    assert take_log(4) == "start:primary end start:primary end"

    # An ordered queue runs one job at a time. When its consumer dies, the standby takes over.
    produce("[book.apply_async([number], queue='ledger') for number in (1, 2, 3)]")
    assert take_log(3) == "1:primary 2:primary 3:primary"
    wait_until(lambda: not get_records(redis, "running"), "the last entry is acknowledged")
    primary.crash()
    produce("[book.apply_async([number], queue='ledger') for number in (4, 5, 6)]")
    assert take_log(3) == "4:standby 5:standby 6:standby"

    # The tests' server keeps nothing on disk. Nothing else is worth a warning.
    logs = "".join(each.log() for each in workers)
    assert set(re.findall(r"System check \((.+?)\)", logs)) == {"persistence"}

    # Groups and fair share exclude each other.
    with (tmp_path / "celeryconfig.py").open("a") as file:
        file.write("CELERY_STRATEGIES_GROUP_MODE = 'fifo'\n")
    worker = start("ledger", wait=False)
    assert worker.wait() == 1
    assert "must not be set together with CELERY_STRATEGIES_FAIR_SHARE" in worker.log()
