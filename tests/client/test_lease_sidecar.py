"""Leases against a real sidecar, including killed and stopped processes."""

from __future__ import annotations

import asyncio
import random
import signal
import threading

import pytest
import tenure

from tests.client.sidecar_helpers import line, nothing_left, start_program
from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_lease_is_acquired_inspected_and_released(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address, agent="tester", version="1", labels={"a": "b"}) as client:
        assert client.node_id == "n1"
        async with client.lease("job", metadata="first") as lease:
            assert lease.valid
            assert await lease.check()
            info = await client.get_lease("job")
            assert [holder.token for holder in info.holders] == [lease.token]
            assert info.holders[0].session_id == client.session_id
            assert info.holders[0].metadata == "first"
            assert info.holders[0].agent == "tester"
            assert [each.name async for each in client.list_leases("j")] == ["job"]
        assert not (await client.get_lease("job")).held
        assert not await client.check("job", lease.token)
        async with client.lease("job") as again:
            assert again.token > lease.token
            # The name of the holder is the same, the token decides.
            assert not await client.check("job", lease.token)
            assert await client.check("job", again.token)


async def test_second_client_gets_lease_only_after_release(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as one, tenure.connect(sidecar.address) as two:
        first = await one.acquire("job")
        with pytest.raises(tenure.LeaseHeld) as caught:
            await two.acquire("job")
        assert caught.value.token == first.token
        assert caught.value.holder == one.session_id
        with pytest.raises(tenure.LeaseHeld):
            await two.acquire("job", wait=0.05)
        waiting = asyncio.create_task(two.acquire("job", wait=20))

        async def in_line() -> bool:
            return len((await one.get_lease("job")).waiters) == 1

        await eventually(in_line)
        await first.release()
        second = await waiting
        assert second.token > first.token
        await second.release()


async def test_invalid_names_and_bounds_are_rejected_with_field(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        for name in ("", "x" * 300):
            with pytest.raises(tenure.InvalidArgument) as caught:
                await client.acquire(name)
            assert caught.value.field == "name"
        with pytest.raises(tenure.InvalidArgument):
            await client.acquire("job", priority=101)
        with pytest.raises(tenure.InvalidArgument):
            await client.begin("  ")
        await client.acquire("job")
    with pytest.raises(tenure.NotFound):
        await tenure.connect(sidecar.address, tenant="nobody")


async def test_a_killed_holder_is_replaced_within_its_grace(sidecar: Process) -> None:
    process = await start_program("hold", sidecar.address, "job")
    try:
        word, token = (await line(process)).split()
        assert word == "token"
        async with tenure.connect(sidecar.address) as client:
            waiting = asyncio.create_task(client.acquire("job", wait=20))

            async def in_line() -> bool:
                return len((await client.get_lease("job")).waiters) == 1

            await eventually(in_line)
            process.kill()
            lease = await waiting
            assert lease.token > int(token)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def test_transfer_works_for_waiting_and_non_waiting_sessions(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as one, tenure.connect(sidecar.address) as two:
        got: list[tenure.Lease] = []
        two.on_granted(got.append)
        lease = await one.acquire("job")
        token = await lease.transfer(two.session_id)
        await eventually(lambda: got)
        assert got[0].token == token > lease.token
        assert await got[0].check()
        waiting = asyncio.create_task(one.acquire("job", wait=20))

        async def in_line() -> bool:
            return len((await one.get_lease("job")).waiters) == 1

        await eventually(in_line)
        token = await got[0].transfer(one.session_id)
        back = await waiting
        assert back.token == token
        assert await back.check()
        with pytest.raises(tenure.Definite):
            await back.transfer("s999-none")
        assert back.valid
        assert got == [got[0]]
        await back.release()
    await nothing_left(sidecar.address)


async def test_token_survives_quick_restart_of_killed_sidecar(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        lost: list[tenure.Lease] = []
        async with client.lease("job") as lease:
            lease.on_lost(lost.append)
            session = client.session_id
            token = lease.token
            sidecar.kill()
            await eventually(lambda: lease.in_jeopardy)
            waiting = asyncio.create_task(client.get_lease("job", timeout=30))
            sidecar.start()
            await sidecar.listening()
            info = await waiting
            assert [holder.token for holder in info.holders] == [token]
            await eventually(lambda: not lease.in_jeopardy)
            assert lease.valid
            assert client.session_id == session
            assert await lease.check()
        assert not lost
    await nothing_left(sidecar.address)


async def test_graceful_sidecar_stop_keeps_leases(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address, ttl_ms=30_000) as client, client.lease("job") as lease:
        token = lease.token
        watch = client.watch(1)
        await anext(watch)
        # It goes on serving the agents it has; a second signal ends it at once.
        sidecar.signal(signal.SIGTERM)
        assert await lease.check()
        sidecar.kill()
        sidecar.start()
        await sidecar.listening()
        await eventually(lambda: not lease.in_jeopardy and client.node_id, timeout_s=15.0)
        assert await lease.check()
        assert lease.token == token
        await watch.aclose()


async def test_frozen_sidecar_makes_lease_expire_in_time(sidecar: Process) -> None:
    """Rules out that renewals hang, and the holder works on.

    With a real process: SIGSTOP, so that it accepts bytes and never answers.
    """
    async with tenure.connect(sidecar.address, ttl_ms=1_500, cancel_margin_ms=300) as client:
        try:
            with pytest.raises(tenure.LeaseLost):
                async with client.lease("job") as lease:
                    sidecar.signal(signal.SIGSTOP)
                    try:
                        await asyncio.Event().wait()
                    finally:
                        assert tenure.now() < lease.safe_until
        finally:
            sidecar.signal(signal.SIGCONT)
        async with client.lease("job", wait=10) as again:
            assert again.token > lease.token
            assert not lease.valid


async def test_random_cancellations_leave_nothing_behind(sidecar: Process) -> None:
    """Rules out that a cancelled acquire or release leaves a ghost."""
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    async with tenure.connect(sidecar.address) as one, tenure.connect(sidecar.address) as two:

        async def worker(client: tenure.Client, name: str, wait: float, work: float) -> None:
            if rng.random() < 0.5:
                async with client.lease(name, wait=wait):
                    await asyncio.sleep(work)
            else:
                lease = await client.acquire(name, wait=wait)
                try:
                    await asyncio.sleep(work)
                finally:
                    await lease.release()

        tasks = [
            asyncio.create_task(
                worker(rng.choice([one, two]), rng.choice("abcd"), rng.choice([0, 5]), rng.random() / 100)
            )
            for _ in range(400)
        ]
        for task in rng.sample(tasks, 300):
            if rng.random() < 0.3:
                await asyncio.sleep(rng.random() / 200)
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        allowed = (asyncio.CancelledError, tenure.LeaseHeld)
        strange = [result for result in results if result is not None and not isinstance(result, allowed)]
        assert not strange, (seed, strange)
        await nothing_left(sidecar.address)


async def test_lease_metadata_updates_and_revocation_is_reported(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as holder, tenure.connect(sidecar.address, session=False) as operator:
        lease = await holder.acquire("report", capacity=2, metadata="page 1")
        await lease.set_metadata("page 2")
        with pytest.raises(tenure.InvalidArgument):
            await lease.set_metadata("")
        seen = await operator.get_lease("report")
        assert [(each.token, each.metadata) for each in seen.holders] == [(lease.token, "page 2")]
        assert await lease.release()

        lease = await holder.acquire("report")
        await operator.revoke_lease("report", lease.token, "it hangs", actor="ann")
        await eventually(lambda: lease.lost)
        with pytest.raises(tenure.LeaseLost):
            await lease.set_metadata("page 3")
        with pytest.raises(tenure.StaleToken):
            await operator.revoke_lease("report", lease.token, "it hangs")
        assert not await lease.release()


async def test_lease_is_released_if_it_expires_before_renewal_is_confirmed(address, monkeypatch):
    async with tenure.connect(address, ttl_ms=4_000) as client:
        lease = await client.acquire("late")
        seen = threading.Event()
        on_ack = lease._session._on_ack
        # Block the I/O thread, as a freeze would, until the holder has seen the loss.
        monkeypatch.setattr(lease._session, "_on_ack", lambda ack: seen.wait(60) and on_ack(ack))
        try:
            await eventually(lambda: lease.lost, 30)
        finally:
            seen.set()
        await nothing_left(address)
