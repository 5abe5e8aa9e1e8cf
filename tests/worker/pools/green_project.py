"""A task that waits as Kombu does between two attempts to connect."""

from __future__ import annotations

from kombu.utils.functional import retry_over_time

from tests.support.project import app, write


@app.task(name="reconnect")
def reconnect():
    def connect():
        write("refused")
        raise ConnectionRefusedError

    retry_over_time(connect, ConnectionRefusedError, interval_start=600, interval_max=600)
