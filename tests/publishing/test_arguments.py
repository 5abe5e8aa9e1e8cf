"""A position names an argument only if no wrapper can have changed it."""

from __future__ import annotations

import runpy
from contextlib import contextmanager, nullcontext
from contextvars import copy_context
from functools import lru_cache, partial, wraps

import pytest
from celery import Task
from django.db import transaction

from celery_strategies import FairShareError, unique


def timed(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        print("calling", function, *args)
        return function(*args, **kwargs)

    return wrapper


def with_keyword(function):
    @wraps(function)
    async def wrapper(first, *args, **kwargs):
        return await function(first, *args, copy=True, **kwargs)

    return wrapper


@contextmanager
def locked():
    yield


def with_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def with_reassignment(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        args = ("session", *args)
        return function(*args, **kwargs)

    return wrapper


def with_helper(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return partial(function, "session")(*args, **kwargs)

    return wrapper


def sometimes_with_helper(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        if "session" in kwargs:
            return function(*args, **kwargs)
        return copy_context().run(function, "session", *args, **kwargs)

    return wrapper


def without_wraps(function):
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def in_schema(function):
    @wraps(function)
    def wrapper(schema, *args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


class ContextTask(Task):
    def __call__(self, *args, **kwargs):
        with nullcontext():
            return self.run(*args, **kwargs)


class SubclassTask(ContextTask):
    def __call__(self, *args, **kwargs):
        if args:
            return super().__call__(*args, **kwargs)
        return ContextTask.__call__(self, *args, **kwargs)


class SessionTask(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__("session", *args, **kwargs)


@pytest.fixture
def app(make_app):
    return make_app(strategies_fair_share=lambda job: job.argument("customer"))


@pytest.fixture
def read_tenants(broker):
    return lambda: [name for name, _ in broker.get_tenants()]


@pytest.mark.parametrize("decorator", [timed, with_keyword, transaction.atomic, locked()])
@pytest.mark.parametrize("base", [Task, ContextTask, SubclassTask])
def test_an_ordinary_wrapper_keeps_the_positions(app, read_tenants, caplog, decorator, base):
    @app.task(shared=False, base=base)
    @decorator
    def plain(invoice, customer=None, copy=False): ...

    @app.task(shared=False, base=base, bind=True, autoretry_for=[OSError])
    @timed
    @decorator
    def bound(self, invoice, customer, copy=False): ...

    plain.delay(1)
    plain.delay(1, 2)
    bound.delay(1, 2)
    assert (read_tenants(), caplog.messages) == ([None, "2", "2"], [])


@pytest.fixture(
    params=[
        with_session,
        with_reassignment,
        with_helper,
        sometimes_with_helper,
        without_wraps,
        SessionTask,
    ]
)
def shifted(app, request):
    """A unique task whose callers leave out the first parameter."""

    def send(session, customer, invoice=None): ...

    is_class = request.param is SessionTask
    function = send if is_class else timed(request.param(send))
    options = {"base": SessionTask if is_class else Task, "typing": False}
    return app.task(name="send", shared=False, **options)(unique(function))


def test_a_shifted_position_gives_no_tenant_and_one_warning(shifted, read_tenants, caplog):
    shifted.delay(1, 2)
    shifted.delay(3)
    shifted.delay(customer=4)
    assert read_tenants() == [None, None, "4"]
    [warning] = caplog.messages
    assert "task send" in warning
    assert "Pass customer by keyword" in warning


def test_such_a_job_does_not_inherit_a_tenant(app, shifted, read_tenants):
    @app.task(shared=False)
    def refer(customer):
        shifted.delay(1, 12)

    refer.apply([2])
    assert read_tenants() == [None]


def test_strict_mode_raises_each_time(app, shifted, read_tenants):
    app.conf.strategies_strict = True
    for _ in range(2):
        with pytest.raises(FairShareError, match="Pass customer by keyword"):
            shifted.delay(1, 2)
    assert not read_tenants()


def test_only_equal_calls_of_such_a_task_are_duplicates(shifted):
    calls = [shifted.s(1), shifted.s(2), shifted.s(1, 2), shifted.s(customer=3)]
    ids = [call.delay().id for call in calls * 2]
    assert ids[:4] == ids[4:]
    assert len(set(ids)) == 4


def test_such_calls_are_duplicates_only_among_the_jobs_of_one_tenant(app, shifted):
    @app.task(shared=False)
    def refer(customer):
        return shifted.delay(1, 12).id

    first, second, other = (refer.apply([customer]).get() for customer in ("acme", "acme", "bolt"))
    assert first == second != other


def test_the_jobs_that_such_a_job_publishes_are_not_in_doubt(app, broker, shifted):
    @app.task(shared=False)
    @unique(key=lambda: "all")
    def tidy(): ...

    @app.task(shared=False, base=SessionTask, typing=False)
    def refer(session, customer):
        return tidy.delay().id

    @app.task(shared=False)
    def start(customer):
        return refer.apply([1]).result

    assert refer.apply([1]).get() == tidy.delay().id
    first, second, other = (start.apply([customer]).get() for customer in ("acme", "acme", "bolt"))
    assert first == second != other
    shifted.apply_async([1], link_error=tidy.si())
    [errback] = broker.get_messages()[-1].embed["errbacks"]
    assert "headers" not in errback["options"]


def test_after_an_error_of_the_tenant_function_only_one_jobs_calls_are_duplicates(app):
    app.conf.strategies_fair_share = lambda job: job.kwargs["customer"] if job.args else None

    @app.task(shared=False)
    @unique
    def tidy(): ...

    @app.task(shared=False)
    def refer(customer):
        return tidy.delay().id, tidy.delay().id

    (first, second), (other, _) = (refer.apply([customer]).get() for customer in ("acme", "bolt"))
    assert first == second != other


def test_a_key_of_its_own_does_not_join_the_jobs_of_unknown_tenants(app):
    @app.task(shared=False, typing=False)
    @unique(key=lambda *_: "report")
    @with_session
    def report(session, customer): ...

    assert report.delay(1).id != report.delay(2).id


@pytest.mark.parametrize(("name", "tenant"), [("schema", "eu"), ("customer", None)])
def test_a_wrapper_that_takes_an_argument_names_only_that(app, read_tenants, name, tenant):
    app.conf.strategies_fair_share = lambda job: job.argument(name)

    @app.task(shared=False)
    @in_schema
    def send(customer, invoice=None): ...

    send.delay("eu", 1)
    assert read_tenants() == [tenant]


def create_base(tmp_path, statement):
    """Return a task class whose ``__call__`` begins with a statement. The class has a source file."""
    path = tmp_path / "base.py"
    path.write_text(
        "from celery import Task\n"
        "class Base(Task):\n"
        "    def __call__(self, *args, **kwargs):\n"
        f"        {statement}\n"
        "        return super().__call__(*args, **kwargs)\n"
    )
    return runpy.run_path(str(path))["Base"]


@pytest.mark.parametrize(
    "statement",
    [
        "args = list(args); args[0] = load(args[0])",
        "args = [load(argument) for argument in args]",
        "args = [load(args[0]), *args[1:]]",
        "args = (load(args[0]),) + args[1:]",
        "args = tuple([load(args[0]), load(args[1])] + list(args[2:]))",
        "args = [*args]; args[0] = kwargs.pop('customer', args[0])",
        "args, kwargs = load_all(args, kwargs)",
    ],
)
def test_a_wrapper_that_converts_arguments_keeps_the_tenant(
    app, read_tenants, tmp_path, caplog, statement
):
    @app.task(shared=False, base=create_base(tmp_path, statement))
    def first(customer, copy=False): ...

    @app.task(shared=False, base=create_base(tmp_path, statement))
    def second(invoice, customer): ...

    first.delay(1)
    second.delay(9, 2)
    assert (read_tenants(), caplog.messages) == (["1", "2"], [])


@pytest.mark.parametrize(
    "statement",
    [
        "args = args[1:]",
        "schema, args = args[0], tuple(args)[1:]",
        "args = args[self.skipped :]",
        "args = args[1:]; args = (*args, *self.defaults)",
        "schema, *args = args",
        "[schema, *rest] = args; args = rest",
        "rest = args[1:]; args = rest",
        "args = list(args); schema = args.pop(0)",
        "args = list(args); del args[0]",
        "args = [load(args[1]), *args[2:]]",
        "args = [argument for argument in args if argument != self.trace_id]",
        "args = list(args); args.remove(args[0])",
        "args = self.prefix + args",
        "args: tuple = (load(), *args)",
        "args = (load(), *args)",
        "args = [load()] + list(args)",
        "args = list(args); args.insert(0, load())",
        "args = list(args); return self.run(load(), *args, **kwargs)",
    ],
)
def test_a_wrapper_that_visibly_drops_or_adds_an_argument_gives_no_tenant(
    app, read_tenants, tmp_path, caplog, statement
):
    @app.task(shared=False, base=create_base(tmp_path, statement))
    def send(customer, invoice=None): ...

    send.delay(1, 2)
    assert read_tenants() == [None]
    assert "Pass customer by keyword" in caplog.text


def test_a_wrapper_that_keeps_the_bound_task_for_itself_gets_the_warning(app, read_tenants, caplog):
    @app.task(shared=False, bind=True, typing=False)
    @in_schema
    def send(customer): ...

    send.delay(1)
    assert read_tenants() == [None]
    assert "Pass customer by keyword" in caplog.text


def test_a_wrapper_without_source_is_trusted_where_it_cannot_have_moved_the_argument(
    app, read_tenants
):
    @app.task(shared=False)
    @timed
    @lru_cache
    def first(customer, copy=False): ...

    @app.task(shared=False)
    @timed
    @lru_cache
    def second(invoice, customer, copy=False): ...

    first.delay(1)
    second.delay(9, 2, True)
    second.delay(9, 3, copy=True)
    second.delay(9, 4)
    assert read_tenants() == ["1", "2", "3", None]


def test_a_task_without_that_parameter_gets_no_warning(app, caplog):
    @app.task(shared=False, typing=False)
    @with_session
    def clean_up(session, days): ...

    clean_up.delay(30)
    app.send_task("elsewhere", kwargs={"days": 30})
    assert not caplog.messages


def test_a_producer_that_lacks_the_task_says_so(make_app, caplog):
    app = make_app(
        strategies_group_mode="fifo", strategies_group_key=lambda job: job.argument("order")
    )
    for task in ("pay", "pay", "ship"):
        app.send_task(task, [7])
    assert caplog.text.count("Import it, or pass order by keyword") == 2
