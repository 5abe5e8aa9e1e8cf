"""What code outside a worker gets from the functions that describe the running job."""

from __future__ import annotations

from celery_strategies import fencing_token


def test_there_is_no_fencing_token_outside_a_slot(app):
    assert fencing_token() is None
    assert app.task(fencing_token, shared=False).apply(throw=True).result is None
