"""An agent's stream through a relay, with fake gRPC calls at both ends."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from tenure.v1.session_pb2 import DISCONNECT_RULE_GRACE, DISCONNECT_RULE_TTL, ConnectRequest, ConnectResponse

from sidecar.relay import stream
from tests.support.waiting import eventually

Code = grpc.StatusCode


ATTACHED = ConnectResponse(attached={"session": {"session_id": "s"}}).SerializeToString()


class End:
    """One end of a call. It reads what it was given, and raises for a status."""

    def __init__(self, *given):
        self.given = asyncio.Queue()
        self.written = []
        self.closed_in_order = False
        for each in given:
            self.given.put_nowait(each)

    async def read(self):
        if isinstance(found := await self.given.get(), Code):
            raise grpc.aio.AioRpcError(found)
        return found

    async def write(self, data):
        self.written.append(data)

    async def done_writing(self):
        self.closed_in_order = True
        self.given.put_nowait(grpc.aio.EOF)

    def cancel(self):
        pass


def relayed(agent, calls, stopping=None, generation=7, on_overdue=lambda _: None, on_agent_end=lambda: None, **attach):
    left = asyncio.Future()
    calls = iter(calls)
    voter = SimpleNamespace(address="n1", left=left, call=lambda *_: next(calls), note_renewal=lambda: None)

    async def wait_for_voter(_):
        return voter

    voters = SimpleNamespace(current=voter, wait_for_voter=wait_for_voter, request_check=lambda: None)
    voters.report_overdue = on_overdue
    first = ConnectRequest(attach={"open": {}, "generation": generation, "socket_id": "1:2:3", **attach})
    relaying = stream.RelayedStream(voters, agent, first, stopping or asyncio.Event(), "1:2:3")

    async def run():
        await relaying.run()
        on_agent_end()
        if relaying.closing:
            await relaying.closing

    return asyncio.create_task(asyncio.wait_for(run(), 30))


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    monkeypatch.setattr(stream.disconnects, "OUTLIVE_S", 0.01)


@pytest.mark.parametrize("case", ["outlives", "stops", "loses its voter"])
async def test_relay_reports_end_and_closes_only_after_wait(case):
    agent, voter, stopping = End(), End(ATTACHED), asyncio.Event()

    def during_wait():
        assert not voter.closed_in_order
        if case == "stops":
            stopping.set()
        elif case == "loses its voter":
            voter.given.put_nowait(Code.ABORTED)

    running = relayed(agent, [voter], stopping, on_agent_end=during_wait)
    await eventually(lambda: agent.written)
    agent.given.put_nowait(grpc.aio.EOF)
    await running
    assert voter.written[1:] == [b""]
    assert voter.closed_in_order == (case == "outlives")


async def test_agents_empty_request_is_not_forwarded():
    """The voter would take it for the relay's report that the agent has gone."""
    agent, voter = End(), End(ATTACHED)
    running = relayed(agent, [voter])
    await eventually(lambda: agent.written)
    agent.given.put_nowait(b"")
    agent.given.put_nowait(ConnectRequest(keep_alive={"id": 1}).SerializeToString())
    await eventually(lambda: voter.written[1:])
    forwarded = ConnectRequest.FromString(voter.written[1])
    agent.given.put_nowait(grpc.aio.EOF)
    await running
    assert forwarded.keep_alive.id == 1


@pytest.mark.parametrize("case", ["knows", "silent", "stopping", "not attached"])
async def test_session_deadline_is_shortened_only_if_agent_saw_disconnect(case, monkeypatch):
    monkeypatch.setattr(stream, "SILENCE_MAX_S", -1 if case == "silent" else 600)
    agent = End()
    voter = End() if case == "not attached" else End(ATTACHED)
    stopping = asyncio.Event()
    running = relayed(agent, [voter], stopping)
    await eventually(lambda: voter.written if case == "not attached" else agent.written)
    if case == "stopping":
        stopping.set()
    agent.given.put_nowait(grpc.aio.EOF)
    await running
    assert voter.closed_in_order == (case == "knows")


@pytest.mark.parametrize(
    ("attach", "used", "rule", "shortened"),
    [
        ({"socket_id": ""}, True, DISCONNECT_RULE_TTL, False),
        ({"socket_id": "1:2:4"}, True, DISCONNECT_RULE_TTL, False),
        ({"session_id": "s"}, False, DISCONNECT_RULE_GRACE, False),
        ({"session_id": "s"}, True, DISCONNECT_RULE_GRACE, True),
    ],
    ids=["not asked", "another socket", "abandoned attach", "resumed"],
)
async def test_relay_shortens_session_according_to_rule_it_announced(attach, used, rule, shortened, monkeypatch):
    monkeypatch.setattr(stream, "SILENCE_MAX_S", 600)
    agent = End()
    voter = End(ATTACHED)
    running = relayed(agent, [voter], **attach)
    await eventually(lambda: agent.written)
    if used:
        agent.given.put_nowait(ConnectRequest(keep_alive={"id": 1}).SerializeToString())
    agent.given.put_nowait(grpc.aio.EOF)
    await running
    assert ConnectResponse.FromString(agent.written[0]).attached.disconnect_rule == rule
    assert voter.closed_in_order == shortened


@pytest.mark.parametrize(("generation", "tries"), [(7, 3), (0, 2)])
async def test_relay_reattaches_only_if_its_own_late_attach_took_the_session(generation, tries, monkeypatch):
    monkeypatch.setattr(stream, "RETRY_S", 0)
    calls = [End(Code.UNAVAILABLE), *(End(ATTACHED, Code.ABORTED) for _ in range(3))]
    with pytest.raises(grpc.aio.AioRpcError, match="ABORTED"):
        await relayed(End(), calls, generation=generation)
    attaches = [ConnectRequest.FromString(call.written[0]).attach for call in calls if call.written]
    assert [(each.session_id, each.generation) for each in attaches] == [(s, generation) for s in ("", "", "s")][:tries]
    assert attaches[0].open.request_id == attaches[1].open.request_id != ""


@pytest.mark.parametrize("earlier", [(), (ATTACHED,)], ids=["first attach", "failover"])
async def test_attach_overtaken_by_own_late_one_is_repeated(earlier, monkeypatch):
    monkeypatch.setattr(stream, "RETRY_S", 0)
    calls = [End(*earlier, Code.UNAVAILABLE), End(Code.UNAVAILABLE), End(Code.ABORTED), End(ATTACHED, grpc.aio.EOF)]
    monkeypatch.setattr(stream, "details_of", lambda error: error.code() is Code.ABORTED)
    await relayed(End(), calls)
    assert calls[-1].written


async def test_failover_does_not_make_an_unused_stream_used(monkeypatch):
    monkeypatch.setattr(stream, "RETRY_S", 0)
    agent = End()
    calls = [End(ATTACHED, Code.UNAVAILABLE), End(ATTACHED)]
    running = relayed(agent, calls, session_id="s")
    await eventually(lambda: len(agent.written) == 3)  # attached, in jeopardy, and safe again
    agent.given.put_nowait(grpc.aio.EOF)
    await running
    assert [(len(call.written), call.closed_in_order) for call in calls] == [(1, False)] * 2


async def test_unanswered_attach_and_keepalive_are_overdue(monkeypatch):
    monkeypatch.setattr(stream.lag, "OVERDUE_S", 0)
    agent = End()
    voter = End()
    overdue = []
    running = relayed(agent, [voter], on_overdue=overdue.append)
    await eventually(lambda: len(overdue) == 1)
    voter.given.put_nowait(ATTACHED)
    agent.given.put_nowait(ConnectRequest(keep_alive={"id": 1}).SerializeToString())
    await eventually(lambda: len(overdue) == 2)
    agent.given.put_nowait(grpc.aio.EOF)
    await running
