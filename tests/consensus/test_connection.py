"""One connection between nodes, without a socket."""

from unittest.mock import Mock

import msgspec

from sidecar.consensus.connection import Connection
from tests.consensus.test_handshake import JUNIOR, meet, one
from tests.consensus.test_transport import frame

__all__ = ["one"]


async def test_new_transport_counters_are_zero(one):
    assert not any(msgspec.structs.astuple(one.counters))


async def test_keepalive_marks_connection_accepted_only_after_handshake(one):
    stranger = Connection(one, None)
    welcomed = meet(one, JUNIOR)
    stranger.connection_made(Mock())
    for connection in (stranger, welcomed):
        connection.data_received(frame(b""))
    assert (stranger.accepted, welcomed.accepted) == (False, True)
