"""Lay out the runs of a job on one time axis."""

from __future__ import annotations

from typing import NamedTuple

from celery_strategies.admin import Job, JobRun, RunOutcome

#: In percent of the axis. A run of a millisecond must stay visible beside a wait of an hour.
MIN_WIDTH = 0.8


class Bar(NamedTuple):
    """A run. The positions are percentages of the axis."""

    run: JobRun
    #: In seconds. For a job that is running, this is the time so far.
    run_time: float | None
    wait_start: float
    start: float
    width: float


def build_timeline(job: Job, now: float) -> list[Bar]:
    """Return a bar for each of a job's runs, oldest first."""
    if not job.runs:
        return []
    run_times = [
        max(0, now - run.started_at) if run.outcome == RunOutcome.RUNNING else run.run_time
        for run in job.runs
    ]
    began_at = min(run.started_at - (run.wait or 0) for run in job.runs)
    ended_at = job.runs[-1].started_at + (run_times[-1] or 0)
    scale = (100 - MIN_WIDTH) / max(0.001, ended_at - began_at)
    return [
        Bar(
            run,
            run_time,
            wait_start=round(scale * (run.started_at - (run.wait or 0) - began_at), 2),
            start=round(scale * (run.started_at - began_at), 2),
            width=round(max(MIN_WIDTH, scale * (run_time or 0)), 2),
        )
        for run, run_time in zip(job.runs, run_times, strict=True)
    ]
