"""The shortcuts in serializing a step's arguments do not change its stored key."""

import pytest
from tenure._replay.identity.arguments import digest, digest_step, serialize
from tenure.fingerprint import fingerprint


@pytest.mark.parametrize("value", [[], "é\ud800", [{"b": 1.0, "a": (None, b"x")}, {1: {2, 3}}, float("nan"), int]])
def test_step_digest_equals_digest_of_whole(value: object) -> None:
    whole = digest(['fräg"e', ["arguments", value], "0a1b", 12])
    assert digest_step('fräg"e', "arguments", serialize(value), "0a1b", 12) == whole


@pytest.mark.parametrize("leaf", ['é\ud800"\n', -(10**30), True, None, (), {}, 1.0, 0.5])
def test_digest_of_plain_data_equals_fingerprint(leaf: object) -> None:
    conversation = [{"role": "user", "content": (leaf, {"b": leaf, "a": [leaf]})}]
    assert digest(conversation) == fingerprint(conversation).hex()


def test_number_and_text_as_keys_differ() -> None:
    assert digest([{1: "a"}]) != digest([{"1": "a"}])
