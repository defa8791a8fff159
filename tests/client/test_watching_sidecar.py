"""Watches and lease observers against a real sidecar."""

from __future__ import annotations

import asyncio
import signal

import pytest
import tenure

from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_watch_ends_only_when_closed(sidecar: Process) -> None:
    addresses = f"{sidecar.address},{sidecar.address}"
    async with tenure.connect(sidecar.address) as other, tenure.connect(addresses, session=False) as client:

        async def granted(watch: tenure.Watch) -> list[str]:
            return [event.subject async for event in watch]

        watches = [client.watch(1, subject_prefix="job") for _ in range(2)]
        for name in ("job-1", "job-2"):
            await other.acquire(name)
            for watch in watches:
                while (await anext(watch)).subject != name:
                    pass
            client._connection.next_channel()  # as after the failure of another call
            await client.get_lease(name)
        first, second = [asyncio.create_task(granted(watch)) for watch in watches]
        await asyncio.sleep(0)
        await watches[0].aclose()
        assert await first == []
        await client.close()
        with pytest.raises(tenure.ClientClosed):
            await second


async def test_watch_resumes_without_gap_after_restart(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        watch = client.watch(1, kinds=[tenure.EventKind.LEASE_GRANTED], subject_prefix="job")
        await (await client.acquire("job-1")).release()
        first = await anext(watch)
        assert first.kind is tenure.EventKind.LEASE_GRANTED
        sidecar.kill()
        sidecar.start()
        await sidecar.listening()
        await (await client.acquire("job-2", timeout=30)).release()
        await (await client.acquire("other")).release()
        await (await client.acquire("job-3")).release()
        async with asyncio.timeout(20):
            assert [(await anext(watch)).subject for _ in range(2)] == ["job-2", "job-3"]
        await watch.aclose()


async def test_watch_from_now_receives_all_later_events(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        await (await client.acquire("before")).release()
        watch = client.watch(subject_prefix="after")
        next_one = asyncio.ensure_future(anext(watch))
        await eventually(lambda: watch.revision > 0)
        await (await client.acquire("after")).release()
        assert (await next_one).subject == "after"
        await watch.aclose()


async def test_observe_yields_lease_changes(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        seen = client.observe("job")
        async with asyncio.timeout(20):
            assert not (await anext(seen)).held
            lease = await client.acquire("job")
            while not (info := await anext(seen)).held:
                pass
            assert info.holders[0].token == lease.token
            await lease.release()
            while (await anext(seen)).held:
                pass


async def test_observer_leaves_a_silent_sidecar_or_raises(nodes: list[Process]) -> None:
    addresses = [node.address for node in nodes]
    async with (
        tenure.connect(addresses, session=False, keep_alive_ms=200, timeout=1) as mobile,
        tenure.connect(addresses[0], session=False, ttl_ms=1_000, timeout=1) as bound,
        tenure.connect(addresses[1], timeout=30) as holder,
        asyncio.timeout(60),
    ):
        moving, staying = mobile.observe("job"), bound.observe("job")
        assert not (await anext(moving)).held
        assert not (await anext(staying)).held
        nodes[0].signal(signal.SIGSTOP)
        await holder.acquire("job")
        assert (await anext(moving)).held
        with pytest.raises(tenure.Unavailable, match="no sidecar has confirmed"):
            await anext(staying)
