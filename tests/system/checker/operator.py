"""Act on jobs as an operator does, while the workers fetch from the same queues."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from celery_strategies.admin import Client, JobSelector, JobState
from tests.system.checker.events import Job
from tests.system.checker.workload import PAUSE, Workload

#: The countdown of a job that starts only if an operator runs it, in seconds.
DISTANT = 3600


class Operator:
    """Publish jobs that are meant for an operation, and apply it."""

    def __init__(self, workload: Workload) -> None:
        self.workload, self.cluster = workload, workload.cluster
        self._to_run: list[Job] = []
        self._to_retry: list[Job] = []

    @contextmanager
    def _connect(self) -> Iterator[Client]:
        with closing(Client(self.cluster.app)) as client:
            yield client

    def _record(self, job: Job, changed: int) -> bool:
        for _ in range(changed):
            self.cluster.journal.record("operation", job=job.id, text=job.operation)
        return bool(changed)

    def act(self) -> None:
        """Race the workers for new jobs, and leave others for later, so that the next fault meets them."""
        workload, draw = self.workload, self.workload.draw_job
        self._to_retry.append(workload.publish(draw(operation="retry", behavior="fail")))
        # A stock worker would hold the job until its ETA.
        queue = workload.draw_own_queue()
        self._to_run.append(
            workload.publish(draw(operation="run now", queue=queue), countdown=DISTANT)
        )
        with self._connect() as jobs:
            for _ in range(2):
                workload.publish_mixed(2)
                job = workload.publish(draw(operation="delete"))
                selector = JobSelector(ids=[job.id], states=set(JobState) - {JobState.FAILED})
                if self._record(job, jobs.delete(selector).changed):
                    workload.deleted.add(job.id)
                job = workload.publish(draw(operation="cancel", queue=queue))
                result = jobs.cancel(JobSelector(ids=[job.id]))
                self._record(job, result.changed - result.running)
                self._reschedule(jobs, draw(queue=queue))
                job = workload.publish(draw(operation="move"))
                # The job returns, so that the limits of its queue apply to it either way.
                if jobs.move(JobSelector(ids=[job.id]), "parked", create=True).changed:
                    self._record(job, jobs.move(JobSelector(queue="parked"), job.queue).changed)
        self.catch_up()

    def _reschedule(self, client: Client, job: Job) -> None:
        """Cancel a reminder, and publish a job with the same id. The checks require that it runs like any other."""
        app = self.cluster.app
        app.send_task(
            "reminder", task_id=job.id, queue=job.queue, countdown=DISTANT, ignore_result=True
        )
        assert client.cancel(JobSelector(ids=[job.id])).changed == 1
        # A slot may have been scheduling the reminder, and then reports it a moment later.
        if app.backend.get_task_meta(job.id, cache=False)["status"] == "REVOKED":
            app.backend.forget(job.id)
            self.workload.publish(job)

    def catch_up(self) -> bool:
        """Run the scheduled jobs and retry the failed ones that can be found now. Return whether all have been run."""
        with self._connect() as jobs:
            for pending, verb in ((self._to_run, jobs.run_now), (self._to_retry, jobs.retry)):
                pending[:] = [
                    job
                    for job in pending
                    if not self._record(job, verb(JobSelector(ids=[job.id])).changed)
                ]
        return not self._to_run

    def pause_task(self) -> None:
        """Pause a task for a moment, while its jobs arrive."""
        workload = self.workload
        acks = workload.draw_job().acks
        control = Client(self.cluster.app)
        control.pause(task=f"pausable.{acks}")
        since = time.time()
        for _ in range(4):
            workload.publish(workload.draw_job(task="pausable", acks=acks, operation="pause"))
            workload.publish_mixed(1)
        workload.sleep(PAUSE / 2)
        self.cluster.journal.record("pause", since, text="task")
        control.resume(task=f"pausable.{acks}")
