"""When a relay counts as idle, and may therefore finish its graceful shutdown."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from tenure.v1.session_pb2 import ConnectRequest

from sidecar.relay.calls import STREAM_QUIET_S, Calls
from sidecar.relay.stream import CONNECT
from tests.relay.test_stream import ATTACHED, End
from tests.support.waiting import eventually


@pytest.mark.parametrize("end", ["closed", "broken"])
@pytest.mark.parametrize("signal_comes", ["before", "after"])
async def test_stopping_relay_keeps_listening_briefly_after_last_stream_ends(end, signal_comes, monkeypatch):
    """The voter shortens the session, but an agent that found the socket gone would rely on the full TTL."""
    voter = SimpleNamespace(address="n1", left=asyncio.Future(), call=lambda *_: End(ATTACHED))
    voter.note_renewal = lambda: None

    async def wait_for_voter(_):
        return voter

    calls = Calls(SimpleNamespace(current=voter, wait_for_voter=wait_for_voter), rpcs_max=1_000)
    now_s = 100.0
    monkeypatch.setattr(calls, "_now", lambda: now_s)
    agent = End(ConnectRequest(attach={"open": {}}).SerializeToString())
    serving = asyncio.create_task(calls.service(SimpleNamespace(method=CONNECT)).stream_stream(None, agent))
    await eventually(lambda: agent.written, 60)
    if signal_comes == "before":
        calls.drain(600_000)
    now_s = 200.0
    assert not calls.idle_for(0)

    if end == "closed":
        agent.given.put_nowait(grpc.aio.EOF)
    else:
        serving.cancel()
    await asyncio.wait([serving], timeout=60)
    if signal_comes == "after":
        calls.drain(600_000)
    assert not calls.streams
    now_s = 200.25  # A client needs some time to notice the break and to connect again.
    assert not calls.idle_for(0)
    now_s = 200.0 + STREAM_QUIET_S
    assert calls.idle_for(0)
