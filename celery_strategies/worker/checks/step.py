"""Log the findings of the system checks when a worker starts."""

from __future__ import annotations

from functools import partial
from threading import Thread

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker import state
from celery.worker.consumer import Consumer

from celery_strategies.settings import Settings
from celery_strategies.settings.models import DEFAULT_PARTITION
from celery_strategies.upstream import worker as upstream
from celery_strategies.worker import checks
from celery_strategies.worker.checks.server import poll_stock_workers

logger = get_logger(__name__)

#: How long a shutdown waits for the poll of stock workers, which usually takes one or two seconds.
POLL_SECONDS = 5


class ChecksStep(bootsteps.StartStopStep):
    """A consumer bootstep that runs, once, the checks that need no snapshot of all queues."""

    requires = ("celery.worker.consumer:Tasks",)
    #: Found before the pool has overridden some settings.
    app_findings: list[checks.Finding]
    has_started = False
    _poller: Thread | None = None

    def create(self, consumer: Consumer) -> None:
        """Look for stock workers once the worker knows its queues."""
        upstream.call_after(consumer, "on_ready", partial(self._poll, consumer))

    def start(self, consumer: Consumer) -> None:
        """Log the problems of the app and of the server."""
        if not self.has_started:
            context = consumer.pool.context
            _log([*self.app_findings, *checks.run("server", context.store)], context.settings)
            self.has_started = True

    def _poll(self, consumer: Consumer) -> None:
        """Ask in a thread, because the replies take a second. Stock workers read only the default partition."""
        context = consumer.pool.context
        poll = partial(poll_stock_workers, consumer.app, [consumer.hostname])
        queues = [
            queue.name
            for queue, options in context.queues.items()
            if options.tenant_header or options.single_active
        ]
        if (
            queues
            and self._poller is None
            and context.config.placement.partition in (None, DEFAULT_PARTITION)
        ):
            check = partial(checks.run, "stock", queues, poll)
            self._poller = Thread(target=lambda: _log(check(), context.settings), daemon=True)
            self._poller.start()

    def shutdown(self, consumer: Consumer) -> None:
        """Let the poll end, unless the shutdown is cold. Its reply queue would otherwise stay in Redis for good."""
        if self._poller is not None and state.should_terminate is None:
            self._poller.join(POLL_SECONDS)


def _log(findings: list[checks.Finding], settings: Settings) -> None:
    shown = checks.remove_silenced(findings, settings)
    for finding in shown:
        logger.warning(
            "System check (%s): %s. Hint: %s", finding.check, finding.message, finding.hint
        )
    if count := len(findings) - len(shown):
        logger.info("System checks: %d silenced by strategies_silenced_checks", count)
