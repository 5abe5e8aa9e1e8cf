"""Check that an environment is what the tests take it for, and that it is enough for the package's modules."""

from __future__ import annotations

import json
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.system.bare.environment import Shell

#: The modules and packages that need more than the package requires, and the extra that provides it.
OPTIONAL_MODULES = {
    "celery_strategies.admin.exporter": "metrics",
    "celery_strategies.admin.web": "web",
    "celery_strategies.worker.pools.asyncio": "asyncio",
    "celery_strategies.worker.pools.eventlet": "eventlet",
    "celery_strategies.worker.pools.gevent": "gevent",
    "celery_strategies.worker.pools.greenlet_bridge": "asyncio",
    "celery_strategies.worker.pools.offload": "asyncio",
    # Only Django and pytest import these.
    "celery_strategies.apps": None,
    "celery_strategies_plugins.fixtures": None,
}
#: Imports each module of the wheel, apart from those with certain prefixes, and describes the environment.
INSPECT = """
import importlib, json, sys
from importlib import metadata

for file in metadata.files("celery-strategies"):
    name = ".".join(file.with_suffix("").parts) + "."
    if file.suffix == ".py" and not name.startswith({skipped!r}):
        importlib.import_module(name.removesuffix(".").removesuffix(".__init__"))
print(json.dumps([
    sys.prefix,
    sys.modules["celery_strategies"].__file__,
    metadata.requires("celery-strategies"),
    {{each.name: each.version for each in metadata.distributions()}},
]))
"""


def check_contents(shell: Shell, versions: str, extra: str) -> None:
    """Import every module that *extra* allows, from the wheel. The oldest versions must be our lower bounds."""
    skipped = tuple(f"{name}." for name, needed in OPTIONAL_MODULES.items() if needed != extra)
    output = shell.python(INSPECT.format(skipped=skipped))
    prefix, package, requirements, found = json.loads(output.splitlines()[-1])
    installed = {canonicalize_name(name): Version(version) for name, version in found.items()}
    assert Path(package).is_relative_to(prefix)
    assert not installed.keys() & {"pip", "pytest"}
    if versions != "oldest":
        return
    # The resolver silently takes a later release if another package needs it, or if the bound has no wheel.
    for need in map(Requirement, requirements):
        if not need.marker or need.marker.evaluate({"extra": extra}):
            bounds = [Version(each.version) for each in need.specifier if each.operator == ">="]
            assert bounds == [installed[canonicalize_name(need.name)]], need
