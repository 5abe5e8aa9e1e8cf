"""Fair share without Redis: the twin of ``broker/lua/fair_share``, whose ``_fair_share.lua`` introduces the rules.

It serves ``explain`` and ``simulate``, and ``tests/admin/simulation/test_replay.py`` compares the two.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from celery_strategies.broker.constants import (
    CATCH_UP_TURNS,
    CREDIT_JOBS,
    CREDIT_PER_FREE_JOB,
    DEFAULT_RUN_TIME_MS,
    LOAD_SKEW,
    LOAD_TOLERANCE,
    MAX_CANDIDATES,
    MAX_FIRST_ESTIMATE,
    MAX_IDLE_CANDIDATES,
    MAX_OUTLIERS,
    MIN_RUNNING_FOR_EXEMPTION,
    OUTLIER_FACTOR,
    RUN_TIME_SMOOTHING,
    TIE_RANGE,
    TURN_UNITS,
    VISITS_PER_TURN,
)


class Contender(Protocol):
    """What the rule needs to know about a tenant."""

    @property
    def running(self) -> int:
        """The number of its running jobs in the queue."""

    @property
    def weight(self) -> float:
        """Its weight."""


def is_passed_over(tenant: Contender, other: Contender) -> bool:
    """Return whether a tenant must wait for another, which would have no higher load even with one more job."""
    return tenant.running / tenant.weight >= (other.running + 1) / other.weight * LOAD_TOLERANCE


def select_first[AnyContender: Contender](tenants: Sequence[AnyContender]) -> AnyContender:
    """Return the first of some tenants, in the order of their turns, that no other passes over."""
    neediest = min(tenants, key=lambda tenant: (tenant.running + 1) / tenant.weight)
    return next(tenant for tenant in tenants if not is_passed_over(tenant, neediest))


def is_exempt[AnyContender: Contender](
    earliest: AnyContender,
    usual: AnyContender,
    get_arrival: Callable[[AnyContender], int | None],
    *,
    by_time: bool,
    running: int,
    has_exempt_job: bool,
) -> bool:
    """Return whether a tenant's next job starts although the tenant is passed over.

    Args:
        earliest: The tenant with the earliest turn.
        usual: The tenant that goes next otherwise.
        get_arrival: Returns the number of a tenant's next job among all jobs of the queue, or None if it is unknown.
        by_time: Whether the queue shares by time.
        running: The number of the queue's running jobs.
        has_exempt_job: Whether one of those is exempt.
    """
    if earliest is usual or not by_time or has_exempt_job or running < MIN_RUNNING_FOR_EXEMPTION:
        return False
    arrival, displaced = get_arrival(earliest), get_arrival(usual)
    return arrival is not None and displaced is not None and arrival < displaced


@dataclass
class _SimulatedJob[Job]:
    job: Job
    #: Its number among all jobs of the queue.
    arrival: int


@dataclass
class _SimulatedTenant[Job]:
    name: str
    weight: float = 1
    running: int = 0
    finish_time: int = 0
    last_turn: int = 0
    #: How many of its last jobs in a row were left out of its mean run time.
    outliers: int = 0
    jobs: deque[_SimulatedJob[Job]] = field(default_factory=deque)


def _select_among[Job](candidates: list[_SimulatedTenant[Job]]) -> _SimulatedTenant[Job]:
    """Return the first candidate with the lowest finish time among those that no other passes over."""
    return select_first(sorted(candidates, key=lambda tenant: tenant.finish_time))


def _smooth(mean: float | None, value: float) -> float:
    """Return a moving average after one more value."""
    return mean + (value - mean) / RUN_TIME_SMOOTHING if mean else value


class Start(NamedTuple):
    """What :meth:`FairQueue.finish` needs to know about a job that has started."""

    tenant: str
    #: The virtual time that the tenant was charged.
    stride: int
    #: The tenant's last turn before this job.
    previous_turn: int
    weight: float
    #: Whether it has started although its tenant was passed over.
    is_exempt: bool


class FairQueue[Job]:
    """One priority of one queue, without limits.

    Args:
        by_time: Whether tenants are charged for run time, as with ``strategies_fair_share_by = "time"``.
    """

    def __init__(self, *, by_time: bool = False) -> None:
        self._by_time = by_time
        self._tenants: dict[str, _SimulatedTenant[Job]] = {}
        #: The tenants that have waiting jobs: those that have no running job in order, and the others by name.
        self._idle: list[tuple[int, str]] = []
        self._busy: dict[str, _SimulatedTenant[Job]] = {}
        self._virtual_time = self.running = 0
        #: The last finish time of each class of equal, quiet tenants.
        self._arrivals: dict[tuple[float, int | None], int] = {}
        #: In seconds, by tenant. None stands for all tenants.
        self._mean_run_times: dict[str | None, float] = {}
        self._mean_stride = 0.0
        self.recent_run_time: float | None = None
        self._no_tenant_recent: float | None = None
        self._last_run_time = self._no_tenant_last = DEFAULT_RUN_TIME_MS / 1000
        self._has_exempt_job = False
        self._job_numbers = itertools.count()

    def __bool__(self) -> bool:
        return bool(self._idle or self._busy)

    def add(self, job: Job, name: str, weight: float = 1) -> None:
        """Add a job to the back of a tenant's jobs. The weight of the newest job applies to all of them."""
        if (tenant := self._tenants.get(name)) is None:
            tenant = self._tenants[name] = _SimulatedTenant(name)
        previous_stride = self._get_stride(tenant)
        tenant.weight = weight
        if tenant.jobs and (delta := self._get_stride(tenant) - previous_stride):
            self._unlist(tenant)
            tenant.finish_time += delta
            self._place(tenant)
        tenant.jobs.append(_SimulatedJob(job, next(self._job_numbers)))
        if len(tenant.jobs) == 1:
            tenant.finish_time, is_quiet = self._get_first_finish_time(tenant)
            if is_quiet:
                self._keep_arrival_order(tenant)
            self._place(tenant)

    def peek(self) -> tuple[str, int, float | None]:
        """Return the next tenant, its running jobs, and its expected run time, if known. A job must wait."""
        tenant = self._select(self._get_busy_candidates())
        if self._by_time and not tenant.name:
            return tenant.name, tenant.running, self._no_tenant_recent
        return tenant.name, tenant.running, self._mean_run_times.get(tenant.name)

    def start(self) -> tuple[Job, Start]:
        """Remove the next job, and count it as running. The queue must not be empty."""
        busy = self._get_busy_candidates()
        tenant = usual = self._select(busy)
        # Redis compares only MAX_CANDIDATES more loads, which takes over a hundred slots or many weights to matter.
        earliest_tenant = min([usual, *busy], key=lambda state: state.finish_time)
        if is_exempt(
            earliest_tenant,
            usual,
            lambda state: state.jobs[0].arrival,
            by_time=self._by_time,
            running=self.running,
            has_exempt_job=self._has_exempt_job,
        ):
            tenant = earliest_tenant
            self._has_exempt_job = True
        self._unlist(tenant)
        stride = self._get_stride(tenant)
        remainder = tenant.finish_time % TIE_RANGE
        self._virtual_time = max(self._virtual_time, tenant.finish_time - remainder)
        earliest = self._virtual_time + remainder
        if tenant.running or not self._by_time:
            earliest -= CATCH_UP_TURNS * self.running * stride
        tenant.finish_time = (
            max(tenant.finish_time, earliest - self._get_span(CREDIT_JOBS)) + stride
        )
        previous_turn = tenant.last_turn
        tenant.last_turn = tenant.finish_time - stride - remainder
        tenant.running += 1
        self.running += 1
        job = tenant.jobs.popleft().job
        if not tenant.jobs:
            self._virtual_time += self._get_span(1 / VISITS_PER_TURN)
        self._place(tenant)
        return job, Start(
            tenant.name, stride, previous_turn, tenant.weight, is_exempt=tenant is not usual
        )

    def finish(self, start: Start, run_time: float) -> None:
        """End a job that has run for *run_time* seconds."""
        tenant = self._tenants[start.tenant]
        run_time = max(0.001, run_time)
        tenant.running -= 1
        self.running -= 1
        if start.is_exempt:
            self._has_exempt_job = False
        is_free = self._by_time and not self._idle and self._busy.keys() <= {tenant.name}
        if is_free:
            self._virtual_time += self._get_span(CREDIT_PER_FREE_JOB)
        if self._by_time:
            tenant.weight = tenant.weight if tenant.jobs else start.weight
            stride = self._get_stride(tenant, run_time)
            if is_free:
                tenant.last_turn = min(tenant.last_turn, start.previous_turn)
            else:
                tenant.finish_time += stride - start.stride
                tenant.last_turn += stride - start.stride
            self._mean_stride = _smooth(self._mean_stride, stride)
        self._record_run_time(tenant, run_time, is_free=is_free)
        if is_free:
            tenant.finish_time, _ = self._get_first_finish_time(tenant)
        self._busy.pop(tenant.name, None)
        self._place(tenant)

    def _record_run_time(
        self, tenant: _SimulatedTenant[Job], run_time: float, *, is_free: bool
    ) -> None:
        """Add a finished job to the moving averages and to the recent run times."""
        means = self._mean_run_times
        expected = means.get(tenant.name) or means.get(None, math.inf)
        if is_free and run_time > OUTLIER_FACTOR * expected and tenant.outliers < MAX_OUTLIERS:
            means[tenant.name] = expected
            tenant.outliers += 1
        else:
            means[tenant.name] = _smooth(means.get(tenant.name), run_time)
            tenant.outliers = 0
        means[None] = _smooth(means.get(None), run_time)
        self.recent_run_time = min(run_time, self._mean_run_times[None])
        if self._by_time:
            self.recent_run_time = min(self.recent_run_time, self._last_run_time)
        self._last_run_time = run_time
        if not tenant.name:
            self._no_tenant_recent = min(run_time, self._no_tenant_last, self._mean_run_times[""])
            self._no_tenant_last = run_time

    def _get_first_finish_time(self, tenant: _SimulatedTenant[Job]) -> tuple[int, bool]:
        """Return the finish time of a tenant that arrives now, and whether it runs nothing and has all its credit."""
        tie_breaker = min(len(self._idle) + len(self._busy), TIE_RANGE - 1)
        latest = self._virtual_time - TIE_RANGE
        is_cold = self._by_time and not self._mean_run_times
        credit = self._get_stride(tenant) if is_cold else self._get_span(CREDIT_JOBS)
        earliest = max(0, latest - credit)
        start = max(earliest, min(latest, tenant.last_turn))
        stride = self._get_stride(tenant)
        if not tenant.running and (mean := self._mean_run_times.get(None)):
            stride = min(stride, self._get_stride(tenant, MAX_FIRST_ESTIMATE * mean))
        return start + stride + tie_breaker, not tenant.running and start == earliest

    def _keep_arrival_order(self, tenant: _SimulatedTenant[Job]) -> None:
        """Move a quiet tenant behind any equal one that still waits."""
        mean = self._by_time and self._mean_run_times.get(tenant.name)
        key = tenant.weight, math.frexp(1000 * mean)[1] if mean else None
        if ahead := bisect.bisect(self._idle, (self._arrivals.get(key, 0) + 1,)):
            tenant.finish_time = max(tenant.finish_time, self._idle[ahead - 1][0] + 1)
        self._arrivals[key] = tenant.finish_time

    def _get_span(self, jobs: float) -> int:
        """Return the virtual time of some average jobs when sharing by time, else 0."""
        return TIE_RANGE * math.ceil(jobs * self._mean_stride / TIE_RANGE)

    def _place(self, tenant: _SimulatedTenant[Job]) -> None:
        """List a tenant that is not listed, if it has waiting jobs."""
        if tenant.jobs and tenant.running:
            self._busy[tenant.name] = tenant
        elif tenant.jobs:
            bisect.insort(self._idle, (tenant.finish_time, tenant.name))

    def _unlist(self, tenant: _SimulatedTenant[Job]) -> None:
        """Undo :meth:`_place` for a tenant that has waiting jobs."""
        if not self._busy.pop(tenant.name, None):
            del self._idle[bisect.bisect_left(self._idle, (tenant.finish_time, tenant.name))]

    def _get_busy_candidates(self) -> list[_SimulatedTenant[Job]]:
        """Return the first tenant of each load among those that have running jobs, the least loaded first."""
        by_load: dict[float, _SimulatedTenant[Job]] = {}
        for tenant in sorted(
            self._busy.values(), key=lambda state: (state.finish_time, state.name)
        ):
            skew = 0 if tenant.weight == 1 else tenant.running * LOAD_SKEW
            by_load.setdefault(tenant.running / tenant.weight * (1 + skew), tenant)
        return [by_load[load] for load in sorted(by_load)]

    def _select(self, busy: list[_SimulatedTenant[Job]]) -> _SimulatedTenant[Job]:
        """Return the tenant with the lowest finish time that is not passed over, given the *busy* candidates."""
        candidates = [self._tenants[name] for _, name in self._idle[:1]]
        candidates += busy[:MAX_CANDIDATES]
        tenant = _select_among(candidates)
        if tenant.running and len(self._idle) > 1:
            later = self._idle[1:MAX_IDLE_CANDIDATES]
            tenant = _select_among(candidates + [self._tenants[name] for _, name in later])
        return tenant

    def _get_stride(self, tenant: _SimulatedTenant[Job], run_time: float | None = None) -> int:
        """Return the virtual time of one job. When sharing by time, *run_time* defaults to the tenant's mean."""
        means = self._mean_run_times
        size = (run_time or means.get(tenant.name) or means.get(None, 1)) if self._by_time else 1
        return TIE_RANGE * max(1, math.floor(TURN_UNITS * size / tenant.weight + 0.5))
