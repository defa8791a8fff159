"""Which payloads a repeated trigger key accepts."""

import pytest

from sidecar.core import commands as c
from sidecar.core.kernel.results import Reason, TriggerRepeated
from tests.core.job_world import WHO
from tests.core.replay_world import ReplayWorld

ORDER = b'{"id":7,"items":[{"name":"\\u00e9\\"]","usd":1.5}]}'
REORDERED = '{"items": [{"usd": 1.5, "name": "é\\"]"}], "id": 7}'.encode()


def trigger(world, payload):
    return world.do(c.TriggerJob(tenant="t", name="j", key="trigger/j/7", payload=payload, **WHO))


def test_reordered_keys_are_a_repeat():
    world = ReplayWorld()
    trigger(world, ORDER)
    assert isinstance(trigger(world, REORDERED), TriggerRepeated)


SAME_NUMBERS = [
    (b"1", b"1.0"),
    (b"1", b" 1e0\n"),
    (b"[1.50]", b"[1.5]"),
    (b'{"a":[100,"x"]}', b'{"a":[0.001E+5,"x"]}'),
    (b"[0]", b"[-0.0e7]"),
    (b"[-10000000000000000000000]", b"[-1e22]"),
    (b"[10e999999999999999999]", b"[1e1000000000000000000]"),
]


@pytest.mark.parametrize(("first", "second"), SAME_NUMBERS)
def test_equal_numbers_are_a_repeat(first, second):
    world = ReplayWorld(level=11)
    trigger(world, first)
    assert isinstance(trigger(world, second), TriggerRepeated)


@pytest.mark.parametrize(("first", "second"), SAME_NUMBERS)
def test_key_of_level_10_matches_after_the_upgrade(first, second):
    world = ReplayWorld(level=10)
    trigger(world, first)
    assert trigger(world, second).reason is Reason.RECORD_MISMATCH
    world.upgrade(11)
    assert isinstance(trigger(world, first.replace(b",", b", ")), TriggerRepeated)


@pytest.mark.gate
@pytest.mark.parametrize("level", [5, 11])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (b"[100000000000000000000001]", b"[100000000000000000000002]"),
        (b"[1,2]", b"[2,1]"),
        (b"[1]", b'["1"]'),
        (b"[0.1]", b"[0.10000000000000000001]"),
        (b'{"a":1}', b'[["a",1]]'),
        (b'{"a":1,"a":2}', b'{"a":2,"a":1}'),
        (b"[\xff]", b"[\xfe]"),
        pytest.param(b"[" * 2_000, b"[" * 2_001, id="deep"),
        (b"[1]", b"[true]"),
        (b"[1]", b"[-1]"),
        (b"[10]", b"[1.0]"),
        (b"7", b"007"),
        (b"9007199254740993", b"9007199254740992.0"),
        (b"[1e400]", b"[1e401]"),
        (b"[1e-400]", b"[0]"),
        (b'["\\\\","\\"1.0"]', b'["\\\\","\\"1"]'),
        (b'{"1.0":0}', b'{"1":0}'),
        pytest.param(b"[1e" + b"9" * 60_000 + b"]", b"[2e" + b"9" * 60_000 + b"]", id="exponent"),
    ],
)
def test_other_content_is_a_mismatch(first, second, level):
    world = ReplayWorld(level=level)
    trigger(world, first)
    assert isinstance(trigger(world, first), TriggerRepeated)
    assert trigger(world, second).reason is Reason.RECORD_MISMATCH


def test_key_of_level_4_matches_after_the_upgrade():
    world = ReplayWorld(level=4)
    trigger(world, REORDERED)
    assert trigger(world, ORDER).reason is Reason.RECORD_MISMATCH
    world.upgrade(5)
    assert isinstance(trigger(world, REORDERED), TriggerRepeated)
