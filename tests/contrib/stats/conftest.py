"""Fixtures for the tests of statistics."""

from tests.broker.conftest import fleet, set_clock  # noqa: F401  # Fixtures.
