"""Payload fingerprints."""

from __future__ import annotations

import json
import random

import pytest
import tenure
from hypothesis import given
from hypothesis import strategies as st


def test_fingerprint_ignores_key_order_but_not_values() -> None:
    """Rules out that equal payloads have different hashes."""
    same = tenure.fingerprint
    assert same({"a": 1, "b": [2, 3]}) == same({"b": [2, 3], "a": 1})
    assert same({"x": {"a": 1, "b": 2}}) == same({"x": {"b": 2, "a": 1}})
    assert same({"a": 1, "b": [2, 3]}) != same({"a": 1, "b": [3, 2]})
    assert same({"a": 1}) != same({"a": "1"})
    assert same({"a": True}) != same({"a": 1})
    assert same({"a": None}) != same({})
    assert same({"a": 1.0}) == same({"a": 1})
    assert same({"a": 1.5}) != same({"a": 1})
    assert same({"a": (1, 2)}) == same({"a": [1, 2]})
    assert same({"a": "ü\ud800"}) != same({"a": "ü"})
    assert len(same(None)) == 32


def test_excluded_fields_do_not_count() -> None:
    same = tenure.fingerprint
    assert same({"a": 1, "ts": 5}, ["ts"]) == same({"a": 1, "ts": 6}, ["ts"]) == same({"a": 1})
    assert same({"a": {"ts": 1}}, ["ts"]) != same({"a": {"ts": 2}}, ["ts"])
    assert same({"a": {"ts": 1}}, ["a.ts"]) == same({"a": {}}, [])
    assert same({"a": [{"ts": 1}, {"ts": 2}]}, ["a.ts"]) == same({"a": [{}, {}]})
    with pytest.raises(TypeError, match="list of field names"):
        same({}, "ts")


@pytest.mark.parametrize("payload", [{1: 2}, b"bytes", {"a": object()}, {"a": {1, 2}}])
def test_payload_without_canonical_form_is_rejected(payload: object) -> None:
    with pytest.raises(TypeError):
        tenure.fingerprint(payload)


def test_nan_is_rejected() -> None:
    with pytest.raises(ValueError, match="JSON"):
        tenure.fingerprint(float("nan"))


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.gate
@given(JSON, st.randoms())
def test_the_order_of_keys_and_a_round_trip_change_nothing(payload: object, rng: random.Random) -> None:
    def shuffled(value: object) -> object:
        if isinstance(value, dict):
            items = [(key, shuffled(item)) for key, item in value.items()]
            rng.shuffle(items)
            return dict(items)
        return [shuffled(item) for item in value] if isinstance(value, list) else value

    assert tenure.fingerprint(shuffled(payload)) == tenure.fingerprint(payload)
    assert tenure.fingerprint(json.loads(json.dumps(payload))) == tenure.fingerprint(payload)
