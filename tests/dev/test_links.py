"""Links that can be cut: what a partition lets through (nothing), keeps (everything) and says (nothing)."""

from __future__ import annotations

import asyncio
import random
import socket
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace

import pytest

from sidecar.dev import ports
from sidecar.dev.links import Endpoint, Flow, LinkConditions, Mesh
from sidecar.dev.ports import free_ports
from tests.support.waiting import eventually

Dial = Callable[[str, str], Awaitable["Talk"]]


class Talk:
    """One end of a connection that collects what it is told."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self.heard = b""
        self.ended = ""
        self.task = asyncio.ensure_future(self._listen(reader))

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        try:
            while data := await reader.read(1_000):
                self.heard += data
            self.ended = "end of stream"
        except ConnectionResetError:
            self.ended = "reset"

    def say(self, data: bytes) -> None:
        self.writer.write(data)

    def close(self) -> None:
        self.writer.close()


class Town:
    """Three nodes that only listen and dial; ``accepted`` has the far ends by node."""

    def __init__(self) -> None:
        self.ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        self.mesh = Mesh(self.ports)
        self.accepted: dict[str, list[Talk]] = {name: [] for name in self.ports}
        self.servers: dict[str, asyncio.Server] = {}
        self.dialled: list[Talk] = []

    async def start(self) -> None:
        await self.mesh.start()
        for name in self.ports:
            await self.listen(name)

    async def listen(self, name: str) -> None:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.accepted[name].append(Talk(reader, writer))

        self.servers[name] = await asyncio.start_server(accept, "127.0.0.1", self.ports[name])

    async def dial(self, source: str, target: str) -> Talk:
        talk = Talk(*await asyncio.open_connection("127.0.0.1", self.mesh.links[source, target].port))
        self.dialled.append(talk)
        return talk

    async def pair(self, source: str, target: str) -> tuple[Talk, Talk]:
        """A connection that is known to work."""
        before = len(self.accepted[target])
        talk = await self.dial(source, target)
        # The target can accept before the proxy has joined its two sockets.
        await eventually(lambda: len(self.accepted[target]) > before and not self.mesh.links[source, target]._dials)
        return talk, self.accepted[target][-1]

    async def stop(self) -> None:
        for server in self.servers.values():
            server.close()
        for talk in (*self.dialled, *(talk for talks in self.accepted.values() for talk in talks)):
            talk.task.cancel()
            talk.close()
        await self.mesh.stop()


@pytest.fixture
async def town() -> AsyncIterator[Town]:
    town = Town()
    await town.start()
    yield town
    await town.stop()


async def test_data_flows_both_ways(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    near.say(b"to n2")
    far.say(b"to n1")
    await eventually(lambda: (far.heard, near.heard) == (b"to n2", b"to n1"))


async def test_full_partition_delays_data_until_heal(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    other, beyond = await town.pair("n2", "n3")
    town.mesh.partition("n1")
    near.say(b"a")
    far.say(b"b")
    other.say(b"c")
    await eventually(lambda: beyond.heard == b"c")  # the others still talk
    assert (near.heard, far.heard, near.ended, far.ended) == (b"", b"", "", "")
    assert [town.mesh.cut_off(node) for node in town.ports] == ["full", "", ""]
    town.mesh.heal()
    await eventually(lambda: (near.heard, far.heard) == (b"b", b"a"))
    assert [town.mesh.cut_off(node) for node in town.ports] == ["", "", ""]


async def test_a_new_connection_hangs_in_a_partition(town: Town) -> None:
    town.mesh.partition("n2")
    near = await town.dial("n1", "n2")
    near.say(b"hello")
    other, beyond = await town.pair("n1", "n3")
    other.say(b"meanwhile")
    await eventually(lambda: beyond.heard == b"meanwhile")
    assert (town.accepted["n2"], near.ended) == ([], "")
    town.mesh.heal()
    await eventually(lambda: bool(town.accepted["n2"]) and town.accepted["n2"][0].heard == b"hello")


async def test_one_way_partition_blocks_only_outgoing_data(town: Town) -> None:
    near, far = await town.pair("n1", "n2")  # n1 dialled
    back, ahead = await town.pair("n3", "n1")  # n1 answered
    town.mesh.partition("n1", one_way=True)
    for talk in (near, ahead):
        talk.say(b"from n1")
    for talk in (far, back):
        talk.say(b"to n1")
    await eventually(lambda: (near.heard, ahead.heard) == (b"to n1", b"to n1"))
    assert (far.heard, back.heard) == (b"", b"")
    assert town.mesh.cut_off("n1") == "one-way"
    town.mesh.heal()
    await eventually(lambda: (far.heard, back.heard) == (b"from n1", b"from n1"))


async def test_close_propagates_except_through_partition(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    cut, unheard = await town.pair("n3", "n2")
    town.mesh.partition("n3")
    unheard.close()
    far.close()
    await eventually(lambda: bool(near.ended))
    assert cut.ended == ""
    town.mesh.heal()
    await eventually(lambda: bool(cut.ended))


async def test_restarted_node_is_reachable_again(town: Town) -> None:
    town.servers["n2"].close()
    near = await town.dial("n1", "n2")
    await eventually(lambda: bool(near.ended))
    await town.listen("n2")
    again, far = await town.pair("n1", "n2")
    again.say(b"hello")
    await eventually(lambda: far.heard == b"hello")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reserve a port for another process")
def test_allocated_port_is_not_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its owner may not listen yet."""
    (given,) = free_ports(1)
    candidates = iter([given, given, given + 1, given + 2, given + 3])
    monkeypatch.setattr(random, "randint", lambda first, last: next(candidates))
    bound = ports.bind()
    try:
        assert bound.getsockname()[1] != given
        socket.create_server(("127.0.0.1", given)).close()  # but by its owner
    finally:
        bound.close()


async def test_delayed_data_stays_ordered_and_heal_flushes_it(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    town.mesh.shape({("n1", "n2"): LinkConditions(latency_ms=1, jitter_ms=5)})
    for word in (b"a", b"b", b"c", b"d"):
        near.say(word)
        await asyncio.sleep(0)
    await eventually(lambda: far.heard == b"abcd")
    town.mesh.shape({("n1", "n2"): LinkConditions(latency_ms=3_600_000)})
    near.say(b"e")
    far.say(b"answer")
    await eventually(lambda: near.heard == b"answer")  # the other direction is as fast as ever
    assert far.heard == b"abcd"
    town.mesh.heal()
    await eventually(lambda: far.heard == b"abcde")


async def test_throttled_link_limits_throughput(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    town.mesh.shape({("n1", "n2"): LinkConditions(kbytes_per_s=1)})
    near.say(bytes(2_000_000))
    await eventually(lambda: far.heard)
    assert len(far.heard) < 2_000_000
    town.mesh.heal()
    await eventually(lambda: len(far.heard) == 2_000_000)


async def test_a_reset_ends_the_connections_between_two_nodes_only(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    other, beyond = await town.pair("n3", "n2")
    town.mesh.reset([("n2", "n1")])
    await eventually(lambda: near.ended and far.ended)
    other.say(b"still here")
    await eventually(lambda: beyond.heard == b"still here")


async def test_dialer_is_unaware_of_silently_dropped_connection(town: Town) -> None:
    near, far = await town.pair("n1", "n2")
    link = town.mesh.links["n1", "n2"]
    link.forget()
    await eventually(lambda: bool(far.ended))
    near.say(b"are you there?")
    again, beyond = await town.pair("n1", "n2")
    again.say(b"a new one works")
    await eventually(lambda: beyond.heard == b"a new one works")
    assert (near.heard, near.ended, far.heard) == (b"", "", b"")
    link.remember()
    await eventually(lambda: bool(near.ended))
    assert again.ended == ""


async def test_resetting_closed_connection_still_aborts_both_ends() -> None:
    class Closed(asyncio.Transport):
        """As uvloop has it: without a socket."""

        aborted = False

        def abort(self) -> None:
            self.aborted = True

    transports = (Closed(), Closed())
    ends = (Endpoint(Flow()), Endpoint(Flow()))
    for end, transport in zip(ends, transports, strict=True):
        end.connection_made(transport)
    ends[0].join(ends[1])
    ends[0].reset()
    assert all(transport.aborted for transport in transports)


def test_ports_are_not_reserved_on_other_platforms(monkeypatch):
    monkeypatch.setattr("sidecar.dev.ports._kept", deque())
    monkeypatch.setattr("sidecar.dev.ports.sys", SimpleNamespace(platform="darwin"))
    with socket.socket() as node:
        (port,) = free_ports(1)
        node.bind(("127.0.0.1", port))
        assert node.getsockname()[1] == port
