"""Configuration errors are reported as a single line."""

from __future__ import annotations

import pickle

import celery.exceptions
import click
import pytest
from click.testing import CliRunner

from celery_strategies.errors import ImproperlyConfigured, invalid_setting, unsupported_broker


def test_command_prints_one_line_and_exits_with_1() -> None:
    @click.command()
    def start() -> None:
        raise invalid_setting("strategies_pool", "two\nlines", "must be one of prefork, threads")

    result = CliRunner().invoke(start)
    assert result.exit_code == 1
    assert result.output == (
        "Error: strategies_pool = 'two\\nlines': must be one of prefork, threads\n"
    )


def test_long_value_is_truncated() -> None:
    assert len(str(invalid_setting("strategies_ranks", "x" * 10_000, "must be short"))) < 300


@pytest.mark.parametrize("error", [ImproperlyConfigured("wrong"), unsupported_broker("amqp")])
def test_errors_subclass_celerys_exception_and_can_be_pickled(error: ImproperlyConfigured) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert isinstance(copy, celery.exceptions.ImproperlyConfigured)
    assert (type(copy), str(copy)) == (type(error), str(error))
