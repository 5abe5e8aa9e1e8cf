"""The texts from which stored unique keys are made never change."""

from __future__ import annotations

import json

from hypothesis import example, given
from hypothesis import strategies as st
from kombu.utils.json import dumps

from celery_strategies.contrib.deduplication.digests import encode_value

KEYS = st.none() | st.booleans() | st.integers(-20, 20) | st.floats() | st.text('a1-"', max_size=2)
VALUES = st.recursive(
    KEYS | st.uuids() | st.dates() | st.binary(max_size=3),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(KEYS, inner),
    max_leaves=8,
)


@given(VALUES)
@example({2: 0, 10: 0})
@example([{"a": {-1: 0, -2: 0}}])
@example({False: 0, 5: 0})
def test_a_value_has_the_text_of_what_a_worker_would_receive(value):
    assert encode_value(value) == json.dumps(json.loads(dumps(value)), sort_keys=True)
