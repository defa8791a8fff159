"""Waits outside the stream start a few at a time, so that the I/O thread stays free for the session."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session

pytestmark = pytest.mark.process

CROWD = 1_000
WAITS = {
    "result": lambda client: client.wait_for_result("job", key="key", timeout=None),
    "limit": lambda client: client.limit("limit").take(),
    "observer": lambda client: anext(client.observe("lease")),
    "watch": lambda client: anext(client.watch(1)),
}


@pytest.mark.parametrize("kind", WAITS)
async def test_release_is_sent_before_most_waits_start(client, kind):
    lease = await client.acquire(f"lease-{kind}")
    started_before_release = []
    outgoing = Session.outgoing

    def note_release(session, loop_time):
        message = outgoing(session, loop_time)
        if message and any(each.HasField("release_lease") for each in message.operations):
            started_before_release.append(channel.call_count)
        return message

    # On the I/O thread, the order does not depend on how threads are scheduled.
    async def release_behind_crowd():
        waits = [asyncio.ensure_future(WAITS[kind](client)) for _ in range(CROWD)]
        await asyncio.sleep(0)
        await lease.release()
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)

    with (
        patch.object(Session, "outgoing", note_release),
        patch.object(Connection, "channel", autospec=True, side_effect=Connection.channel) as channel,
    ):
        await client._connection.io_thread.run_async(release_behind_crowd)
    assert 0 < started_before_release[0] < CROWD / 2
