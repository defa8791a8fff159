"""One name means one thing, however it is spelled; and the time that names take to be looked up."""

from __future__ import annotations

import asyncio
import math
import socket
import threading
import time
from typing import Any

import grpc.aio
import pytest
import tenure
from tenure._base import clock
from tenure._session.connection import addresses, connection

from tests.client.double import Double
from tests.client.timed import connected, settle, working
from tests.support.waiting import eventually

COMPOSED = "caf\u00e9"
DECOMPOSED = "cafe\u0301"
SPELLINGS: list[Any] = [COMPOSED, DECOMPOSED, COMPOSED.encode(), DECOMPOSED.encode()]


@pytest.mark.parametrize("second", SPELLINGS)
@pytest.mark.parametrize("first", SPELLINGS)
async def test_lease_names_are_unicode_normalized(server: Double, first: Any, second: Any) -> None:
    async with connected(server) as client:
        held = await client.acquire(first)
        with pytest.raises(tenure.LeaseHeld):
            await client.acquire(second)
        assert list(server.leases) == [COMPOSED]
        assert (await client.check(second, held.token)).current
        await held.release()
        await (await client.acquire(second)).release()


async def test_keys_jobs_and_tenants_are_unicode_normalized(server: Double) -> None:
    async with connected(server, tenant=DECOMPOSED) as client:
        assert client.tenant == COMPOSED
        assert isinstance(await client.begin(DECOMPOSED), tenure.Attempt)
        assert isinstance(await client.begin(COMPOSED), tenure.InProgress)

        @client.job(f"{COMPOSED}/{DECOMPOSED}")
        async def handler(run: tenure.Run) -> None: ...

        with pytest.raises(ValueError, match="has a handler already"):
            client.job(COMPOSED)(handler)
        async with working(client, server):
            for job in (COMPOSED, DECOMPOSED):  # one that was made before names were compared like this
                assert (await server.until_reported(server.assign(client.session_id, job)))[0] == "complete"
        server.switch(3, DECOMPOSED)
        await settle(client)
        assert client.switch_state(COMPOSED) is tenure.SwitchState.KILLED


async def test_non_string_name_is_rejected(server: Double) -> None:
    async with connected(server) as client:
        for wrong in (b"\xff", 7, None):
            with pytest.raises(tenure.InvalidArgument, match="name"):
                await client.acquire(wrong)  # type: ignore[arg-type]


async def test_unlimited_wait_is_sent_as_one_day(server: Double) -> None:
    async with connected(server, timeout=math.inf) as client, connected(server) as other:
        for wait in (math.inf, 1e12):
            held = await other.acquire("report")
            waiting = asyncio.create_task(client.acquire("report", wait=wait, timeout=math.inf))
            await eventually(lambda: server.waiting.get("report"))
            (asked,) = [each.acquire_lease for each in server.operations("acquire_lease")][-1:]
            assert asked.wait_ms == 86_400_000
            await held.release()
            await (await waiting).release()


async def test_release_after_close_is_harmless(server: Double) -> None:
    async with connected(server) as client:
        lease = await client.acquire("report")
    await lease.release()

    def synchronous() -> None:
        with tenure.connect_sync(server.address) as client:
            lease = client.acquire("report")
        lease.release()

    await asyncio.to_thread(synchronous)


async def test_a_client_is_used_from_several_event_loops(server: Double) -> None:
    async with connected(server) as client:

        async def elsewhere() -> bool:
            async with client.lease("elsewhere") as lease, client.guard():
                return lease.valid

        assert await asyncio.to_thread(lambda: asyncio.run(elsewhere()))


class SlowNames:
    """A resolver whose first name server is dead: each answer takes its time."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.asked = 0
        self.go = threading.Event()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self)

    def __call__(self, host: Any, *more: Any, **named: Any) -> Any:
        if host != "sidecar.test":
            return self._real(host, *more, **named)
        self.asked += 1
        assert self.go.wait(30)
        return self._real("127.0.0.1", *more, **named)


async def test_a_dead_name_server_delays_a_connection_and_does_not_prevent_it(
    server: Double, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(connection, "PROBE_TIMEOUT", 0.2)
    monkeypatch.setattr(addresses, "LOOKUP_SLOW", 0.2)
    assert server._server is not None
    port = await _tcp_port(server)
    names = SlowNames(monkeypatch)
    connecting = asyncio.ensure_future(_open(f"sidecar.test:{port}"))
    await eventually(lambda: names.asked)
    began = time.monotonic()
    await eventually(lambda: time.monotonic() > began + 0.5)  # more than a connection may take
    names.go.set()
    async with await connecting as client:
        await eventually(lambda: f"sidecar.test:{port}: the DNS lookup took" in caplog.text)
        names.go.clear()  # from now on it does not answer at all
        attaches = len(server.attaches)
        server.break_streams()
        await eventually(lambda: len(server.attaches) > attaches and client.node_id)
        assert client.session_id == "s1"
        names.go.set()


async def test_hung_lookup_blocks_no_other_address(server: Double, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "LOOKUP_SLOW", 0.05)
    names = SlowNames(monkeypatch)
    try:
        async with await _open(f"sidecar.test:1,{server.address}") as client:
            await client._connection.io_thread.run_async(client._connection.resolve_channel)
            assert str(client._connection._unary_address) == server.address
            assert names.asked == 1
    finally:
        names.go.set()


async def test_lookup_that_was_passed_over_still_connects(server: Double, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "LOOKUP_SLOW", 0.05)
    both = f"sidecar.test:{await _tcp_port(server)},{server.address}.none"
    names = SlowNames(monkeypatch)
    found = await addresses.probe(addresses.parse_addresses(both)[0], 30, has_alternatives=True)
    assert "no name server has answered for sidecar.test" in found.problem
    names.go.set()
    await eventually(lambda: addresses.parse_addresses(both)[0] in addresses._cache)
    names.go.clear()
    async with await _open(both):
        names.go.set()


async def _open(address: str) -> tenure.Client:
    return await tenure.connect(address, insecure=True)


async def _tcp_port(server: Double) -> int:
    """Restart the double on a TCP port, and return the port."""
    make = grpc.aio.server
    ports = list[int]()

    def with_port(*arguments: Any, **options: Any) -> grpc.aio.Server:
        made = make(*arguments, **options)
        ports.append(made.add_insecure_port("127.0.0.1:0"))
        return made

    await server.stop()
    grpc.aio.server = with_port
    try:
        await server.start()
    finally:
        grpc.aio.server = make
    return ports[0]


def test_clock_falls_back_to_monotonic_without_boottime(monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS: CLOCK_MONOTONIC goes on while the machine sleeps, and Python's own monotonic clock does not."""
    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    read: list[int] = []

    def gettime(number: int) -> float:
        read.append(number)
        return 7.0

    monkeypatch.setattr(time, "clock_gettime", gettime)
    assert clock._pick()() == 7.0
    assert read == [time.CLOCK_MONOTONIC]
