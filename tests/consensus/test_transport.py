"""The peer transport between real sockets: who gets in, which connection counts, and what strangers cannot do."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import gc
import os
import resource
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock
from unittest.mock import AsyncMock, patch

import msgspec
import pytest
import uvloop

from sidecar.consensus import handshake
from sidecar.consensus import transport as transport_module
from sidecar.consensus.connection import HELLO_BYTES_MAX, Link, TransportSettings
from sidecar.consensus.handshake import identity_uri
from sidecar.consensus.members import Contacts
from sidecar.consensus.node import RELEASE_LENGTH_MAX
from sidecar.consensus.ports import SILENT_RELEASE, Introduction
from sidecar.consensus.transport import TcpPeerTransport, TransportError
from sidecar.tls import contexts, issue
from tests.support.name_server import name_server
from tests.support.waiting import eventually

Run = Callable[[Coroutine[Any, Any, None]], None]
Contexts = tuple[ssl.SSLContext, ssl.SSLContext]


class Node:
    """PeerEvents that remembers what it hears, in order."""

    def __init__(self) -> None:
        self.heard: list[tuple[str, ...]] = []
        self.frames: list[tuple[str, bytes]] = []
        self.silences: list[str] = []
        self.slack = 0.0
        self.on_frame: Callable[[], None] = lambda: None
        self.tells = Introduction()
        self.told: dict[str, Introduction] = {}
        self.introduced: dict[str, Introduction] = {}

    def introduction(self) -> Introduction:
        return self.tells

    def peer_introduced(self, peer: str, about: Introduction) -> str:
        self.introduced[peer] = about
        return ""

    def peer_connected(self, peer: str, about: Introduction = SILENT_RELEASE) -> None:
        self.told[peer] = about
        self.heard.append(("connected", peer))

    def peer_disconnected(self, peer: str, *, reset: bool) -> None:
        self.heard.append(("reset" if reset else "given up", peer))

    def peer_silent(self, peer: str) -> None:
        self.silences.append(peer)

    def slack_s(self, peer: str) -> float:
        return self.slack

    def frame_received(self, peer: str, frame: bytes) -> None:
        assert self.of(peer)[-1] == "connected"
        self.frames.append((peer, frame))
        self.on_frame()

    def of(self, peer: str) -> list[str]:
        return [event for event, of in self.heard if of == peer]


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    """Runs a scenario on each kind of loop, and checks that nothing is left behind and nothing was reported."""

    def run_scenario(scenario: Coroutine[Any, Any, None]) -> None:
        reported: list[dict[str, Any]] = []

        async def main() -> None:
            loop = asyncio.get_running_loop()
            loop.set_exception_handler(lambda _, context: reported.append(context))
            async with asyncio.timeout(30):
                await scenario
            await eventually(lambda: asyncio.all_tasks() == {asyncio.current_task()}, what="no task is left")

        factory = uvloop.new_event_loop if request.param == "uvloop" else asyncio.new_event_loop
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(main())
        assert not reported

    return run_scenario


@pytest.fixture(scope="module")
def authorities(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Folders with certificates: of our cluster, of another cluster, and of our cluster by another authority."""
    folders = {}
    for name, cluster in (("ours", "cluster-a"), ("another authority", "cluster-a"), ("another cluster", "cluster-b")):
        folders[name] = tmp_path_factory.mktemp("certs")
        issue.write_development_certificates(folders[name], ("n1", "n2", "n3"), cluster)
    return folders


def make_contexts(folder: Path, node: str, cluster: str = "cluster-a") -> Contexts:
    made = contexts.peer_contexts(
        folder / f"{node}.pem", folder / f"{node}.key", folder / "ca.pem", cluster_id=cluster, node_id=node
    )
    return made.server, made.client


@contextlib.asynccontextmanager
async def transport(
    name: str = "n1", peers: Sequence[str] = ("n2", "n3"), tls: Contexts | None = None, **changes: Any
) -> AsyncIterator[tuple[TcpPeerTransport, Node]]:
    """One transport that listens. Its peers are at an address that refuses, until a test says where they are."""
    settings = TransportSettings(
        cluster_id="cluster-a",
        node_id=name,
        listen=("127.0.0.1", 0),
        peers=dict.fromkeys(peers, ("127.0.0.1", 1)),
        insecure=tls is None,
    )
    server_tls, client_tls = tls or (None, None)
    made = TcpPeerTransport(msgspec.structs.replace(settings, **changes), server_tls, client_tls)
    made.open()
    node = Node()
    made.start(node)
    try:
        yield made, node
    finally:
        await made.stop()
        heard = list(node.heard)
        assert not made._connections and not made._tasks and not made._pending_handshakes
        assert node.heard == heard


def port(of: TcpPeerTransport) -> int:
    return of.bound_to[0][1]


def introduce(*transports: TcpPeerTransport) -> None:
    """Tell everybody where everybody is."""
    for one in transports:
        for other in transports:
            if other is not one:
                one.set_address(other.settings.node_id, ("127.0.0.1", port(other)))


async def received(node: Node, count: int) -> None:
    await eventually(lambda: len(node.frames) == count)


async def heard(node: Node, events: list[tuple[str, ...]]) -> None:
    await eventually(lambda: node.heard == events)


async def refused(by: TcpPeerTransport, reason: str, least: int) -> None:
    await eventually(lambda: by.counters.refused.get(reason, 0) >= least)


async def dials_failed(by: TcpPeerTransport, least: int) -> None:
    await eventually(lambda: by.counters.dials_failed >= least)


def frame(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body


class Raw:
    """The other end of a connection, byte by byte: a peer that may lie."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, life: bytes = b"") -> None:
        self.reader = reader
        self.writer = writer
        self.life = life or os.urandom(16)
        self.name = b""  # of the connection

    @classmethod
    async def dial(cls, to: TcpPeerTransport, tls: ssl.SSLContext | None = None, life: bytes = b"") -> Raw:
        host = "" if tls else None
        reader, writer = await asyncio.open_connection("127.0.0.1", port(to), ssl=tls, server_hostname=host)
        return cls(reader, writer, life)

    async def read(self) -> bytes:
        length = int.from_bytes(await self.reader.readexactly(4), "big")
        return await self.reader.readexactly(length) if length else await self.read()

    def send(self, body: bytes) -> None:
        self.writer.write(frame(body))

    async def hello(self, name: str = "n2", **changes: Any) -> None:
        """Answer the acceptor's introduction."""
        theirs = msgspec.msgpack.decode(await self.read(), type=handshake._Hello)
        self.name = theirs.nonce
        ours = msgspec.structs.replace(theirs, node_id=name, life=self.life, seen=b"", store=b"")
        self.send(msgspec.msgpack.encode(msgspec.structs.replace(ours, **changes)))

    async def join(self, name: str = "n2", **changes: Any) -> None:
        await self.hello(name, **changes)
        assert msgspec.msgpack.decode(await self.read(), type=handshake._Welcome)

    async def closed(self) -> bool:
        """Wait until the other side has ended it."""
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            await self.reader.read()
        return True

    async def close(self) -> None:
        self.writer.close()
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            await self.writer.wait_closed()

    def reset(self) -> None:
        sock = self.writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.writer.transport.abort()


# ---- honest peers ----------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_ipv6_wildcard_accepts_ipv4_connections(run: Run, authorities: dict[str, Path]) -> None:
    async def scenario() -> None:
        ours = authorities["ours"]
        async with transport(tls=make_contexts(ours, "n1"), listen=("::", 0)) as (one, node):
            raw = await Raw.dial(one, make_contexts(ours, "n2")[1])
            await raw.join()
            await heard(node, [("connected", "n2")])
            raw.writer.close()

    run(scenario())


@pytest.mark.gate
@pytest.mark.parametrize("secure", [True, False])
def test_three_nodes_find_each_other_and_frames_keep_their_order(
    run: Run, authorities: dict[str, Path], secure: bool
) -> None:
    async def scenario() -> None:
        async with contextlib.AsyncExitStack() as stack:
            made = {}
            for name in ("n1", "n2", "n3"):
                others = [other for other in ("n1", "n2", "n3") if other != name]
                tls = make_contexts(authorities["ours"], name) if secure else None
                made[name] = await stack.enter_async_context(transport(name, others, tls))
            introduce(*(one for one, _ in made.values()))
            await eventually(
                lambda: all(len(one._connections) == 2 and len(node.heard) == 2 for one, node in made.values())
            )
            sent = [os.urandom(size) for size in (1, 100, 3, 70_000, 5, 2_000_000, 8 << 20)]
            for name, (one, _) in made.items():
                for other in made:
                    if other != name:
                        assert one.connected(other)
                        assert all(one.send(other, body) for body in sent)
                one.flush()
            for name, (_, node) in made.items():
                await received(node, 2 * len(sent))
                for other in made:
                    assert [body for peer, body in node.frames if peer == other] == (sent if other != name else [])
                    assert node.of(other) == (["connected"] if other != name else [])

    run(scenario())


def test_queued_frames_are_flushed_in_one_write(run: Run) -> None:
    async def scenario() -> None:
        async with transport() as (one, _):
            raw = await Raw.dial(one)
            await raw.join()
            assert one.send("n2", b"a") and one.send("n2", b"b")
            one.counters.bytes_sent = 0
            current = one.links["n2"].current
            assert current is not None and len(current.queue) == 4
            one.flush()
            assert not current.queue and one.counters.bytes_sent == 10
            assert (await raw.read(), await raw.read()) == (b"a", b"b")
            await raw.close()

    run(scenario())


def test_without_a_connection_nothing_is_queued(run: Run) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            assert not one.send("n2", b"x") and not one.send("stranger", b"x")
            assert not one.connected("n2") and not one.connected("stranger")
            one.flush()
            for wrong in (b"", bytes((8 << 20) + 1)):
                with pytest.raises(ValueError, match="8388608 are allowed"):
                    one.send("n2", wrong)
            assert node.heard == []

    run(scenario())


@pytest.mark.gate
def test_peer_is_found_at_its_new_address(run: Run, authorities: dict[str, Path]) -> None:
    async def scenario() -> None:
        ours = authorities["ours"]
        async with transport("n2", ["n1"], make_contexts(ours, "n2")) as (one, node):
            for life in range(1, 3):
                async with transport("n1", ["n2"], make_contexts(ours, "n1")) as (other, other_node):
                    one.set_address("n1", ("localhost", port(other)))  # n1 does not know where n2 is
                    await eventually(lambda: other.connected("n2") and one.connected("n1"))
                    other.send("n2", b"life")
                    other.flush()
                    await received(node, life)
                    assert other_node.heard == [("connected", "n2")]
                await heard(node, [("connected", "n1"), ("reset", "n1")] * life)

    run(scenario())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux answers at 127.0.0.2 by default")
async def test_a_name_is_resolved_again_at_each_dial() -> None:
    with name_server() as names:
        names.answer = "127.0.0.2"
        async with transport("n2", ["n1"]) as (other, _), transport("n1", ["n2"]) as (one, _):
            one.set_address("n2", ("h2.test", port(other)))
            await eventually(lambda: one.describe_unreachable("n2") == f"h2.test:{port(other)}: Connection refused")
            names.answer = "127.0.0.1"
            await eventually(lambda: one.connected("n2"))


def test_slow_lookup_is_named_and_still_connects(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    slow = "the DNS lookup of h2.test has taken more than 0.05 s"

    async def scenario() -> None:
        async with transport("n2", ["n1"]) as (other, _), transport("n1", ["n2"], connect_timeout_s=0.05) as (one, _):
            one.set_address("n2", ("h2.test", port(other)))
            await eventually(lambda: bool(names.asked) and one.describe_unreachable("n2").startswith(slow))
            names.release_running()
            await eventually(lambda: one.connected("n2"))
            assert one.describe_unreachable("n2") == one.describe_unreachable("n9") == ""

            # All further lookups hang.
            connection = one.links["n2"].current
            assert connection is not None
            one.drop(connection, "silent", reset=False)
            await eventually(lambda: one.connected("n2"))

    with name_server("h2.test") as names:
        run(scenario())
    assert f"dialling n2 at its last known address: {slow}" in caplog.text


def test_hung_lookups_block_no_new_address_and_no_exit(run: Run) -> None:
    peers = [f"n{number}" for number in range(2, 42)]  # more than the threads of any event loop's pool

    async def scenario() -> None:
        async with transport("n1", peers, connect_timeout_s=0.05) as (one, _):
            for peer in peers:
                one.set_address(peer, (f"{peer}.test", 1))
            await eventually(lambda: len(names.asked) == len(peers))
            await asyncio.to_thread(int)
            one.set_address("n2", ("works.test", 1))
            await eventually(lambda: one.describe_unreachable("n2") == "works.test:1: Connection refused")

    with name_server(*(f"{peer}.test" for peer in peers)) as names:
        run(scenario())


async def test_failed_handshake_is_named_as_the_cause() -> None:
    async with transport("n2", ["n1"], cluster_id="cluster-b") as (other, _), transport("n1", ["n2"]) as (one, _):
        one.set_address("n2", ("127.0.0.1", port(other)))
        await eventually(lambda: "cluster-b" in one.describe_unreachable("n2"))


@pytest.mark.gate
def test_blackholed_link_is_detected_and_reconnected(run: Run, authorities: dict[str, Path]) -> None:
    """The other side is noticed to be silent, and found again when the link is whole."""

    async def scenario() -> None:
        ours = authorities["ours"]
        quick = {"silence_s": 0.4, "sign_of_life_s": 0.1, "introduction_timeout_s": 0.4}
        held = asyncio.Event()
        held.set()

        async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(65_536):
                    if held.is_set():
                        writer.write(data)
            writer.close()

        async with (
            transport("n1", ["n2"], make_contexts(ours, "n1"), **quick) as (one, node),
            transport("n2", ["n1"], make_contexts(ours, "n2"), **quick) as (other, other_node),
        ):

            async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                onward_reader, onward_writer = await asyncio.open_connection("127.0.0.1", port(one))
                await asyncio.gather(pump(reader, onward_writer), pump(onward_reader, writer))

            proxy = await asyncio.start_server(relay, "127.0.0.1", 0)
            other.set_address("n1", proxy.sockets[0].getsockname())
            await eventually(lambda: one.connected("n2") and other.connected("n1"))
            held.clear()
            await eventually(lambda: not one.connected("n2") and not other.connected("n1"))
            held.set()
            await eventually(lambda: one.connected("n2") and other.connected("n1"))
            assert other.send("n1", b"again")
            other.flush()
            await eventually(lambda: node.frames == [("n2", b"again")])
            assert node.of("n2")[:1] == other_node.of("n1")[:1] == ["connected"]
            assert one.counters.dropped.get("silent", 0) + other.counters.dropped.get("silent", 0) >= 1
            proxy.close()

    run(scenario())


# ---- which connection counts -----------------------------------------------------------------------------------------


def test_newer_connection_replaces_and_closes_older(run: Run) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            old = await Raw.dial(one)
            await old.join()
            old.send(b"from the old")
            await eventually(lambda: node.frames == [("n2", b"from the old")])
            new = await Raw.dial(one)
            await new.join()
            old.send(b"too late")
            new.send(b"from the new")
            assert await old.closed()
            await eventually(lambda: len(node.frames) == 2)
            assert node.frames[1] == ("n2", b"from the new")
            assert node.heard == [("connected", "n2"), ("given up", "n2"), ("connected", "n2")]
            assert one.counters.dropped == {"replaced": 1} and len(one._connections) == 1
            await old.close()
            await new.close()
            await eventually(lambda: node.heard[-1] == ("reset", "n2"))

    run(scenario())


def test_outdated_copy_of_node_data_is_rejected(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with transport(store_id=b"of n1", met={"n2": 10}) as (one, _):
            met: list[tuple[str, int]] = []
            one.on_met = lambda peer, incarnation: met.append((peer, incarnation))

            async def joins(store: bytes, incarnation: int, continues: int) -> bool:
                raw = await Raw.dial(one)
                await raw.hello(store=store, incarnation=incarnation, continues=continues)
                answer = msgspec.msgpack.decode(await raw.read(), type=handshake._Welcome | handshake._Rejected)
                await raw.close()
                await eventually(lambda: not one.connected("n2"))
                assert answer in (handshake._Welcome(), handshake._Rejected(outdated=True))
                return isinstance(answer, handshake._Welcome)

            assert await joins(b"first", 20, 10)
            assert await joins(b"first", 20, 10)  # the same life once more
            assert await joins(b"first", 40, 30)  # with a life between that this node has not met
            assert not await joins(b"first", 50, 20)  # from a backup
            assert await joins(b"second", 60, 0)  # empty
            assert not await joins(b"first", 70, 40)
            assert await joins(b"third", 5, 0)  # empty, and its clock is behind: not locked out
            assert await joins(b"third", 6, 5)
            assert met == [("n2", 20), ("n2", 40), ("n2", 60), ("n2", 5), ("n2", 6)]
            assert one.counters.refused["outdated"] == 2
            assert "rejected a connection with n2: its data directory is an older copy" in caplog.text

    run(scenario())


@pytest.mark.parametrize(("old", "peer"), [("n1", "n2"), ("n2", "n1")])
def test_node_with_outdated_data_learns_why_it_was_rejected(run: Run, old: str, peer: str) -> None:
    """Whichever of the two is the senior."""

    async def scenario() -> None:
        reasons: list[str] = []
        async with (
            transport(peer, [old], store_id=b"p", met={old: 10}) as (one, node),
            transport(old, [peer], store_id=b"o", incarnation=20, continues=9) as (outdated, _),
        ):
            outdated.on_displaced = reasons.append
            introduce(one, outdated)
            await eventually(lambda: reasons)
            assert f"{peer} rejected this process: its data directory is an older copy" in reasons[0]
            assert not node.heard and one.counters.refused["outdated"] >= 1

    run(scenario())


def test_duplicate_node_is_rejected_while_first_is_connected(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with transport(store_id=b"of n1") as (one, node):
            first = await Raw.dial(one)
            await first.join(store=b"first")
            second = await Raw.dial(one)
            await second.hello(store=b"second")
            assert msgspec.msgpack.decode(await second.read(), type=handshake._Rejected)
            assert await second.closed()
            assert node.heard == [("connected", "n2")] and one.counters.refused == {"double": 1}
            assert "n2: another process with this node id and a different data directory" in caplog.text
            copy = await Raw.dial(one)
            await copy.hello(store=b"first", incarnation=1)
            assert msgspec.msgpack.decode(await copy.read(), type=handshake._Rejected) == handshake._Rejected()
            await copy.close()
            again = await Raw.dial(one)
            await again.join(store=b"first")
            await again.close()
            await eventually(lambda: not one.connected("n2"))
            replaced = await Raw.dial(one)
            await replaced.join(store=b"second")  # its disk was lost, and its old process is gone
            for raw in (first, second, replaced):
                await raw.close()

    run(scenario())


@pytest.mark.parametrize(("doubled", "peer"), [("n1", "n2"), ("n2", "n1")])
@pytest.mark.parametrize("secure", [True, False])
@pytest.mark.gate
def test_duplicate_node_learns_why_it_was_rejected(
    run: Run, authorities: dict[str, Path], doubled: str, peer: str, secure: bool
) -> None:
    """Whichever of the two is the senior, and until the first process is gone."""

    async def scenario() -> None:
        tls = {name: make_contexts(authorities["ours"], name) if secure else None for name in (doubled, peer)}
        quick: dict[str, Any] = {"backoff_max_s": 0.1, "sign_of_life_s": 0.1, "displaced_after_s": 0.2}
        reasons: list[str] = []
        async with (
            transport(peer, [doubled], tls[peer], store_id=b"p", **quick) as (one, node),
            transport(doubled, [peer], tls[doubled], store_id=b"second", **quick) as (second, _),
        ):
            second.on_displaced = reasons.append
            async with transport(doubled, [peer], tls[doubled], store_id=b"first", **quick) as (first, first_node):
                first.set_address(peer, ("127.0.0.1", port(one)))
                await eventually(lambda: first.connected(peer) and one.connected(doubled))
                second.set_address(peer, ("127.0.0.1", port(one)))
                await eventually(lambda: reasons)
                assert f"{peer} rejected this process" in reasons[0] and second.describe_rejection() == reasons[0]
                assert (
                    one.counters.refused["double"] >= 2
                    and not first.describe_rejection()
                    and not one.describe_rejection()
                )
                assert node.heard == [("connected", doubled)] and first_node.heard == [("connected", peer)]
            await eventually(
                lambda: one.connected(doubled) and second.connected(peer) and not second.describe_rejection()
            )

    run(scenario())


def test_node_accepted_by_one_peer_survives_rejection_by_another(run: Run) -> None:
    """Else a second process could end the first."""

    async def scenario() -> None:
        reasons: list[str] = []
        quick: dict[str, Any] = {"backoff_max_s": 0.1, "displaced_after_s": 0.0}
        async with (
            transport("n2", ["n1", "n3"], store_id=b"of n2") as (other, _),
            transport("n3", ["n1", "n2"], store_id=b"of n3") as (another, _),
            transport("n1", store_id=b"right", **quick) as (right, _),
            transport("n1", store_id=b"wrong", **quick) as (wrong, _),
        ):
            right.on_displaced = reasons.append
            right.set_address("n3", ("127.0.0.1", port(another)))
            wrong.set_address("n2", ("127.0.0.1", port(other)))
            await eventually(lambda: other.connected("n1") and another.connected("n1"))
            await eventually(lambda: right._handshake._ever_accepted)
            right.set_address("n2", ("127.0.0.1", port(other)))
            await eventually(lambda: right.counters.refused.get("displaced", 0) >= 2)
            assert "n2 rejected this process" in right.describe_rejection() and not reasons
            assert another.connected("n1") and not wrong.describe_rejection()

    run(scenario())


def test_buffered_frames_are_not_delivered_after_drop(run: Run) -> None:
    """A node may drop a connection while it is handed frames of it: the rest of them is not delivered."""

    async def scenario() -> None:
        async with transport() as (one, node):
            raw = await Raw.dial(one)
            await raw.join()
            current = one.links["n2"].current
            assert current is not None
            node.on_frame = lambda: one.drop(current, "test", reset=False)
            raw.writer.write(frame(b"first") + frame(b"second") + frame(b"third"))
            assert await raw.closed()
            assert node.frames == [("n2", b"first")]
            await raw.close()

    run(scenario())


@pytest.mark.gate
def test_simultaneous_dials_yield_one_stable_connection(
    run: Run, authorities: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    at_once = asyncio.Event()

    async def nobody_has_a_head_start(self: TcpPeerTransport, link: Link) -> None:
        await at_once.wait()

    monkeypatch.setattr(TcpPeerTransport, "_wait_before_dialing", nobody_has_a_head_start)

    async def meet() -> None:
        ours = authorities["ours"]
        async with (
            transport("n1", ["n2"], make_contexts(ours, "n1")) as (one, node),
            transport("n2", ["n1"], make_contexts(ours, "n2")) as (other, other_node),
        ):
            introduce(one, other)
            at_once.set()
            await eventually(lambda: one.connected("n2") and other.connected("n1"))
            await eventually(lambda: len(one._connections) == len(other._connections) == 1)
            assert one.send("n2", b"x") and other.send("n1", b"y")
            one.flush()
            other.flush()
            await received(node, 1)
            await received(other_node, 1)
            assert node.heard == [("connected", "n2")] and other_node.heard == [("connected", "n1")]
        at_once.clear()

    async def scenario() -> None:
        for _ in range(8):
            await meet()

    run(scenario())


def test_simultaneous_dial_is_dropped_but_redial_replaces_connection(run: Run) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            first = await Raw.dial(one)
            await first.join()
            first.writer.write(bytes(4))  # the junior's first sign of life
            crossed = await Raw.dial(one, life=first.life)
            await crossed.hello()  # sent before the welcome on the first was seen
            assert await crossed.closed()
            await heard(node, [("connected", "n2")])
            after_a_loss = await Raw.dial(one, life=first.life)
            await after_a_loss.join(seen=first.name)
            await heard(node, [("connected", "n2"), ("given up", "n2"), ("connected", "n2")])
            assert await first.closed()
            for raw in (first, crossed, after_a_loss):
                await raw.close()

    run(scenario())


def test_lost_welcome_does_not_lock_peer_out(run: Run) -> None:
    async def scenario() -> None:
        async with transport(welcome_s=0.1, silence_s=60.0) as (one, node):
            lost = await Raw.dial(one)
            await lost.hello()
            await heard(node, [("connected", "n2")])
            current = one.links["n2"].current

            async def replaced() -> bool:
                again = await Raw.dial(one, life=lost.life)
                await again.hello()
                await again.close()
                return one.links["n2"].current is not current

            await eventually(replaced)
            await lost.close()

    run(scenario())


def test_higher_id_node_uses_connection_only_after_welcome_message(run: Run) -> None:
    """As a junior (n3), a connection is in use only when the senior said so; a second welcome is an error."""

    async def scenario() -> None:
        async with transport("n3", ["n1", "n2"]) as (one, node):
            raw = await Raw.dial(one)
            await raw.hello("n1")
            await eventually(lambda: any(connection.introduced for connection in one._connections))
            assert node.heard == [] and not one.connected("n1")
            raw.send(msgspec.msgpack.encode(handshake._Welcome()))
            raw.send(b"frame")
            await eventually(lambda: node.frames == [("n1", b"frame")])
            await raw.close()

    run(scenario())


@pytest.mark.parametrize("how", ["close", "reset"])
def test_remote_close_is_reported_as_reset(run: Run, how: str) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            raw = await Raw.dial(one)
            await raw.join()
            await eventually(lambda: node.heard == [("connected", "n2")])
            if how == "reset":
                raw.reset()
            else:
                await raw.close()
            await eventually(lambda: node.heard == [("connected", "n2"), ("reset", "n2")])
            assert not one.send("n2", b"x")

    run(scenario())


@pytest.mark.gate
def test_peer_silence_is_reported_once(run: Run) -> None:
    async def scenario() -> None:
        async with transport(doubt_s=0.15, sign_of_life_s=0.05) as (one, node):
            raw = await Raw.dial(one)
            await raw.join()
            await eventually(lambda: node.silences)
            await raw.reader.readexactly(10 * 4)  # signs of life: it goes on for a while
            assert node.silences == ["n2"]
            raw.send(b"")
            await eventually(lambda: node.silences == ["n2", "n2"])
            assert node.heard == [("connected", "n2")]
            await raw.close()

    run(scenario())


@pytest.mark.parametrize(
    ("slack_s", "silent_s", "signs", "doubted"),
    [
        (0, 0.1, 0, False), (0, 0.12, 1, False), (0, 0.41, 1, True),
        (0.15, 0.25, 0, False), (0.15, 0.27, 1, False), (0.15, 0.54, 1, False), (0.15, 0.56, 1, True),
        (float("inf"), 1.1, 0, False), (float("inf"), 1.12, 1, False),
    ],
)  # fmt: skip
async def test_idle_mode_delays_keepalives_and_silence_detection(slack_s, silent_s, signs, doubted) -> None:
    async with transport() as (one, node):
        raw = await Raw.dial(one)
        await raw.join()
        await eventually(lambda: one.connected("n2"))
        node.slack = slack_s
        connection = one.links["n2"].current
        sent = one.counters.bytes_sent
        node.silences.clear()
        connection.received_at = 100.0
        connection.sent_at = 100.0
        one._check_due_at = 100.0 + silent_s
        with mock.patch.object(one, "loop", mock.Mock(time=lambda: 100.0 + silent_s)):
            one._check_peers()
        assert (one.counters.bytes_sent - sent, bool(node.silences)) == (4 * signs, doubted)
        await raw.close()


async def test_late_heartbeat_reschedules_peer_check_timer() -> None:
    """Otherwise one late heartbeat would leave the process waking up twenty times a second, forever."""
    async with transport(peers=["n2"]) as (one, node):
        raw = await Raw.dial(one)
        await raw.join()
        await eventually(lambda: one.connected("n2"))
        node.slack = 0.15
        now_s = one.loop.time() + 1
        with mock.patch.object(one, "loop", mock.Mock(time=lambda: now_s)) as loop:
            one._check_peers()
            one.on_activity(now_s)
        assert [call.args[0] for call in loop.call_later.call_args_list] == pytest.approx([0.05, 0.26])
        await raw.close()


def test_silent_peer_is_disconnected(run: Run) -> None:
    async def scenario() -> None:
        async with transport(silence_s=0.3, sign_of_life_s=0.1) as (one, node):
            raw = await Raw.dial(one)
            await raw.join()
            assert await raw.reader.readexactly(4) == bytes(4)  # our own sign of life
            assert await raw.closed()
            assert node.heard == [("connected", "n2"), ("given up", "n2")]
            assert node.frames == [] and one.counters.dropped == {"silent": 1}
            await raw.close()

    run(scenario())


def test_a_peer_that_does_not_read_is_dropped_and_memory_stays_bounded(run: Run) -> None:
    async def scenario() -> None:
        async with transport(queue_bytes_max=4 << 20) as (one, node):
            raw = await Raw.dial(one)
            await raw.join()
            raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
            current = one.links["n2"].current
            assert current is not None and current.transport is not None
            body = bytes(100_000)
            accepted = 0
            while one.send("n2", body):
                accepted += 1
                one.flush()
                await asyncio.sleep(0)
                assert current.queue_bytes <= 4 << 20
                assert current.transport.get_write_buffer_size() <= 3 << 20
                assert accepted < 1_000
            assert not one.connected("n2") and current.queue_bytes == 0
            assert node.heard == [("connected", "n2")]  # not from inside send
            await eventually(lambda: node.heard[-1] == ("given up", "n2"))
            raw.reset()

    run(scenario())


# ---- strangers -------------------------------------------------------------------------------------------------------


async def turned_away(one: TcpPeerTransport, node: Node, raw: Raw, reason: str) -> None:
    assert await raw.closed()
    await eventually(lambda: one.counters.refused.get(reason, 0) == 1, what=f"{reason}: {one.counters.refused}")
    assert node.heard == [] and node.frames == []
    assert not one._pending_handshakes
    await raw.close()


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (struct.pack(">I", 1 << 30), "oversized"),
        (struct.pack(">I", 1_025), "oversized"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "oversized"),
        (b"\xff" * 100_000, "oversized"),
        (frame(b"garbage"), "garbage"),
        (frame(msgspec.msgpack.encode({"type": "hello"})), "garbage"),
        (frame(msgspec.msgpack.encode({"type": "other"})), "garbage"),
        (frame(msgspec.msgpack.encode(handshake._Welcome())), "garbage"),
        (frame(b"\x80\x04\x8c\x05posix\x94\x8c\x06system\x94\x93\x94\x8c\x04true\x94\x85\x94R\x94."), "garbage"),
    ],
)
def test_garbage_closes_only_its_connection(run: Run, sent: bytes, reason: str) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            raw = await Raw.dial(one)
            raw.writer.write(sent)
            await turned_away(one, node, raw, reason)
            good = await Raw.dial(one)
            await good.join()
            await eventually(lambda: node.heard == [("connected", "n2")])
            await good.close()

    run(scenario())


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"magic": "another"}, "garbage"),
        ({"version": 2}, "version"),
        ({"cluster_id": "cluster-b"}, "cluster"),
        ({"node_id": "n1"}, "own"),
        ({"node_id": "n9"}, "unknown"),
        ({"voters": ("n1", "n2")}, "voters"),
        ({"nonce": b"of another connection"}, "garbage"),
    ],
)
def test_foreign_peer_is_rejected(
    run: Run, caplog: pytest.LogCaptureFixture, changes: dict[str, Any], reason: str
) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            for count in range(1, 4):
                raw = await Raw.dial(one)
                await raw.hello(**changes)
                assert await raw.closed()
                await raw.close()
                await refused(one, reason, count)
            assert node.heard == []

    run(scenario())
    assert len([r for r in caplog.records if r.message.startswith("rejected")]) == 1  # others must not fill our disk


def test_each_side_learns_the_version_of_the_other(run: Run) -> None:
    async def scenario() -> None:
        async with transport("n1") as (one, node), transport("n2", ["n1", "n3"]) as (other, second):
            node.tells = Introduction(level=2, release="0.2.0", protocols=(1, 2), common_level=1, common_for_ms=70)
            introduce(one, other)
            await eventually(lambda: node.told and second.told)
            assert (node.told, second.told) == ({"n2": SILENT_RELEASE}, {"n1": node.tells})

    run(scenario())


@pytest.mark.parametrize("release", ["0.1.0", "0.8.0"])
def test_peer_below_oldest_level_is_rejected_but_its_history_counts(
    run: Run, caplog: pytest.LogCaptureFixture, release: str
) -> None:
    """Both share a protocol with this node. The Hello of 0.1.0 has no introduction."""
    older = Introduction(level=8, release="0.8.0", protocols=(1, 4), has_entries=True)

    async def scenario() -> None:
        async with transport(oldest_level=9) as (one, node):
            node.tells = Introduction(level=10, release="0.10.0", protocols=(1, 4))
            raw = await Raw.dial(one)
            hello = msgspec.msgpack.decode(await raw.read()) | {"node_id": "n2", "life": raw.life, "about": older}
            assert hello["version"] == 1
            if release == "0.1.0":
                del hello["about"]
            raw.send(msgspec.msgpack.encode(hello))
            await refused(one, "version", 1)
            assert node.heard == [] and node.introduced == {"n2": hello.get("about", SILENT_RELEASE)}
            await raw.close()

            raw = await Raw.dial(one)
            await raw.join(about=msgspec.structs.replace(older, level=9, release="0.9.0"))
            await heard(node, [("connected", "n2")])
            await raw.close()

    run(scenario())
    assert f"n2 runs {release} at feature level" in caplog.text
    assert "below 9. If most nodes are that old" in caplog.text and "upgrade.md#from-an-older-release" in caplog.text


def test_incompatible_releases_reject_each_other_by_name(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with transport("n1") as (one, node), transport("n2", ["n1", "n3"]) as (other, second):
            node.tells = Introduction(release="0.9.0", protocols=(3, 4))
            introduce(one, other)
            await refused(one, "version", 1)
            await refused(other, "version", 1)
            assert node.heard == second.heard == []

    run(scenario())
    said = [record.message for record in caplog.records if "runs release" in record.message]
    assert len(said) == 2
    assert all("0.9.0" in words and "0.1.0" in words and "upgrade n2" in words for words in said), said


def test_largest_hello_message_fits_size_limit_of_first_release(run: Run) -> None:
    """The longest names, the largest cluster, and numbers of any size."""

    async def scenario() -> None:
        names = [f"{number}" * 64 for number in range(7)]
        async with transport(names[0], names[1:], cluster_id="c" * 64, store_id=bytes(16), incarnation=1 << 62,
                             continues=1 << 62) as (one, node):  # fmt: skip
            node.tells = Introduction(level=1 << 16, release="9" * RELEASE_LENGTH_MAX, protocols=(1 << 16, 1 << 17),
                                      common_level=1 << 16, common_for_ms=1 << 40)  # fmt: skip
            raw = await Raw.dial(one)
            assert len(await raw.read()) <= HELLO_BYTES_MAX == 1_024
            await raw.close()

    run(scenario())


def test_address_of_wrong_node_does_not_connect(run: Run) -> None:
    async def scenario() -> None:
        async with transport("n2", ["n1", "n3"]) as (other, _), transport("n1") as (one, node):
            one.set_address("n3", ("127.0.0.1", port(other)))
            await eventually(lambda: one.counters.refused.get("other", 0) > 0)
            assert node.heard == []
            one.set_address("n3", ("127.0.0.1", port(one)))
            await eventually(lambda: one.counters.refused.get("own", 0) > 0)

    run(scenario())


def test_frame_limit_applies_after_handshake(run: Run) -> None:
    async def scenario() -> None:
        async with transport(frame_bytes_max=1_000_000) as (one, node):
            raw = await Raw.dial(one)
            await raw.join()
            raw.writer.write(frame(bytes(1_000_000)) + struct.pack(">I", 1_000_001))
            assert await raw.closed()
            assert [len(body) for _, body in node.frames] == [1_000_000]
            assert one.counters.refused == {"oversized": 1}  # silence would end it, too
            await eventually(lambda: node.heard == [("connected", "n2"), ("given up", "n2")])
            await raw.close()

    run(scenario())


def test_incomplete_handshake_times_out(run: Run) -> None:
    """A connection that says nothing, and one that says half of it byte by byte."""

    async def scenario() -> None:
        async with transport(introduction_timeout_s=0.3) as (one, node):
            silent = await Raw.dial(one)
            slow = await Raw.dial(one)
            slow.writer.write(b"\x00\x00")
            assert await silent.closed() and await slow.closed()
            assert one.counters.refused == {"timeout": 2} and node.heard == []
            await silent.close()
            await slow.close()

    run(scenario())


@pytest.mark.gate
def test_unauthenticated_connections_do_not_crowd_out_peers(run: Run, authorities: dict[str, Path]) -> None:
    async def scenario() -> None:
        ours = authorities["ours"]
        async with transport(tls=make_contexts(ours, "n1"), strangers_max=5) as (one, node):
            crowd = []
            for _ in range(40):
                crowd.append(await asyncio.open_connection("127.0.0.1", port(one)))
                assert len(one._pending_handshakes) <= 6
            await eventually(lambda: one.counters.refused.get("crowded", 0) >= 35)
            assert len(one._connections) <= 6
            raw = await Raw.dial(one, make_contexts(ours, "n2")[1])
            await raw.join()
            await eventually(lambda: node.heard == [("connected", "n2")])
            await raw.close()
            for _, writer in crowd:
                writer.transport.abort()

    run(scenario())


# ---- certificates ----------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_certificate_from_another_ca_is_rejected_both_ways(run: Run, authorities: dict[str, Path]) -> None:
    async def scenario() -> None:
        ours = authorities["ours"]
        theirs = authorities["another authority"]
        async with (
            transport("n1", ["n2"], make_contexts(ours, "n1")) as (one, node),
            transport("n2", ["n1"], make_contexts(theirs, "n2")) as (other, other_node),
        ):
            introduce(one, other)
            for each in (one, other):
                await refused(each, "tls", 3)
            assert node.heard == other_node.heard == []

    run(scenario())


@pytest.mark.gate
def test_certificate_of_another_node_or_cluster_is_rejected(
    run: Run, authorities: dict[str, Path], tmp_path: Path
) -> None:
    """The authority is right, the name is not: n3 says that it is n2, and a node of another cluster that it is ours."""
    ours = authorities["ours"]
    key = issue.load_key(ours / "ca.key")
    assert key is not None
    authority = issue.CertificateAuthority(issue.load_certificates(ours / "ca.pem")[0], key, ())
    theirs = issue.Member(issue._names(contexts.identity_uri("cluster-b", "n2")), issue._OF_NODES)
    issue._member(tmp_path, authority, "n2", theirs, 90, 30, datetime.datetime.now(datetime.UTC))
    (tmp_path / "ca.pem").write_bytes((ours / "ca.pem").read_bytes())

    async def scenario() -> None:
        async with transport(tls=make_contexts(ours, "n1")) as (one, node):
            for count, tls in enumerate(
                (make_contexts(ours, "n3"), make_contexts(tmp_path, "n2", "cluster-b")), start=1
            ):
                raw = await Raw.dial(one, tls[1])
                await raw.hello("n2")
                assert await raw.closed()
                await refused(one, "certificate", count)
                await raw.close()
            assert node.heard == [] and one.counters.refused == {"certificate": 2}

    run(scenario())


def test_peer_without_certificate_or_tls_is_rejected(run: Run, authorities: dict[str, Path]) -> None:
    async def scenario() -> None:
        async with transport(tls=make_contexts(authorities["ours"], "n1")) as (one, node):
            bare = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            bare.check_hostname = False
            bare.verify_mode = ssl.CERT_NONE
            try:
                raw = await Raw.dial(one, bare)
            except (ssl.SSLError, ConnectionError):
                pass  # TLS 1.2 would tell it here, TLS 1.3 at the first read
            else:
                await raw.closed()
                await raw.close()
            await eventually(lambda: one.counters.refused == {"tls": 1})
            plain = await Raw.dial(one)
            plain.writer.write(frame(b"hello"))
            assert await plain.closed()
            await plain.close()
            await eventually(lambda: one.counters.refused == {"tls": 2})
            assert node.heard == []

    run(scenario())


@pytest.mark.gate
def test_renewed_certificates_apply_to_new_connections(run: Run, authorities: dict[str, Path]) -> None:
    async def scenario() -> None:
        ours = authorities["ours"]
        theirs = authorities["another authority"]
        async with transport(tls=make_contexts(ours, "n1")) as (one, node):
            before = await Raw.dial(one, make_contexts(ours, "n2")[1])
            await before.join()
            one.use_tls(*make_contexts(theirs, "n1"))
            after = await Raw.dial(one, make_contexts(theirs, "n3")[1])
            await after.join("n3")
            before.send(b"still here")
            await eventually(lambda: node.frames == [("n2", b"still here")])
            assert node.heard == [("connected", "n2"), ("connected", "n3")]
            await before.close()
            await after.close()

    run(scenario())


def test_transport_and_tls_agree_on_identity_uri() -> None:
    assert identity_uri("cluster-a", "n1") == contexts.identity_uri("cluster-a", "n1") == "tenure://cluster-a/n1"
    assert identity_uri("a/b c", "n?") == contexts.identity_uri("a/b c", "n?") == "tenure://a%2Fb%20c/n%3F"


# ---- settings that are refused, dials that lead nowhere --------------------------------------------------------------


def settings(**changes: Any) -> TransportSettings:
    base = TransportSettings(
        cluster_id="cluster-a", node_id="n1", listen=("127.0.0.1", 0), peers={"n2": ("127.0.0.1", 1)}, insecure=True
    )
    return msgspec.structs.replace(base, **changes)


async def test_plaintext_is_opt_in_and_loopback_only(authorities: dict[str, Path]) -> None:
    with pytest.raises(TransportError, match="mutual TLS"):
        TcpPeerTransport(settings(insecure=False))
    with pytest.raises(TransportError, match="loopback only"):
        TcpPeerTransport(settings(listen=("0.0.0.0", 0))).open()
    with pytest.raises(TransportError, match="require certificates"):
        lax = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        lax.check_hostname = False
        lax.verify_mode = ssl.CERT_NONE
        TcpPeerTransport(settings(), make_contexts(authorities["ours"], "n1")[0], lax)
    with pytest.raises(TransportError, match="its own peer"):
        TcpPeerTransport(settings(node_id="n2"))


def test_plaintext_is_not_dialled_beyond_loopback(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with transport() as (one, _):
            one.set_address("n2", ("192.0.2.1", 4_000))
            await eventually(lambda: "192.0.2.1 is not a loopback address" in caplog.text)

    run(scenario())


async def test_unavailable_listen_address_is_reported_clearly(authorities: dict[str, Path]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = taken.getsockname()
        with pytest.raises(TransportError, match=rf"127.0.0.1:{address[1]}.*in use.*peer_listen"):
            TcpPeerTransport(settings(listen=address)).open()
    with pytest.raises(TransportError, match="cannot listen"):
        TcpPeerTransport(settings(listen=("192.0.2.1", 0)), *make_contexts(authorities["ours"], "n1")).open()


@pytest.fixture
def black_hole() -> Iterator[tuple[str, int]]:
    """An address where connecting takes for ever: the queue of a listener that accepts nobody is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener:
        address = listener.getsockname()
        waiting = []
        for _ in range(4):
            sock = socket.socket()
            sock.setblocking(False)
            sock.connect_ex(address)
            waiting.append(sock)
        yield address
        for sock in waiting:
            sock.close()


def test_dial_times_out_and_retries(run: Run, black_hole: tuple[str, int]) -> None:
    async def scenario() -> None:
        times = {"connect_timeout_s": 0.1, "silence_s": 60.0}  # after silence_s the kernel would give up, too
        async with transport("n1", ["n2"], **times) as (one, _), transport("n2", ["n1"]) as (other, _):
            one.set_address("n2", black_hole)
            failed = one.counters.dials_failed
            await eventually(lambda: one.counters.dials_failed >= failed + 2)
            one.set_address("n2", ("127.0.0.1", port(other)))
            await eventually(lambda: one.connected("n2"))

    run(scenario())


@contextlib.asynccontextmanager
async def resetting() -> AsyncIterator[int]:
    """The port of a listener that resets every connection at once."""
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)

    async def reset_all() -> None:
        while True:
            sock, _ = await asyncio.get_running_loop().sock_accept(listener)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.close()

    task = asyncio.create_task(reset_all())
    try:
        yield listener.getsockname()[1]
    finally:
        task.cancel()
        await asyncio.wait({task})
        listener.close()


@pytest.mark.slow
@pytest.mark.parametrize("protected", [True, False])
def test_a_dial_that_is_reset_closes_its_own_descriptor_and_no_other(
    run: Run, authorities: dict[str, Path], protected: bool
) -> None:
    tls = make_contexts(authorities["ours"], "n1") if protected else None
    opened: list[int] = []
    quiet = socket.create_server(("127.0.0.1", 0))
    silent: list[socket.socket] = []

    async def scenario() -> None:
        quick: dict[str, Any] = {"backoff_min_s": 0.001, "backoff_max_s": 0.002}
        async with resetting() as at, transport(peers=["n2"], tls=tls, **quick) as (one, _):
            one.set_address("n2", ("127.0.0.1", at))
            counters = one.counters
            for _ in range(60):
                ended = counters.dials_failed + sum(counters.refused.values())
                await eventually(lambda: counters.dials_failed + sum(counters.refused.values()) > ended)  # noqa: B023
                opened.append(os.open(os.devnull, os.O_RDONLY))  # takes the lowest number that is free
            # A dial that is cancelled in the very moment in which it is reset leaves a word of that in the loop. So the
            # transport is closed while it waits for somebody who says nothing.
            one.set_address("n2", quiet.getsockname())
            met, _ = await asyncio.get_running_loop().sock_accept(quiet)
            silent.append(met)

    quiet.setblocking(False)
    try:
        run(scenario())
    finally:
        gc.collect()
        for sock in (quiet, *silent):
            sock.close()
        for descriptor in opened:
            os.close(descriptor)  # raises when somebody has closed it before


def test_a_name_that_does_not_exist_is_only_a_failed_dial(run: Run) -> None:
    async def scenario() -> None:
        async with transport() as (one, _):
            for name in ("does-not-exist.invalid", "a..b", "x" * 300):
                failed = one.counters.dials_failed
                one.set_address("n2", (name, 1))
                await dials_failed(one, failed + 3)

    run(scenario())


def test_dial_timeout_is_logged_with_a_reason(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with transport() as (one, _):
            with patch.object(one.loop, "sock_connect", side_effect=TimeoutError):
                one.set_address("n2", ("127.0.0.1", 1))
                await dials_failed(one, 1)

    run(scenario())
    assert "cannot reach n2 at 127.0.0.1:1: no answer within 2 s" in caplog.text


def test_listener_survives_descriptor_exhaustion(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with transport() as (one, node):
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            highest = max(int(name) for name in os.listdir("/dev/fd"))
            raw_socket = socket.socket()  # the descriptor that the dial needs
            raw_socket.setblocking(False)
            hoard = []
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 8, hard))
            try:
                with contextlib.suppress(OSError):
                    while True:
                        hoard.append(os.open("/dev/null", os.O_RDONLY))
                await asyncio.get_running_loop().sock_connect(raw_socket, ("127.0.0.1", port(one)))
                await eventually(lambda: ("accept", "") in one._logged_at)
            finally:
                for descriptor in hoard:
                    os.close(descriptor)
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            reader, writer = await asyncio.open_connection(sock=raw_socket)
            raw = Raw(reader, writer)
            await raw.join()
            await eventually(lambda: node.heard == [("connected", "n2")])
            await raw.close()

    run(scenario())


def test_a_connection_that_is_accepted_as_the_transport_stops_is_closed(run: Run) -> None:
    """However many steps the loop has made since somebody connected."""

    async def scenario() -> None:
        for steps in range(8):
            async with transport() as (one, _):
                theirs = socket.create_connection(("127.0.0.1", port(one)))
                for _ in range(steps):
                    await asyncio.sleep(0)
            theirs.setblocking(False)
            with contextlib.suppress(ConnectionError):
                while await asyncio.get_running_loop().sock_recv(theirs, 1_024):
                    pass  # our introduction; then the end
            theirs.close()

    run(scenario())
    gc.collect()  # a socket that nobody has closed is an error when it is collected


def test_handshake_cancelled_before_start_closes_socket(run: Run) -> None:
    async def scenario() -> None:
        async with transport() as (one, _):
            accepted, theirs = socket.socketpair()
            one._start_inbound(accepted)
            ((connection, greeting),) = one._pending_handshakes.items()
            greeting.cancel()
            await eventually(greeting.done)
            await eventually(lambda: connection not in one._connections)
            assert accepted.fileno() == -1
            theirs.close()

    run(scenario())


@pytest.fixture
def no_dials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TcpPeerTransport, "_dial_forever", AsyncMock())


@pytest.mark.usefixtures("no_dials")
async def test_stopping_sends_the_frames_that_are_still_queued() -> None:
    async with transport() as (one, node):
        raw = await Raw.dial(one)
        await raw.join()
        await heard(node, [("connected", "n2")])
        one.send("n2", b"last words")
        await one.stop(grace_s=30)
        assert await raw.read() == b"last words"
        await raw.close()


@pytest.mark.usefixtures("no_dials")
@pytest.mark.parametrize(("stable_s", "failures"), [(0, 0), (3_600, 5)])
async def test_only_a_connection_that_lasted_resets_the_backoff(stable_s: float, failures: int) -> None:
    async with transport(stable_s=stable_s) as (one, node):
        raw = await Raw.dial(one)
        await raw.join()
        await heard(node, [("connected", "n2")])
        link = one.links["n2"]
        link.failures = 5
        one.drop(link.current, "reset", reset=True)
        assert link.failures == failures
        await raw.close()


async def test_warning_reports_number_of_suppressed_repeats(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with transport(peers=()) as (one, _):
        for interval_s in (0, 3_600, 3_600, 3_600, 0, 0):
            monkeypatch.setattr(transport_module, "_LOG_INTERVAL_S", interval_s)
            one.warn("garbage", "n2", "bad data")
    assert caplog.messages == ["bad data", "bad data (3 more like this)", "bad data"]


@pytest.mark.usefixtures("no_dials")
async def test_a_member_that_is_removed_is_disconnected() -> None:
    async with transport() as (one, node):
        peers = {name: await Raw.dial(one) for name in ("n2", "n3")}
        for name, raw in peers.items():
            await raw.join(name)
        await eventually(lambda: len(node.heard) == 2)
        one.set_contacts(Contacts({"n2": ""}, ("n1", "n2", "n3"), 5, 5), {})
        assert (one.connected("n2"), one.connected("n3")) == (True, False)
        for raw in peers.values():
            await raw.close()
