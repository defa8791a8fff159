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
        moving, staying = mobile.observe("job"), bound.observe("job", on_outage="raise")
        assert not (await anext(moving)).held
        assert not (await anext(staying)).held
        nodes[0].signal(signal.SIGSTOP)
        await holder.acquire("job")
        assert (await anext(moving)).held
        with pytest.raises(tenure.Unavailable, match="no sidecar has confirmed"):
            await anext(staying)


IMPATIENT = {"ttl_ms": 1_000, "timeout": 1}


async def test_clients_outlast_an_outage_and_agents_raise(sidecar: Process, caplog: pytest.LogCaptureFixture) -> None:
    agent = tenure.Agent("follower", sidecar.address, **IMPATIENT)
    blocking = await asyncio.to_thread(tenure.connect_sync, sidecar.address, session=False, **IMPATIENT)
    async with tenure.connect(sidecar.address, session=False, **IMPATIENT) as client, asyncio.timeout(60):
        of_thread = blocking.observe("sync")
        of_client = client.observe("async")
        retrying = agent.observe("retrying", on_outage="retry")
        raising = agent.observe("raising")

        def read_all():
            return [asyncio.to_thread(next, of_thread), anext(of_client), anext(retrying)]

        try:
            await asyncio.gather(*read_all(), anext(raising))
            sidecar.kill()
            reads = [asyncio.ensure_future(each) for each in read_all()]
            for states in (raising, client.observe("later", on_outage="raise")):
                with pytest.raises(tenure.Unavailable):
                    await anext(states)
            await eventually(lambda: "stopped observing lease raising" in caplog.text)
            assert not any(each.done() for each in reads)
            sidecar.start()
            for state in await asyncio.gather(*reads):
                # A thread of its own writes the I/O thread's log.
                await eventually(lambda state=state: f"observing lease {state.name} again" in caplog.text)
                assert caplog.text.count(f"cannot observe lease {state.name},") == 1
                assert caplog.text.count(f"observing lease {state.name} again") == 1
        finally:
            await asyncio.gather(agent.close(), asyncio.to_thread(blocking.close))


async def test_retrying_agent_waits_for_its_first_sidecar(sidecar: Process, caplog: pytest.LogCaptureFixture) -> None:
    sidecar.kill()
    agent, closed = (tenure.Agent("follower", sidecar.address, connect_timeout=0.1) for _ in range(2))
    async with asyncio.timeout(60):
        waiting = asyncio.ensure_future(anext(agent.observe("job", on_outage="retry")))
        ending = asyncio.ensure_future(anext(closed.observe("other", on_outage="retry")))
        with pytest.raises(tenure.ConnectError):
            await anext(agent.observe("other"))
        await closed.close()
        with pytest.raises(tenure.ClientClosed):
            await ending
        sidecar.start()
        assert not (await waiting).held
    assert caplog.text.count("cannot observe lease job") == caplog.text.count("observing lease job again") == 1
    await agent.close()


async def test_shutdown_ends_retrying_observers(sidecar: Process, caplog: pytest.LogCaptureFixture) -> None:
    agent = tenure.Agent("follower", sidecar.address)
    blocking = await asyncio.to_thread(agent.connect_sync)
    try:
        async with agent.lifespan():
            client = await agent.connect()
            sidecar.kill()
            reads = asyncio.gather(
                anext(client.observe("a")), asyncio.to_thread(next, blocking.observe("b")), return_exceptions=True
            )
            await eventually(lambda: caplog.text.count("cannot observe") == 2, 60)
        assert [type(each) for each in await asyncio.wait_for(reads, 60)] == [tenure.ClientClosed] * 2
    finally:
        await asyncio.to_thread(blocking.close)


async def test_retrying_observer_raises_permanent_errors(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client, asyncio.timeout(60):
        with pytest.raises(tenure.InvalidArgument):
            await anext(client.observe(""))
        with pytest.raises(ValueError, match="on_outage must be"):
            client.observe("job", on_outage="wait")
        with pytest.raises(tenure.TenureError, match="stranger"):
            await anext(tenure.Agent("a", sidecar.address, tenant="stranger").observe("job", on_outage="retry"))
