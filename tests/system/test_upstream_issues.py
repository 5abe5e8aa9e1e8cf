"""The list of public bug reports keeps up with the tests."""

from __future__ import annotations

import re

from tests.support.worker import ROOT
from tests.system.compatibility.flows import FLOWS
from tests.system.compatibility.scenarios import SCENARIOS
from tests.system.upstream_issues import UPSTREAM_ISSUES


def exists(node_id: str) -> bool:
    """Return whether a node id names a test function, or one of the comparisons with stock Celery."""
    path, *classes, name = node_id.split("::")
    name, _, parameter = name.removesuffix("]").partition("[")
    if not (ROOT / path).is_file():
        return False
    source = (ROOT / path).read_text()
    if classes:
        if f"class {classes[0]}(StockComparison)" not in source:
            return False
        source = (ROOT / "tests/system/compatibility/base.py").read_text()
    has_parameter = not parameter or parameter in (FLOWS if "flow" in name else SCENARIOS)
    return has_parameter and bool(re.search(rf"^ *def {name}\(", source, re.MULTILINE))


def test_every_report_names_tests_that_exist():
    assert [issues for issues, _, *tests in UPSTREAM_ISSUES if not tests] == []
    assert [test for _, _, *tests in UPSTREAM_ISSUES for test in tests if not exists(test)] == []
