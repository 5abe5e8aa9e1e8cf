"""The pytest plugin with pytest-django, in the project of the testing guide."""

from __future__ import annotations

from contextlib import closing

from tests.support.worker import ROOT
from tests.system.docs.page import PageRunner

TESTS = """
import pytest
from celery import current_app, shared_task
from celery.fixups.django import DjangoWorkerFixup
from django.contrib.auth.models import User
from django.db import connection

from proj.tasks import invite


@shared_task
async def rename(old, new):
    assert await User.objects.filter(username=old).aupdate(username=new) == 1


@pytest.fixture(scope="session")
def fixup(django_db_blocker):
    # As after a test that has used the worker of celery.contrib.pytest.
    with django_db_blocker.unblock():
        yield DjangoWorkerFixup(current_app).install()


@pytest.mark.parametrize("repetition", [1, 2])
def test_jobs_share_the_transaction(fixup, db, strategies_worker, monkeypatch, repetition):
    # SQLite ignores close() for a database in memory.
    closed = []
    monkeypatch.setattr(connection, "close", lambda: closed.append(True))
    (invite.si("ada") | rename.si("ada@None", "eve")).delay()
    assert len(strategies_worker.run()) == 2
    assert [user.username for user in User.objects.all()] == ["eve"]
    assert not closed
"""


def test_the_guide_passes_and_jobs_run_in_the_transaction_of_the_test(redis, tmp_path):
    with closing(PageRunner(tmp_path, redis)) as runner:
        runner.run_page(ROOT / "docs" / "guides" / "testing.md", install=False)
        (tmp_path / "test_more.py").write_text(TESTS)
        command = "pytest -q --ds proj.settings -p celery.contrib.pytest test_more.py"
        runner.run(command, "... 2 passed ...", command)
    assert redis.client.keys() == []
