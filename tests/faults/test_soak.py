"""All at once: jobs of all kinds, pauses, limits, retries and kills. In the end nothing is lost, and nothing left over.

It takes a minute, or as many seconds as the environment variable SOAK says.
"""

from __future__ import annotations

import os
import time

import pytest

from celery_strategies.broker.connect import open_store
from tests.faults.storm import KINDS, OPEN, Storm

SECONDS = int(os.environ.get("SOAK", "60"))
#: How many jobs of the task "limited" may run at once.
MOST = 2
SETTINGS = {
    "strategies_fair_share": True,
    "strategies_limits": {"tasks": {"limited": {"to": MOST}}, "tenants": {"whale": {"to": 3}}},
}


class Weather(Storm):
    """A storm whose jobs have tenants, limits, countdowns and retries."""

    def __init__(self, *arguments):
        self.limited = set()
        self.most = 0
        super().__init__(*arguments)

    def begin(self, name, new):
        """Count how many limited jobs run at once."""
        super().begin(name, new)
        running = [job for (pid, _), job in self.running.items() if pid not in self.killed]
        self.most = max(self.most, sum(job.split("+")[0] in self.limited for job in running))

    def send(self, queue, name):
        if queue == "ordered":
            super().send(queue, name)
        else:
            task = self.chance.choice(["timed", "limited"])
            if task == "limited":
                self.limited.add(name)
            self.app.send_task(
                task,
                (name, self.chance.uniform(0, 0.2), self.chance.choice([0, 0, 0, 1, 2])),
                queue=queue,
                headers={"fair_key": self.chance.choice(["whale", "minnow", "shrimp"])},
                countdown=self.chance.choice([None, None, 0.5]),
                priority=self.chance.choice([0, 3, 9]),
            )


@pytest.mark.slow
@pytest.mark.timeout(SECONDS + 120)
def test_nothing_is_lost_and_no_key_is_left_whatever_happens(tmp_path, redis, start_redis):
    broker = start_redis()
    storm = Weather(tmp_path, broker, redis, ("prefork", "threads", "prefork"), SETTINGS)
    store = open_store(storm.app.connection())
    store.connection.retry_stale = True
    try:
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            calm = time.monotonic() + storm.chance.uniform(0.1, 2)
            while time.monotonic() < calm:
                storm.work()
                time.sleep(0.01)
            if storm.chance.random() < 0.3:
                tenant = storm.chance.choice(["", "whale", "minnow"])
                store.pause("jobs", tenant, 1000 * (time.time() + 1))
            else:
                storm.kill(storm.chance.choice(KINDS))
        assert not storm.finish()
        for worker in storm.workers:
            worker.end()
    finally:
        storm.close()
    assert not storm.repeated
    assert not storm.disordered
    assert storm.most == MOST
    assert not left_over(broker)


def left_over(server):
    """Return the keys that are there though there is nothing to do, and nobody. Those with an end do not count."""
    found = {key for key in server.client.keys("*") if server.client.ttl(key) < 0}
    stay = {f"strategies:{{{queue}}}:{what}" for queue in OPEN for what in ("state", "wakeup")}
    return (
        {key for key in found if not key.startswith("_kombu.binding")}
        - stay
        - {"strategies:queues"}
    )
