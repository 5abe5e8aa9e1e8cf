"""The plugin costs nothing where it is not used."""

from __future__ import annotations

import configparser
import subprocess
import sys

import pytest

import celery_strategies_plugins.fixtures
from tests.support.worker import ROOT


def test_the_entry_point_has_the_name_of_the_module():
    """Otherwise ``-p`` with that name would register it twice. ``tox -e build`` checks the wheel."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    name = celery_strategies_plugins.fixtures.__name__
    assert setup["options.entry_points"]["pytest11"].strip() == f"{name} = {name}"


@pytest.mark.slow
def test_the_plugin_imports_no_celery_and_a_worker_imports_no_testing():
    code = """
import sys, celery_strategies_plugins.fixtures
assert not [name for name in sys.modules if name in ("celery", "celery_strategies", "kombu", "redis")]
import celery_strategies.admin.cli, celery_strategies.worker.boot
assert "celery_strategies.testing" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


def test_the_plugin_has_no_hook():
    assert not [
        name for name in vars(celery_strategies_plugins.fixtures) if name.startswith("pytest_")
    ]
