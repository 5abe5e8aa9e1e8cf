"""The Lua has layers, and no cycle."""

from __future__ import annotations

import re
from graphlib import TopologicalSorter

from celery_strategies.broker.scripts import PATHS, read_source
from celery_strategies.strategies import STRATEGIES

#: The folders of ``broker/lua``, and the features. A file may require the modules of its own layer and of earlier ones.
LAYERS = [
    "base",
    "registry",
    "jobs",
    "fair_share",
    "limits",
    "subqueues",
    "finished",
    "delivery",
    "workers",
    "features",
    "admin",
]


def get_layer(name: str) -> int:
    """Return the index of a file's layer."""
    folder = PATHS[name].parent.name
    return LAYERS.index("features" if folder == "lua" else folder)


def get_code(name: str) -> str:
    return re.sub(r"--.*", "", read_source(name))


def get_required(name: str) -> set[str]:
    """Return the modules that a file requires anywhere, except the features that ``_hooks.lua`` calls."""
    found = {f"_{each}" for each in re.findall(r"require(?:_lazily)?\('(\w+)'\)", get_code(name))}
    if name == "_hooks":
        return {each for each in found if LAYERS[get_layer(each)] != "features"}
    return found


def test_no_file_requires_a_module_of_a_later_layer():
    pairs = [(name, module) for name in PATHS for module in get_required(name)]
    assert len(pairs) > 100
    assert [(name, module) for name, module in pairs if get_layer(module) > get_layer(name)] == []


def test_no_modules_require_each_other():
    TopologicalSorter({name: get_required(name) for name in PATHS}).prepare()


def test_no_script_tests_the_name_of_a_strategy():
    name = f"'(?:{'|'.join(STRATEGIES)})'"
    assert [each for each in PATHS if re.search(f"[=~]= {name}|{name} [=~]=", get_code(each))] == []
