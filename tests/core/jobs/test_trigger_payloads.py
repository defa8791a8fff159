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


@pytest.mark.gate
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
    ],
)
def test_other_content_is_a_mismatch(first, second):
    world = ReplayWorld()
    trigger(world, first)
    assert isinstance(trigger(world, first), TriggerRepeated)
    assert trigger(world, second).reason is Reason.RECORD_MISMATCH


def test_key_of_level_4_matches_after_the_upgrade():
    world = ReplayWorld(level=4)
    trigger(world, REORDERED)
    assert trigger(world, ORDER).reason is Reason.RECORD_MISMATCH
    world.upgrade(5)
    assert isinstance(trigger(world, REORDERED), TriggerRepeated)
