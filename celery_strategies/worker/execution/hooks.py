"""The seam around a run. A feature attaches its hooks to the jobs that use it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from celery_strategies.consumer.outcomes import Outcome
from celery_strategies.worker.execution.states import TraceResult


class RunHooks:
    """What a delivery calls around its job's run. These are the hooks of an ordinary job, and do nothing."""

    def on_call(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        """Run just before the task's function."""

    def on_return(self, error: BaseException | None) -> None:
        """Run just after that function, with its exception if it has raised. An exception replaces its result."""

    def on_end(self) -> None:
        """Run when the tracer has returned, or the pool has given up on it."""

    def report(self, result: TraceResult) -> bool:
        """Return True after ending the job in the feature's own way. Celery's request then never gets the result."""
        return False

    def on_settle(self, outcome: Outcome) -> None:
        """Run before the job's outcome is written."""

    def get_properties(self) -> dict[str, object]:
        """Return the message properties that the job keeps through a back-off."""
        return {}

    def get_retry_properties(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> dict[str, object]:
        """Return the message properties that the job passes on to a retry with these arguments."""
        return {}

    def has_progressed(self) -> bool:
        """Return whether the job's next run would begin further on than this one has."""
        return False

    def starts_over(self) -> bool:
        """Return whether the job's next run would begin at the start."""
        return True
