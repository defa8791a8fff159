"""A slow reconnect costs no session, unless a sidecar may really have started the grace period (requirement 10)."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import tenure
from tenure._session.connection import connection as connection_module
from tenure._session.connection.connection import TAKEN_OVER, Connection
from tenure._session.connection.stream import Stream

from tests.client.double import double
from tests.client.timed import connected, settle
from tests.support.waiting import eventually


@pytest.mark.parametrize(("rule", "cut"), [("TTL", False), ("GRACE", True)])
async def test_unanswered_attach_is_harmless(server, clock, monkeypatch, rule, cut):
    """The end of the used stream still follows its own rule."""
    server.disconnect_rule = f"DISCONNECT_RULE_{rule}"
    async with connected(server, clock) as client:
        lease = await client.acquire("report")
        monkeypatch.setattr(Connection, "_dial_timeout", lambda _: 0.1)
        server.mute = True
        server.break_streams()
        await eventually(lambda: len(server.attaches) >= 3)
        clock.now += 1
        assert lease.valid != cut
        server.mute = False


@pytest.mark.parametrize(("dialed", "cut"), [(2, False), (1, True)])
def test_only_own_unused_stream_takes_over_harmlessly(connection, dialed, cut):
    session = connection._carried = connection.session
    session.streams = dialed
    stream = connection._stream = Mock(generation=1, error=tenure.ConnectError("ended", reason=TAKEN_OVER))
    connection._on_stream_end(stream)
    assert session.validity.cut == cut


async def test_end_of_superseded_stream_is_ignored(server, clock, monkeypatch):
    supersede = Stream.supersede

    def end_before_adoption(stream):
        supersede(stream)
        stream._end()

    monkeypatch.setattr(Stream, "supersede", end_before_adoption)
    async with connected(server, clock) as client:
        lease = await client.acquire("report")
        connection = client._connection
        first = connection._stream
        connection.session._keep_alives.sent_at[0] = clock.now - 4
        connection.session.confirmed_at = clock.now - 8
        connection.session.answered_at = clock.now - 8
        connection.io_thread.post(connection._tick)
        await eventually(lambda: connection._stream is not first)
        await settle(client)
        assert lease.remaining() > 10


async def test_exit_is_noticed_while_another_sidecar_is_slow(server, folder, monkeypatch):
    monkeypatch.setattr(connection_module, "DEATH_NOTICED_WITHIN", 2)
    monkeypatch.setattr(Connection, "_dial_timeout", lambda _: 600)
    (folder / "b").mkdir()
    async with (
        double(folder / "b") as slow,
        tenure.connect([server.address, slow.address], ttl_ms=600_000, disconnect_grace_ms=60_000) as client,
    ):
        slow.mute = True
        lease = await client.acquire("report")
        client._connection._dials = 1
        await server.stop()
        await eventually(lambda: slow.attaches and lease.remaining() > 60)
