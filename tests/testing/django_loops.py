"""Resumable loops over Django's querysets. ``test_django_loops.py`` runs these in a process of their own."""

from __future__ import annotations

import asyncio
import tempfile
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from celery import Celery
from django.conf import settings
from django.db import connection, models, transaction
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

from celery_strategies import CheckpointError, checkpointed
from celery_strategies.contrib.resumable.checkpoints import get_checkpointer

folder = tempfile.TemporaryDirectory()
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder.name}/db"}}
)
django.setup()
app = Celery(broker="redis://")


class Mail(models.Model):
    sent = models.IntegerField(default=0)

    class Meta:
        """The default order changes while the loops run."""

        app_label = "shop"
        ordering = ("sent", "-id")


class Tag(models.Model):
    """Like a random key, a name may sort before those that exist."""

    name = models.TextField(primary_key=True)
    is_copy = models.BooleanField(default=False)

    class Meta:
        """No app is installed."""

        app_label = "shop"


@pytest.fixture(autouse=True)
def _mails():
    with connection.schema_editor() as editor:
        editor.create_model(Mail)
        editor.create_model(Tag)
    Mail.objects.bulk_create(Mail(pk=pk) for pk in range(1, 6))
    yield
    with connection.schema_editor() as editor:
        editor.delete_model(Mail)
        editor.delete_model(Tag)


@pytest.fixture
def task(request):
    return app.task(name=request.node.name, resumable=True, lazy=False)


def send(pk):
    Mail.objects.filter(pk=pk).update(sent=models.F("sent") + 1)


def get_counts():
    return list(Mail.objects.order_by("pk").values_list("sent", flat=True))


@pytest.mark.parametrize("interrupt", [False, True])
@pytest.mark.parametrize(
    ("select", "get_pk"),
    [
        (lambda rows: rows, lambda row: row.pk),
        (lambda rows: rows.filter(sent=0), lambda row: row.pk),
        (lambda rows: rows.order_by("-id"), lambda row: row.pk),
        (lambda rows: rows.values(), lambda row: row["id"]),
        (lambda rows: rows.values_list("sent", "pk"), lambda row: row[1]),
        (lambda rows: rows.values_list("id", flat=True), int),
    ],
)
def test_each_row_is_handled_once(strategies_worker, task, select, get_pk, interrupt):
    @task
    def loop():
        for row in checkpointed(select(Mail.objects.all()), batch_size=2):
            with transaction.atomic():
                send(get_pk(row))

    loop.delay()
    assert len(strategies_worker.run(interrupt=interrupt)) == (6 if interrupt else 1)
    assert get_counts() == [1] * 5


def test_a_coroutine_resumes(strategies_worker, task):
    done = []

    @task
    async def loop():
        async for row in checkpointed(Mail.objects.all()):
            await asyncio.sleep(0)
            done.append(row.pk)

    loop.delay()
    assert (len(strategies_worker.run(interrupt=True)), done) == (6, [1, 2, 3, 4, 5])


def test_rows_are_read_in_batches_and_finished_ones_never_again(
    strategies_worker, task, monkeypatch
):
    read, init = [], Mail.__init__
    monkeypatch.setattr(
        Mail, "__init__", lambda row, pk, *rest: read.append(pk) or init(row, pk, *rest)
    )

    @task
    def loop():
        for row in checkpointed(Mail.objects.all(), batch_size=2):
            assert min(read) == row.pk >= max(read) - 2
            read.clear()

    loop.delay()
    assert len(strategies_worker.run(interrupt=True)) == 6


@pytest.mark.parametrize("interrupt", [False, True])
@pytest.mark.parametrize(
    ("order", "key"), [("pk", None), ("-pk", None), ("pk", lambda row: (row.sent, row.pk))]
)
def test_a_loop_does_not_reach_the_rows_that_it_adds(
    strategies_worker, task, order, key, interrupt
):
    @task
    def copy():
        for _ in checkpointed(Mail.objects.order_by(order), key, batch_size=2):
            assert Mail.objects.create().pk <= 10

    copy.delay()
    strategies_worker.run(interrupt=interrupt)
    assert Mail.objects.count() == 10


def test_a_job_that_resumes_reads_only_its_next_batch_and_keeps_its_total(strategies_worker, task):
    progress = []

    @task
    def loop():
        for row in checkpointed(Mail.objects.filter(sent=0), batch_size=2):
            progress.append(get_checkpointer().progress)
            send(row.pk)
            Mail.objects.create()

    loop.delay()
    with CaptureQueriesContext(connection) as queries:
        strategies_worker.run(interrupt=True)
    reads = [each["sql"] for each in queries if each["sql"].startswith("SELECT")]
    assert progress == [None, 0.2, 0.4, 0.6, 0.8]
    assert [each.endswith("LIMIT 3") for each in reads] == [False, False, *[True] * 6]


@pytest.mark.parametrize("adds", ["ahead", "behind", "outside", "in another thread"])
def test_a_loop_fails_if_it_would_reach_a_row_that_it_has_created(task, adds):
    Tag.objects.bulk_create(Tag(name) for name in "bdf")

    def add():
        Tag.objects.create(name="a" if adds == "behind" else "e", is_copy=adds == "outside")
        if adds == "in another thread":
            connection.close()

    @task
    def copy():
        for tag in checkpointed(Tag.objects.filter(is_copy=False), batch_size=1):
            if tag.name == "b":
                with ThreadPoolExecutor() as others:
                    others.submit(add).result() if adds == "in another thread" else add()

    result = copy.apply()
    assert result.state == ("FAILURE" if adds == "ahead" else "SUCCESS")
    assert adds != "ahead" or "added a row to its own queryset" in str(result.result)


@pytest.mark.parametrize(
    ("select", "message"),
    [
        (lambda rows: rows[:2], "must not be sliced"),
        (lambda rows: rows.order_by("sent"), "must not be ordered by sent"),
        (lambda rows: rows.reverse(), "must not be reversed"),
        (lambda rows: rows.values("sent"), "must select it"),
        (lambda rows: rows.extra(tables=["sqlite_master"]), "the same primary key"),
        (lambda rows: rows.annotate(of=models.Window(models.Count("pk"))), "window function"),
        (lambda rows: rows.iterator(), "Pass a queryset"),
    ],
)
def test_a_queryset_that_cannot_resume_is_refused_at_once(task, select, message):
    @task
    def loop():
        for row in checkpointed(select(Mail.objects.all()), batch_size=1):
            pytest.fail(f"got {row}")

    with pytest.raises(CheckpointError, match=message):
        loop.apply(throw=True)


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_checkpoint_in_a_transaction_saves_nothing_and_warns(strategies_worker, task, is_eager):
    @task
    @transaction.atomic
    def load():
        for pk in checkpointed(range(1, 6)):
            if pk == 4 and not (load.request.retries or is_eager):
                raise load.retry(countdown=0)
            send(pk)

    with pytest.warns(RuntimeWarning, match="inside a database transaction") as caught:
        load.apply() if is_eager else (load.delay(), strategies_worker.run(interrupt=True))
    assert (get_counts(), len(caught)) == ([1] * 5, 1 if is_eager else 2)


def test_a_job_does_not_yield_while_autocommit_is_off(strategies_worker, task):
    @task
    def load():
        transaction.set_autocommit(False)
        list(map(send, checkpointed(range(1, 6))))
        transaction.commit()
        transaction.set_autocommit(True)

    load.delay()
    with pytest.warns(RuntimeWarning, match="inside a database transaction"):
        assert len(strategies_worker.run(interrupt=True)) == 1


def test_the_transaction_of_a_test_case_does_not_prevent_yields(strategies_worker, task):
    @task
    def loop():
        for row in checkpointed(Mail.objects.all()):
            send(row.pk)

    TestCase.setUpClass()
    try:
        loop.delay()
        assert len(strategies_worker.run(interrupt=True)) == 6
    finally:
        TestCase.tearDownClass()
