"""Declare and publish unique and debounced jobs, and jobs that have costs and back off."""

from __future__ import annotations

import itertools
import time
from typing import TYPE_CHECKING, Any

from celery_strategies import debounce, limit, settle_cost, unique
from tests.system.checker.configuration import DEBOUNCE_WAIT, JOBS, METERED_BURST, METERED_RATE
from tests.system.checker.events import KEYED_TASKS, Job
from tests.system.checker.messages import publish

if TYPE_CHECKING:
    from tests.system.checker.workload import Workload


def declare(name: str, task: Any) -> None:
    """Apply the decorator of one of ``KEYED_TASKS``, in a worker or in the producer."""

    def get_key(job: list[Any], **_: object) -> str:
        return Job(*job).key

    def get_cost(job: list[Any], **_: object) -> int:
        return Job(*job).cost + 1  # The job settles its real cost.

    decorators = {
        "unique": unique(key=get_key),
        "exclusive": unique(until="end", key=get_key),
        "debounced": debounce(DEBOUNCE_WAIT, key=get_key),
        "metered": limit(
            rate=f"{METERED_RATE}/s",
            burst=METERED_BURST,
            name="metered",
            key=get_key,
            cost=get_cost,
        ),
    }
    decorators[name](task)


def settle(job: Job) -> None:
    """Settle the real cost of a job, if its task has one."""
    if job.task == "metered":
        settle_cost(job.cost)


class KeyedProducer:
    """Publish bursts of calls over two keys."""

    def __init__(self, workload: Workload) -> None:
        self.workload, self.acks = workload, workload.draw_job().acks
        self._calls = itertools.count(1)
        for name in KEYED_TASKS:
            self._register(name)

    def _register(self, name: str) -> None:
        """Give the producer's app a task with the same declaration as the workers' task."""

        @self.workload.cluster.app.task(name=f"{name}.{self.acks}", lazy=False, shared=False)
        def task(job: list[Any], **_: object) -> None:
            """Do nothing: only the workers run jobs."""

        declare(name, task)

    def publish_burst(self) -> None:
        """Call each task a few times."""
        workload, rng = self.workload, self.workload.rng
        for name in rng.sample(KEYED_TASKS * 3, 3 * len(KEYED_TASKS)):
            job = workload.draw_job(task=name, acks=self.acks, queue=JOBS, tenant=None)
            if name != "metered" and workload.config.sharing in ("jobs", "time"):
                job = job._replace(tenant=rng.choice(["whale", "whale", "minnow"]))
            job = job._replace(key=rng.choice("aab"), call=next(self._calls))
            if name == "metered":
                if job.key == "a" and rng.random() < 0.2:
                    job = job._replace(behavior="backoff")
                workload.publish(job._replace(cost=rng.choice([1, 4, 12])))
                continue
            if name == "exclusive":
                job = job._replace(
                    duration=0.3,
                    retries=rng.choice([0, 1]),
                    behavior=rng.choice(["succeed", "fail"]),
                )
                job = workload.add_steps(job, 0.5)
            # A call with an errback is never dropped, so most have none.
            job = job._replace(has_errback=rng.random() < 0.15)
            workload.reuse_id(job)
            signature, since = workload.build_signature(job), time.time()
            if (job_id := publish(workload.cluster.journal, signature).id) == job.id:
                workload.record_publish(since, job)
            else:
                workload.cluster.journal.record(
                    "merged", since, job=job_id, attempt=job.call, fields=job._asdict()
                )
