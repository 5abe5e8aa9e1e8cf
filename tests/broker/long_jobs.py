"""The part of the simulation in which jobs save checkpoints, yield, resume and are cancelled."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from random import Random

from celery_strategies.broker.constants import CHECKPOINT_PROPERTY, DUE_AT_PROPERTY
from celery_strategies.broker.models import (
    CancelReason,
    Envelope,
    LimitId,
    QueueOptions,
    encode_properties,
)
from celery_strategies.contrib.resumable.models import Checkpoint, Competition, Verdict
from celery_strategies.contrib.resumable.store import save_checkpoint, yield_job
from tests.broker.model import Job, State, scale_rule
from tests.broker.preemption_model import PreemptionModel
from tests.broker.simulated_store import SimulatedStore
from tests.broker.simulation import Delivery, Simulation, Worker
from tests.support.records import parse_subqueue_key

#: In seconds.
TIME_SLICE = 0.3
PAUSE_POLL_MS = 1000


class LongJobSimulation(Simulation):
    """Workers whose jobs call ``checkpoint()``. The calls may be lost, late and repeated."""

    def __init__(
        self,
        store: SimulatedStore,
        random: Random,
        options: dict[str, QueueOptions],
        workers: list[Worker],
    ) -> None:
        super().__init__(store, random, options, workers)
        self.preemption = PreemptionModel(self)
        #: The calls that have not arrived, or that may arrive again.
        self._late_saves: list[Callable[[], object]] = []
        #: The jobs whose worker has lost its lease, but may still record their outcomes.
        self._detached: list[Delivery] = []

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def fetch(self, worker: Worker, slot: int) -> Job | None:
        """Also check that the job has the last checkpoint that was saved, wherever it has been since."""
        if job := super().fetch(worker, slot):
            message = worker.deliveries[slot].reservation.message
            self._check_checkpoint(job, json.loads(message or b""))
        return job

    def _check_checkpoint(self, job: Job, envelope: Envelope) -> None:
        found = Checkpoint.from_envelope(envelope) or Checkpoint()
        expected = job.saved_state, job.has_yielded
        assert (found.state, found.has_yielded) == expected, f"{job} has {found}, not {expected}"

    # Checkpoints

    def reach_checkpoint(self, worker: Worker, slot: int) -> None:
        """Save a running job's next state, check the verdict, and act on it. The job may be slow to stop."""
        save = self._prepare_save(worker.deliveries[slot])
        if self.chance(0.15):
            return
        competition = None
        if self.chance(0.85):
            competition = Competition(
                TIME_SLICE,
                self.queues,
                worker.strategy,
                worker.priority_across_queues,
                worker.ranks,
            )
        self.store.loses_next_reply = self.chance(0.2)
        limits = self.model.plans
        verdict, queue = save(competition)
        if verdict is Verdict.CANCEL:
            self.ack(worker, slot)
            return
        gives_way = verdict is Verdict.YIELD and not queue
        if competition and not gives_way:
            # A message that the call classifies may lift a limit behind which it has just left an urgent job.
            # It may also impose one on the job that the call has just found.
            self.plans.read()
            self.read_head_starts()
            held_back, self.model.held_back = self.model.held_back, set()
            has_new_plan = limits != self.model.plans
            self.preemption.check(
                worker,
                slot,
                queue,
                may_miss=bool(held_back) or has_new_plan,
                may_be_needless=has_new_plan or bool(self.plans.unsettled),
            )
        # Without a verdict, a job yields because its worker shuts down.
        if self.chance(0.7 if queue else 0.2):
            self.check()
            self.yield_job(worker, slot)

    def _prepare_save(self, delivery: Delivery) -> Callable[..., tuple[Verdict, str | None]]:
        """Return the call that saves a job's next state, and keep it to be delivered later."""
        self._late_saves.append(save := partial(self._save, delivery, next(self.numbers)))
        return save

    def _save(
        self, delivery: Delivery, number: int, competition: Competition | None = None
    ) -> tuple[Verdict, str | None]:
        """Let a call arrive. Only the newest call of a job that is still in its slot saves anything."""
        job, reservation = delivery.job, delivery.reservation
        envelope, checkpoint = json.loads(reservation.message or b""), Checkpoint(str(number))
        properties = encode_properties(envelope, **checkpoint.as_properties())
        envelope["properties"][CHECKPOINT_PROPERTY] = checkpoint._asdict()
        message = json.dumps(envelope).encode()
        is_restricted = self.model.is_restricted(job)
        has_advanced = number % 3 == 0
        verdict, queue = save_checkpoint(
            self.store,
            reservation.tag,
            number,
            job.id,
            properties,
            competition,
            has_advanced=has_advanced,
        )
        self.log("checkpoint", job, number, reservation.tag, bool(competition), verdict, queue)
        held = [each for worker in self.workers for each in worker.deliveries.values()]
        is_held = any(each is delivery for each in self._detached or held)
        if is_held and number > delivery.saved_number:
            delivery.saved_number, delivery.reservation = (
                number,
                reservation._replace(message=message),
            )
            job.saved_state, job.has_yielded = str(number), False
            job.has_checkpoint, job.crashes = not self._detached, 0 if has_advanced else job.crashes
        stored, _ = self.store.get_reserved_message(reservation.tag)
        assert bool(stored) == is_held, f"a late checkpoint has brought back {job}"
        if stored:
            self._check_checkpoint(job, stored)
        revoked_at_us = 1000 * self.model.revoked.get(job.id, 0)
        is_revoked_since_fetch = revoked_at_us > reservation.tag.fetched_at_us
        if delivery.was_taken_over:
            assert verdict is Verdict.REQUEUED, f"{job} was requeued, but got {verdict}"
        elif job.cancel_reason if is_held else is_revoked_since_fetch:
            assert verdict is Verdict.CANCEL, f"{job} is revoked, but got {verdict}"
        elif is_held and job.has_checkpoint and is_restricted:
            assert (verdict, queue) == (Verdict.YIELD, None), f"{job} keeps its slot"
        elif not (is_held and competition):
            assert verdict is (Verdict.CONTINUE if is_held else Verdict.LOST), f"{job}: {verdict}"
        else:
            assert verdict is (Verdict.YIELD if queue else Verdict.CONTINUE), f"{job}: {verdict}"
        return verdict, queue

    def deliver_late_checkpoints(self) -> None:
        """Deliver recent calls in any order, also those of jobs that have ended or have lost their worker."""
        recent = self._late_saves[-8:]
        for save in self.random.sample(recent, len(recent) // 2):
            save()

    def revoke(self) -> None:
        """Revoke an id, preferably that of a job with a checkpoint. Later jobs with that id must run."""
        jobs = list(self.model.jobs.values())
        if not (jobs := [job for job in jobs if job.saved_state] or jobs):
            return
        task_id = self.random.choice(jobs).id
        jobs = [job for job in self.model.jobs.values() if job.id == task_id]
        self.store.loses_next_reply = self.chance(0.2)
        self.store.revoke([task_id], self.queues)
        self.model.revoked[task_id] = self.model.now
        self.log("revoke", jobs)
        for job in jobs:
            self.note_cancel(job, job.cancel_reason or CancelReason.REVOKED)

    def note_cancel(self, job: Job, reason: CancelReason) -> None:
        job.cancel_reason = reason
        self.model.free_key(job)
        if job.state in (State.QUEUED, State.SCHEDULED, State.OUTBOX):
            self.end_as_cancelled(job)

    # Yields

    def yield_job(self, worker: Worker, slot: int) -> None:
        delivery = worker.deliveries[slot]
        job = self._settle(worker, slot, self._prepare_yield(delivery))
        self._requeue_yielded(job, is_ordered=bool(delivery.reservation.sequence_id))

    def _prepare_yield(self, delivery: Delivery) -> partial[bool]:
        """Return the call with which a job yields. It takes the delivery tag."""
        job, number = delivery.job, next(self.numbers)
        # A job that yields has made progress, so earlier crashes no longer count against it.
        job.saved_state, job.has_yielded, job.crashes = str(number), True, 0
        job.has_checkpoint = True
        latest = Checkpoint(job.saved_state, run_time=1)
        due_at = {DUE_AT_PROPERTY: number}
        envelope = json.loads(delivery.reservation.message or b"")
        return partial(
            yield_job,
            self.store,
            properties=encode_properties(envelope, **latest.as_properties(), **due_at),
        )

    def _requeue_yielded(self, job: Job, *, is_ordered: bool) -> None:
        """Make a job the first of its tenant. It holds up its sequence, and keeps its permits."""
        sequence = LimitId("retry", job.queue, f"{job.priority}:{job.tenant or ''}")
        job.throttled_by = sequence if is_ordered else None
        self.model.requeue_front(job)
        self.end_cancelled_jobs()

    def _end_grace_period(self, worker: Worker, detached: list[Delivery], grace_ms: int) -> None:
        """Let the started jobs of a missing worker save checkpoints. They are never told to yield."""
        self._detached = detached
        for delivery in (each for each in detached if each.started_at and self.chance(0.5)):
            _, queue = self._prepare_save(delivery)(Competition(TIME_SLICE, self.queues))
            assert not queue, f"{delivery.job} has no slot to give up"
        self._detached = []
        if (
            len(detached) > 1 and detached[-1].started_at and self.chance(0.5)
        ):  # The worker shuts down.
            self._yield_detached(detached.pop())
        super()._end_grace_period(worker, detached, grace_ms)

    def _yield_detached(self, delivery: Delivery) -> None:
        """Let a job yield that holds nothing any more. It holds up its sequence only if that has waited for it."""
        job, reservation = delivery.job, delivery.reservation
        self.log("yield detached", job)
        assert self.send(partial(self._prepare_yield(delivery), reservation.tag))
        self._requeue_yielded(job, is_ordered=job.stops_sequence)
        self.take_key_back(delivery)
        job.stops_sequence = False

    # Resumptions

    def _acquire_limits(self, worker: Worker, slot: int) -> bool:
        """Check that a job which resumes needs room in each concurrency, and is charged to no rate."""
        model, delivery = self.model, worker.deliveries[slot]
        job = delivery.job
        if not (job.has_yielded or job.has_checkpoint):
            return super()._acquire_limits(worker, slot)
        rules = {
            LimitId.for_task(each.name): scale_rule(each, len(self.workers)) for each in job.limits
        }
        needed = [
            limit
            for limit in rules
            if limit not in job.acquired or model.limits[limit].backoff_until > model.now
        ]
        self.store.loses_next_reply = self.chance(0.1)
        if not self._request_limits(delivery, resumes=True):
            self._throttle_resumed(worker, slot, needed)
            return False
        for limit, rule in rules.items():
            model.limits[limit].default = rule
        for limit in list(job.acquired):
            model.refund(job, limit)
            job.acquired.add(limit)
            job.charged[limit] = 0
        for limit in needed:
            assert model.has_capacity(limit, ignores_rate=True), f"{job} exceeds {limit}"
            model.acquire(job, limit, 0)
        job.throttled_by = job.throttled_by or next(iter(needed), None)
        return True

    def _throttle_resumed(self, worker: Worker, slot: int, needed: list[LimitId]) -> None:
        """Check that a job could not resume, and make it the first of its tenant that waits for the limit."""
        job, snapshot = worker.deliveries.pop(slot).job, self.store.take_snapshot()
        self._read_default_rules(snapshot)
        location = parse_subqueue_key(dict(snapshot.messages).get(job.name, ""))
        limit = job.throttled_by = location[2].limit if location else None
        states = [self.model.limits[LimitId.for_task(each.name)] for each in job.limits]
        is_paused = any(
            max(each.paused_until, each.backoff_until) > self.model.now for each in states
        )
        self.model.release(job, started=False)
        if is_paused and self.model.suspend(job, self.model.now + PAUSE_POLL_MS):
            self.model.requeue_front(job)
            return
        job.permits = set()  # It must not hold one limit while it waits for another.
        assert limit in needed, f"{job} was throttled, but waits for none of {needed}"
        assert not self.model.has_capacity(limit, ignores_rate=True), f"{job} could have resumed"
        self.model.requeue_front(job)
        self.log("throttle", job)
