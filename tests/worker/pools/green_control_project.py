"""An app that logs which greenlet checks a subscription, for ``test_green_control.py``."""

from __future__ import annotations

from celery.signals import worker_init
from greenlet import getcurrent

from tests.support.project import app, write

__all__ = ("app",)


@worker_init.connect
def log_health_checks(**_):
    from kombu.transport.redis import MultiChannelPoller

    listen = MultiChannelPoller.get
    listeners = {}

    def note_and_listen(poller, *args, **kwargs):
        listeners[poller] = getcurrent()
        return listen(poller, *args, **kwargs)

    def log_check(poller):
        is_listener = listeners[poller] is getcurrent()
        write("checked by the listener" if is_listener else "checked by another greenlet")

    MultiChannelPoller.get = note_and_listen
    MultiChannelPoller.maybe_check_subclient_health = log_check
