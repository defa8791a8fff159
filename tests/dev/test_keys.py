"""Keys reach either the cluster or the replica that has the terminal."""

import asyncio
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.dev.control import Controller
from sidecar.dev.keys import Keys
from sidecar.dev.observer import Observed

CALLS = {
    b"k": mock.call.kill("leader"),
    b"l": mock.call.kill("elected"),
    b"h": mock.call.kill("holder"),
    b"p": mock.call.partition("leader", one_way=False),
    b"e": mock.call.heal(),
    b"r": mock.call.restart("all"),
    b"t": mock.call.trigger(),
    b"u": mock.call.switch("pause"),
    b"x": mock.call.switch("kill"),
    b"c": mock.call.resume(),
    b"d": mock.call.redeploy(),
}


@pytest.mark.parametrize("prefix", [b"", b"\x14"])
async def test_each_key_keeps_its_meaning(prefix):
    controller = mock.create_autospec(Controller, instance=True)
    forwarded = bytearray()
    stop = asyncio.Event()
    keys = Keys(controller, Observed(), stop.set, forwarded.extend if prefix else None)
    for key in (*CALLS, b"q"):
        keys.receive(prefix)
        keys.receive(key)
    await asyncio.wait_for(asyncio.create_task(stop.wait()), 10)
    assert (controller.mock_calls, forwarded) == (list(CALLS.values()), b"")


@pytest.mark.gate
@given(st.lists(st.sampled_from([*CALLS, b"q", b"\r", b"\x14", "é".encode()])).map(b"".join), st.integers(0, 9))
def test_replica_gets_exactly_what_was_typed(text, split):
    forwarded = bytearray()
    keys = Keys(mock.Mock(), Observed(), pytest.fail, forwarded.extend)
    typed = text.replace(b"\x14", b"\x14\x14")
    keys.receive(typed[:split])
    keys.receive(typed[split:])
    assert forwarded == text


@pytest.mark.parametrize("is_idle", [True, False])
def test_forgotten_prefix_gets_one_reminder(is_idle):
    seen = Observed()
    keys = Keys(mock.Mock(), seen, pytest.fail, bytearray().extend, lambda: is_idle)
    for key in (b"d", b"t"):
        keys.receive(key)
    assert ["press Ctrl-T first" in note for note in seen.notes] == [True] * is_idle
    keys.receive(b"\x14?")
    assert any("d redeploy" in note for note in seen.notes)
