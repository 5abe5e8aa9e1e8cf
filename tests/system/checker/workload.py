"""Draw and publish jobs. One thread publishes, and never while Redis is down, so the order of jobs is certain.

Jobs that are *offered* are the exception: tasks and a second thread publish them, also during faults.
"""

from __future__ import annotations

import itertools
import json
import random
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, get_args

from celery import chord, states
from celery.canvas import Signature
from redis import RedisError

from celery_strategies import Client, StrategiesError
from tests.support.client import get_states
from tests.system.checker.cluster import Cluster
from tests.system.checker.configuration import JOBS, LEDGER, MAX_STEPS, QUEUES, WEIGHTS, Acks
from tests.system.checker.events import Event, Job
from tests.system.checker.messages import build_signature, offer, publish

#: In seconds.
POLL_INTERVAL, PUBLISH_INTERVAL, PAUSE, TIMEOUT = 0.04, 0.4, 1, 90
#: Seconds for which a job runs if its time limit or a terminate command fails to end it.
OVERRUN = 4
GROUPS = ("a", "b", "c", "d", None)
#: What an earlier job with a reused id has left in the backend. Celery would never overwrite a success.
EARLIER_RESULT = json.dumps(
    {
        "status": states.FAILURE,
        "result": {"exc_type": "KeyError", "exc_message": [], "exc_module": "builtins"},
        "date_done": "2020-01-01T00:00:00+00:00",
    }
)


class Workload:
    """The producer and operator of one seed."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.config = cluster, cluster.config
        self.rng = random.Random(self.config.seed)
        self.jobs: dict[str, Job] = {}
        self.ended: set[str] = set()
        self.deleted: set[str] = set()
        #: The offered jobs that may not exist, because their call has not returned and they have not started.
        self.unconfirmed: set[str] = set()
        self.forged: list[str] = []
        #: The cluster's clock when a job last started or ended.
        self.active_at = cluster.get_clock()
        self.is_broker_writable = True
        self._ids = (f"job-{number}" for number in itertools.count(1))
        self._to_terminate: list[str] = []
        self._to_cancel: list[str] = []
        #: The jobs that were revoked at their first step, and whose revoke has not been seen in Redis yet.
        self._cancelling: set[str] = set()
        self._missing: set[str] = set()
        # The results are read once, at the end, so the producer need not subscribe to each.
        backend_class: Any = type(cluster.app.backend)  # Each thread has its own instance.
        backend_class.on_task_call = lambda *_: None

    def wait(self, condition: Callable[[], object], timeout: float) -> bool:
        """Supervise the cluster until a condition holds. Return False after *timeout* seconds, not counting stalls."""
        deadline = self.cluster.get_clock() + timeout
        while True:
            self._follow_events()
            if condition():
                return True
            if self.cluster.get_clock() > deadline:
                return False
            time.sleep(POLL_INTERVAL)

    def require(self, condition: Callable[[], object], description: str) -> None:
        """Wait for a condition without which the seed cannot continue."""
        if not self.wait(condition, TIMEOUT):
            raise TimeoutError(f"timed out waiting until {description}")

    def sleep(self, seconds: float) -> None:
        """Supervise the cluster for some time."""
        end = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= end, seconds + 1)

    def run(self, seconds: float) -> None:
        """Publish a trickle of jobs for some time."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self.publish_mixed(1)
            self.look_up_jobs()
            self.sleep(min(left, PUBLISH_INTERVAL))

    def look_up_jobs(self) -> None:
        """Ask for the states of the latest jobs, and record those that are not found."""
        if not self.config.pauses or self.config.stock_worker:
            return
        since, task_ids = time.time(), list(self.jobs)[-20:]
        with (
            suppress(StrategiesError, TimeoutError),
            closing(Client(self.cluster.app)) as queues,
        ):
            for task_id, state in get_states(queues, task_ids, timeout=1).items():
                if state is None and task_id not in self._missing:
                    self._missing.add(task_id)
                    self.cluster.journal.record("missing", since, job=task_id)

    def run_backlog(self) -> None:
        """Without faults, let one tenant fill a queue before others arrive. This tests shares, rates and priorities."""
        config, rng = self.config, self.rng
        # From this job, fair share by time learns a typical run time.
        first = self.publish(self.draw_job(queue=JOBS, duration=0.1))
        self.wait(lambda: first.id in self.ended, 2)
        common: dict[str, Any] = {"queue": JOBS, "priority": int(config.priorities)}
        whale, others = dict(common), [common]
        if config.sharing in ("jobs", "time"):
            whale["tenant"] = "whale"
            others = [{**common, "tenant": tenant} for tenant in ("minnow", "premium")]
        if config.limit and config.limit.is_on_task:
            whale.update(task="limited", acks=first.acks)
        if config.expiry and config.limit and config.limit.rate:
            for _ in range(2 * config.limit.rate):  # Charging these would leave the slots idle.
                self.publish(self.draw_job(**whale, expires=0.001))
        # First the rate is the bottleneck, and then the slots.
        count = 16 if config.limit and config.limit.rate else 1
        quick = {self.publish(self.draw_job(**whale, duration=0)).id for _ in range(count)}
        self.publish_sequence(first.acks)
        if config.eta:
            self.publish(self.draw_job(**{**whale, "task": "plain"}, countdown=0.3))
        has_few_slots = (
            config.standby or config.pool == "solo" or (config.limit and not config.limit.rate)
        )
        duration = 0.15 if has_few_slots else 0.35
        jobs = (self.add_steps(self.draw_job(**whale, duration=duration), 0.3) for _ in range(28))
        backlog = {self.publish(job).id for job in jobs}
        self.wait(lambda: quick <= self.ended and backlog & self.ended, 2)
        for _ in range(8):
            self.publish(self.draw_job(**rng.choice(others)))
        for _ in range(8 if config.ranked else 0):  # These must wait for the backlog.
            self.publish(self.draw_job(**{**common, "queue": LEDGER}, duration=0))
        # If tenants only took turns, each of these short jobs would wait for a long one.
        for _ in range(16 if config.sharing in ("jobs", "time") else 0):
            self.publish(self.draw_job(**others[0], duration=0))
        self.publish_mixed(4)
        self.wait(lambda: backlog <= self.ended, 4)

    def publish_sequence(self, acks: Acks) -> None:
        """Publish a burst of jobs that must keep their order, if the configuration has such jobs."""
        if self.config.single_active or self.config.sharing == "groups":
            for number in range(8):
                tenant = "a" if self.config.sharing else None
                if self.config.excluded and number > 5:  # With fair share, these would overtake.
                    tenant = "b"
                job = self.draw_job(queue=LEDGER, tenant=tenant, priority=0, acks=acks)
                self.publish(self.add_steps(job, 0.5))

    def pause(self) -> None:
        """Pause a queue, or a tenant in one queue or in all, for a moment, while its jobs arrive."""
        tenant = self.rng.choice([None, "whale"]) if self.config.sharing == "jobs" else None
        everywhere = (
            "whale" if self.config.sharing in ("jobs", "time") and self.rng.random() < 0.5 else None
        )
        control = Client(self.cluster.app)
        target: dict[str, Any] = {"tenant": everywhere} if everywhere else {"queue": JOBS}
        if tenant:
            target["tenant"] = tenant
        control.pause(**target)
        since = time.time()
        for _ in range(8):
            queue = self.rng.choice(QUEUES) if everywhere else JOBS
            self.publish(self.draw_job(queue=queue, tenant=everywhere or tenant))
        self.sleep(PAUSE)
        text = f"{everywhere} everywhere" if everywhere else tenant or ""
        self.cluster.journal.record("pause", since, text=text)
        control.resume(**target)

    def draw_job(self, **fields: Any) -> Job:
        """Return a short job that succeeds, with random values for the fields that are not given."""
        config, rng = self.config, self.rng
        tenants = GROUPS if config.sharing == "groups" else (*WEIGHTS, None)
        is_limited = config.limit and config.limit.is_on_task and rng.random() < 0.5
        return Job(
            next(self._ids),
            task="limited" if is_limited else "plain",
            acks=rng.choice(get_args(Acks)) if config.acks == "mixed" else config.acks,
            queue=rng.choice(QUEUES),
            tenant=rng.choice(tenants) if config.sharing else None,
            priority=rng.choice([0, 1, 1, 2]) if config.priorities else 0,
            duration=rng.choice([0, 0, 0.03, 0.1]),
        )._replace(**fields)

    def add_steps(self, job: Job, probability: float) -> Job:
        """Sometimes divide a job that outlasts its time slice into steps. That does not make it longer."""
        if job.duration < 0.1 or self.rng.random() >= probability:
            return job
        return job._replace(steps=min(MAX_STEPS, 2 + int(job.duration / 0.15)))

    def draw_own_queue(self) -> str:
        """Return a queue that no stock worker consumes."""
        return LEDGER if self.config.stock_worker else self.rng.choice(QUEUES)

    def publish_mixed(self, count: int) -> None:
        """Publish jobs that use the features of the configuration."""
        config, rng = self.config, self.rng
        for _ in range(count):
            job = self.draw_job(
                behavior="fail" if rng.random() < 0.07 else "succeed",
                is_expected=rng.random() < 0.3,
                retries=rng.choice([0, 0, 0, 0, 1, 2]) if config.retry else 0,
                countdown=rng.choice([0, 0, 0, 0.3, 1.5]) if config.eta else 0,
            )
            if config.signed and rng.random() < 0.05:
                self.publish_forged()
            if config.chords and rng.random() < 0.1:
                self.publish_chord(job)
            elif config.expiry and rng.random() < 0.1:
                self.publish(job._replace(expires=rng.choice([0.001, 0.5]), retries=0))
            elif config.revoke and rng.random() < 0.1:
                self.publish(
                    job._replace(behavior="revoke", countdown=rng.choice([0, 1.5]), retries=0)
                )
                self.cluster.app.control.revoke(job.id)
            else:
                self.publish(self.add_steps(job, 0.5))

    def publish_targets(self) -> Job:
        """Publish jobs that are long enough for the next fault to hit them, and return one of them."""
        config, rng = self.config, self.rng
        if config.measure_recovery:
            return self.publish(self.draw_job(queue=LEDGER, duration=2))
        job = self.draw_job(
            priority=0,
            duration=rng.choice([0.5, 1, 2]),
            retries=int(config.retry and rng.random() < 0.3),
        )
        job = self.add_steps(job, 0.6)
        (self.publish_chord if config.chords and rng.random() < 0.5 else self.publish)(job)
        if config.time_limits and rng.random() < 0.6:
            self.publish(self.draw_job(behavior="overrun", duration=OVERRUN))
        elif config.revoke and rng.random() < 0.3:
            self.publish(self.draw_job(behavior="terminate", duration=OVERRUN))
        elif config.revoke and rng.random() < 0.6:
            self.publish(self.draw_job(behavior="cancel", duration=1, steps=MAX_STEPS))
        elif config.outage_publishing and rng.random() < 0.5:
            self.publish(self.draw_job(behavior="spawn", duration=1))
        if config.revoke:
            self.publish(self.draw_job(behavior="fail", duration=0.5, is_revoked_late=True))
        return job

    def publish(self, job: Job, **options: Any) -> Job:
        """Publish a job, with options that the checks do not know about, and return it."""
        self.reuse_id(job)
        self._send(self.build_signature(job).set(**options), job)
        return job

    def publish_chord(self, member: Job) -> None:
        """Publish a chord of the given job and one more."""
        header = [member, self.draw_job()]
        body = self.draw_job(members=tuple(job.id for job in header))
        if self.config.sharing and not body.tenant:
            body = body._replace(tenant="chord")  # It would inherit that of the last member.
        signatures = [self.build_signature(job) for job in header]
        self._send(
            chord(signatures, self.build_signature(body), app=self.cluster.app), *header, body
        )

    def _send(self, signature: Signature, *jobs: Job) -> None:
        since = time.time()
        publish(self.cluster.journal, signature)
        self.record_publish(since, *jobs)

    def record_publish(self, since: float, *jobs: Job) -> None:
        """Record jobs whose publishing began at a time."""
        for job in jobs:
            self.jobs[job.id] = job
            self.cluster.journal.record("publish", since, job=job.id, fields=job._asdict())

    def build_signature(self, job: Job) -> Signature:
        """Return the signature that publishes a job."""
        return build_signature(self.cluster.app, self.config, job)

    def reuse_id(self, job: Job) -> None:
        """Sometimes store the result that an earlier job with the same id would have left."""
        if self.config.reused_ids and self.rng.random() < 0.3:
            self.cluster.backend.client.set(f"celery-task-meta-{job.id}", EARLIER_RESULT)

    def publish_forged(self) -> None:
        """Publish a message that is unsigned or has a wrong signature, and that names tasks wherever it can."""
        job_id, task = f"forged-{next(self._ids)}", self.cluster.app.signature("forbidden")
        self.cluster.app.send_task(
            "forbidden",
            task_id=job_id,
            queue=self.draw_own_queue(),
            serializer=self.rng.choice(["json", "forged"]),
            link_error=task,
            headers={"errbacks": [task], "callbacks": [task], "chain": [task]},
        )
        self.forged.append(job_id)
        self.cluster.journal.record("forge", job=job_id)

    def offer(self, job: Job) -> None:
        """Publish a job from any thread, during any fault."""
        offer(self.cluster.journal, self.build_signature(job), job)

    def _follow_events(self) -> None:
        for event in self.cluster.supervise():
            if event.kind in ("start", "step", "end", "ready"):
                self.active_at = self.cluster.get_clock()
            if event.kind in ("publish", "start"):
                self.unconfirmed.discard(event.job)
            if event.kind == "offer":
                self.jobs[event.job] = Job(**event.fields or {})
                self.unconfirmed.add(event.job)
            elif event.kind == "end":
                self.ended.add(event.job)
            elif event.kind in ("start", "step"):
                self._plan_revoke(event)
        while self._to_terminate and self.is_broker_writable:
            self.cluster.app.control.revoke(self._to_terminate.pop(), terminate=True)
        if self.is_broker_writable:
            self._cancel_jobs()

    def _plan_revoke(self, event: Event) -> None:
        """Note a job that is to be revoked once it has got as far as this event."""
        job = self.jobs[event.job]
        is_first_step = event.kind == "step" and event.fields == {"state": 1}
        if job.behavior == "terminate":
            self._to_terminate.append(job.id)
        elif job.is_revoked_late or (job.behavior == "cancel" and is_first_step):
            self._to_cancel.append(job.id)

    def _cancel_jobs(self) -> None:
        """Revoke the jobs that are to be cancelled, and record each revoke when a worker has stored it in Redis."""
        while self._to_cancel:
            self._cancelling.add(job_id := self._to_cancel.pop())
            self.cluster.app.control.revoke(job_id)
        client: Any = self.cluster.broker.client
        with suppress(RedisError):
            for key in client.keys("*strategies:revoked") if self._cancelling else ():
                for job_id in self._cancelling.intersection(client.zrange(key, 0, -1)):
                    self._cancelling.remove(job_id)
                    self.cluster.journal.record("cancel", job=job_id)
