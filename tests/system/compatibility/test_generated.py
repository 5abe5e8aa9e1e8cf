"""A short run of the comparison in ``generated``.

For a long one, run ``python -m tests.system.compatibility.generated``.
"""

from __future__ import annotations

import pytest

from tests.system.compatibility.generated.comparison import compare_seeds
from tests.system.compatibility.generated.differences import find_unlisted
from tests.system.compatibility.generated.programs import (
    CONFIGURATIONS,
    Call,
    Canvas,
    Job,
    Program,
    get_configuration,
)

#: In the last one, a job survives a revoke with SIGUSR1, and must still get its soft time limit.
SEEDS = [*range(240), 1311]


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("config", CONFIGURATIONS, ids=str)
def test_generated_programs_see_the_same_as_on_stock(tmp_path, config):
    reports = compare_seeds(tmp_path, [seed for seed in SEEDS if get_configuration(seed) == config])
    assert not reports, "\n\n".join(reports)


@pytest.mark.parametrize(
    ("on_stock", "is_accepted"),
    [(["state PENDING NoneType"], True), (["task_prerun", "state PENDING NoneType"], False)],
)
def test_a_revoked_step_is_accepted_only_if_stock_does_not_run_it(on_stock, is_accepted):
    program = Program(Canvas("chain", (Job("a"), Job("b"))), (Call("before", "revoke", "a"),))
    stock = {"a": ["task_revoked"], "b": on_stock}
    ours = {"a": ["task_revoked"], "b": ["state REVOKED TaskRevokedError"]}
    assert bool(find_unlisted(CONFIGURATIONS[0], program, stock, ours)) != is_accepted
