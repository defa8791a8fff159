"""Connections that are quiet stay, and those whose other end is dead are noticed: HTTP/2, frame by frame."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

import grpc
import pytest
from tenure._session.connection import addresses
from tenure.v1 import lease_pb2, lease_pb2_grpc

from sidecar.services.calls.wire import WINDOW_BYTES
from sidecar.services.registration import SERVER_OPTIONS

SETTINGS = 4
PING = 6
GOAWAY = 7
ACKNOWLEDGED = 1
INITIAL_WINDOW_SIZE = 4
NOTICED_WITHIN_MS = 30_000
TIMES = ("grpc.keepalive_time_ms", "grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms")


def frame(kind: int, flags: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + bytes(4) + payload


async def read(reader: asyncio.StreamReader) -> tuple[int, int, bytes]:
    """Kind, flags and payload of the next frame; IncompleteReadError at the end of the connection."""
    head = await reader.readexactly(9)
    return head[3], head[4], await reader.readexactly(int.from_bytes(head[:3]))


def hundredfold(options: Sequence[tuple[str, int | str]]) -> Mapping[str, int | str]:
    """The options of the product, but everything that has to do with a dead peer happens a hundred times as soon."""
    return {name: int(value) // 100 if name in TIMES else value for name, value in options}


@asynccontextmanager
async def connected(
    options: Mapping[str, int | str],
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """A client of another make, at a server with these options."""
    server = grpc.aio.server(options=list(options.items()))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS) + frame(SETTINGS, ACKNOWLEDGED))
    try:
        async with asyncio.timeout(20):
            yield reader, writer
    finally:
        writer.close()
        await server.stop(0)


async def test_frequent_client_pings_are_allowed() -> None:
    async with connected(dict(SERVER_OPTIONS)) as (reader, writer):
        for number in range(100):
            writer.write(frame(PING, payload=number.to_bytes(8)))
        answered = 0
        while answered < 100:
            kind, flags, payload = await read(reader)
            assert kind != GOAWAY, payload
            answered += (kind, flags) == (PING, ACKNOWLEDGED)


async def test_flow_control_window_is_fixed_and_small() -> None:
    options = dict(SERVER_OPTIONS)
    assert options["grpc.http2.bdp_probe"] == 0
    async with connected(options) as (reader, writer):
        announced = {}
        for _ in range(2):  # the second round trip would reveal a correction of the first settings
            writer.write(frame(PING, payload=bytes(8)))
            while (found := await read(reader))[:2] != (PING, ACKNOWLEDGED):
                if found[:2] == (SETTINGS, 0):
                    announced.update(struct.iter_unpack(">HI", found[2]))
        assert announced[INITIAL_WINDOW_SIZE] == WINDOW_BYTES


async def test_dead_client_is_detected() -> None:
    async with connected(hundredfold(SERVER_OPTIONS)) as (reader, _):
        kinds = []
        with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
            while True:
                kinds.append((await read(reader))[0])
        assert kinds[-2:] == [PING, GOAWAY]


async def test_dead_sidecar_is_detected() -> None:
    async def deaf(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(frame(SETTINGS) + frame(SETTINGS, ACKNOWLEDGED))
        await reader.read(-1)
        writer.close()
        await writer.wait_closed()
        left.set()

    left = asyncio.Event()

    async with await asyncio.start_server(deaf, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        options = list(hundredfold(addresses.CHANNEL_OPTIONS).items())
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await lease_pb2_grpc.LeaseServiceStub(channel).GetLease(lease_pb2.GetLeaseRequest(), timeout=20)
        await left.wait()
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


def test_ping_settings_agree_and_detect_dead_peer_in_time() -> None:
    server = dict(SERVER_OPTIONS)
    client = dict(addresses.CHANNEL_OPTIONS)
    assert int(client["grpc.keepalive_time_ms"]) > server["grpc.http2.min_ping_interval_without_data_ms"]
    for end in (server, client):
        assert sum(int(end[name]) for name in TIMES[::2]) <= NOTICED_WITHIN_MS


@pytest.mark.gate
async def test_thousands_of_calls_that_come_at_once_are_all_answered() -> None:
    async def echo(request, context):
        return request

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)], options=SERVER_OPTIONS)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call = channel.unary_unary("/Test/Echo")
            answers = await asyncio.gather(*(call(b"x", timeout=60) for _ in range(3_500)), return_exceptions=True)
        assert answers.count(b"x") == 3_500
    finally:
        await server.stop(None)
