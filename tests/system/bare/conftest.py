"""Fixtures for ``tox -e bare``. If the environment variable ``WHEEL`` is set, that file is tested."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest

from tests.support.worker import ROOT
from tests.system.bare.environment import UV, Shell, install
from tools.environment import run


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if "WHEEL" in os.environ:
        return Path(os.environ["WHEEL"]).resolve()
    # From a copy, because setuptools would add any deleted module that is still in the directory build.
    source = tmp_path_factory.mktemp("source")
    for name in ("celery_strategies", "celery_strategies_plugins"):
        shutil.copytree(ROOT / name, source / name)
    for name in ("pyproject.toml", "setup.cfg", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    run(*UV, "build", "--wheel", source)
    return next(source.glob("dist/*.whl"))


@pytest.fixture(scope="session")
def get_environment(
    wheel: Path, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str, str], Path]:
    """Return the directory of the environment with some versions and an extra, which is installed once."""
    return cache(lambda *choice: install(tmp_path_factory.mktemp("environment"), wheel, *choice))


@pytest.fixture
def shell(get_environment, versions, extra, start_redis, tmp_path) -> Iterator[Shell]:
    """A shell in the environment that ``in_environments`` has chosen, with a Redis server of its own."""
    server = start_redis(keep=True)  # doctor asks for persistence.
    with closing(Shell(tmp_path, server, get_environment(versions, extra))) as shell:
        yield shell
