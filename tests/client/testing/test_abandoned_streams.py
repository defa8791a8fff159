"""Clients that leave while the fake sidecar is sending to them."""

from __future__ import annotations

import asyncio
import logging
import threading

import grpc
import pytest
from tenure.v1 import session_pb2, session_pb2_grpc

from tests.support.waiting import eventually

STREAMS = 500


async def abandon_stream(server, request_id):
    """Open a session, and close its channel while pushes are on their way."""
    async with grpc.aio.insecure_channel(server.address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        call = session_pb2_grpc.SessionServiceStub(channel).Connect()
        await call.write(session_pb2.ConnectRequest(attach={"open": {"request_id": request_id}}))
        session = server.sessions[(await call.read()).attached.session.session_id]
        for _ in range(200):
            server.tell(session.session_id, step_down=session_pb2.StepDown(name="poller"))
        await call.read()
    await eventually(lambda: session.stream is None)


@pytest.fixture
async def other_loops(server):
    """Three more event loops that use gRPC.

    All loops take events from one queue, so a failed write can then be reported before the end of its call.
    """
    finished = threading.Event()

    async def hold_channel():
        async with grpc.aio.insecure_channel(server.address):
            await asyncio.to_thread(finished.wait)

    loops = asyncio.gather(*(asyncio.to_thread(asyncio.run, hold_channel()) for _ in range(3)))
    yield
    finished.set()
    await loops


@pytest.mark.slow
@pytest.mark.usefixtures("other_loops")
async def test_abandoned_streams_log_no_error(server, caplog):
    for number in range(STREAMS):
        await abandon_stream(server, str(number))
    assert not [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]
