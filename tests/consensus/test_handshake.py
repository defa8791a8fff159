"""Rules at the top of handshake.py that depend on the order of frames. The connections here have no sockets."""

from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from sidecar.consensus import handshake
from sidecar.consensus.connection import Connection, TransportSettings
from sidecar.consensus.members import Contacts
from sidecar.consensus.ports import Introduction
from sidecar.consensus.transport import TcpPeerTransport
from tests.consensus.test_transport import Node, frame
from tests.support.waiting import eventually

FOUNDERS = ("n1", "n2", "n3")
SENIOR = "n1"
JUNIOR = "n3"


@pytest.fixture
async def one():
    """The transport of n2. It neither listens nor dials."""
    peers = dict.fromkeys((SENIOR, JUNIOR), ("settings.invalid", 1))
    settings = TransportSettings(
        cluster_id="a", node_id="n2", listen=("127.0.0.1", 0), peers=peers, insecure=True, displaced_after_s=0
    )
    made = TcpPeerTransport(settings)
    made._dial_forever = AsyncMock()
    made.on_displaced = Mock()
    made.start(Node())
    yield made
    await made.stop()


def hear(connection, message):
    connection.data_received(frame(msgspec.msgpack.encode(message)))


def said(connection):
    written = [call.args[0][4:] for call in connection.transport.write.call_args_list]
    return [handshake._decode(body) for body in written if body]


def meet(one, peer, dialed=False, **changes):
    """A new connection on which the peer has said its Hello."""
    connection = Connection(one, one.links[peer] if dialed else None)
    connection.connection_made(Mock())
    fields = {"magic": handshake._MAGIC, "version": handshake.VERSION, "cluster_id": "a", "life": b"first", "seen": b""}
    hear(connection, handshake._Hello(node_id=peer, nonce=connection.nonce, **fields | changes))
    return connection


async def test_hello_message_identifies_last_accepted_connection(one):
    lost = meet(one, SENIOR)
    hear(lost, handshake._Welcome())
    lost.connection_lost(None)
    assert said(meet(one, SENIOR, dialed=True))[0].seen == lost.nonce


async def test_first_duplicate_node_to_complete_handshake_is_kept(one):
    first = meet(one, SENIOR, store=b"first")
    second = meet(one, SENIOR, store=b"second")
    hear(first, handshake._Welcome())
    hear(second, handshake._Welcome())
    assert (first.dead, second.dead, said(second)[-1]) == (False, True, handshake._Rejected())


@pytest.mark.parametrize(
    ("we_are_empty", "our_roster", "it_is_empty", "its_roster", "let_in"),
    [
        (False, 5, True, 0, True),
        (True, 0, False, 5, True),
        (False, 5, False, 0, False),
        (False, 0, False, 5, False),
        (True, 0, True, 0, False),
    ],
)
async def test_voter_list_may_differ_only_when_empty_node_joins(
    one, we_are_empty, our_roster, it_is_empty, its_roster, let_in
):
    one.is_empty = lambda: we_are_empty
    one.set_contacts(Contacts({JUNIOR: ""}, FOUNDERS, our_roster), {})
    meet(one, JUNIOR, voters=("n2", "n3"), joins=it_is_empty, about=Introduction(roster_index=its_roster))
    assert one.connected(JUNIOR) == let_in


async def test_non_member_is_rejected_with_reason(one):
    one.set_contacts(Contacts({SENIOR: ""}, FOUNDERS, 5, 5), {})
    assert said(meet(one, JUNIOR))[-1] == handshake._Rejected(no_member=True)


@pytest.mark.parametrize("no_member", [False, True])
async def test_rejected_node_keeps_running_if_it_may_be_added(one, no_member):
    hear(meet(one, SENIOR, dialed=True), handshake._Rejected(no_member=no_member))
    assert one.on_displaced.called != no_member


async def test_dials_alternate_between_roster_and_configured_addresses(one, monkeypatch):
    monkeypatch.setattr(one._lookups, "addresses", looked_up := AsyncMock(return_value=[]))
    one.set_contacts(Contacts({JUNIOR: ""}, FOUNDERS, 5), {JUNIOR: ("roster.invalid", 1)})
    link = one.links[JUNIOR]
    for _ in range(4):
        link.failures += 1
        await one._dial(link)
    assert [call.args[0] for call in looked_up.call_args_list] == ["roster.invalid", "settings.invalid"] * 2


async def test_a_rejection_is_not_reported_as_a_crash_of_the_peer(one):
    """A reset would make a follower start an election at once."""
    hear(meet(one, JUNIOR, dialed=True), handshake._Rejected())
    await eventually(lambda: len(one._events.of(JUNIOR)) == 2)
    assert one._events.of(JUNIOR) == ["connected", "given up"]
