"""The mutations keep up with the code."""

from __future__ import annotations

import pytest

from tests.system.mutations.catalog import MUTATIONS, ROOT, Mutation


@pytest.mark.parametrize("mutation", MUTATIONS.values(), ids=MUTATIONS)
def test_the_mutation_applies(mutation: Mutation):
    source = (ROOT / "celery_strategies" / mutation.path).read_text()
    assert mutation.apply(source) != source
