"""A step's stored key is the same, whether its arguments are serialized once or as a part of the whole."""

import pytest
from tenure._effects.arguments import digest, digest_step, serialize


@pytest.mark.parametrize("value", [[], "é\ud800", [{"b": 1.0, "a": (None, b"x")}, {1: {2, 3}}, float("nan"), int]])
def test_step_digest_equals_digest_of_whole(value: object) -> None:
    whole = digest(['fräg"e', ["arguments", value], "0a1b", 12])
    assert digest_step('fräg"e', "arguments", serialize(value), "0a1b", 12) == whole
