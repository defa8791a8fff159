"""The synchronous client against a real sidecar."""

from __future__ import annotations

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import pytest
import tenure

from tests.client.sidecar_helpers import MANUAL, nothing_left, options
from tests.support.sidecars import Process

pytestmark = pytest.mark.process


async def test_sync_client_serves_jobs(sidecar: Process) -> None:
    await asyncio.to_thread(_work_synchronously, sidecar.address)


def _work_synchronously(address: str) -> None:
    runs: list[tenure.SyncRun] = []
    with tenure.connect_sync(address) as client:

        @client.job("digest", **MANUAL)
        def handler(run: tenure.SyncRun) -> dict[str, Any]:
            runs.append(run)
            run.checkpoint({"page": 1})
            with client.lease("under the run"):
                client.stop_work()
            return {"payload": run.payload.decode()}

        def trigger() -> None:
            while client.switch_state() is not tenure.SwitchState.ACTIVE or not served():
                pass
            client.trigger_job("digest", payload="p", reason="test", actor="me")

        def served() -> bool:
            try:
                return client.get_job("digest").free_slots == 1
            except tenure.NotFound:
                return False

        thread = threading.Thread(target=trigger)
        thread.start()
        client.work()  # until the handler says that it is enough
        thread.join()
        (occurrence,), text = client.explain("digest")
        assert (occurrence.state, occurrence.result, occurrence.attempt) == ("succeeded", b'{"payload":"p"}', 1)
        assert text
        assert [each.due_wall_ms for each in client.occurrences("digest")] == [occurrence.due_wall_ms]
        assert runs[0].due_wall_ms == occurrence.due_wall_ms
        assert client.apply_job("hourly", **options(schedule="@hourly")) == 1
        start = datetime(2030, 1, 1, 0, 30, tzinfo=UTC)
        assert client.preview_job("hourly", count=2, after=start) == [
            start.replace(hour=1, minute=0),
            start.replace(hour=2, minute=0),
        ]
        with pytest.raises(tenure.JobConflict):
            client.apply_job("hourly", expected_revision=7, **options(schedule="@daily"))
        with pytest.raises(ValueError, match="no time zone"):
            client.explain("hourly", datetime(2030, 1, 1))
        switch = client.set_switch("pause", "test", job="hourly")
        assert client.clear_switch(switch.switch_id, "test").active is False


async def test_sync_client_works_against_real_sidecar(sidecar: Process) -> None:
    await asyncio.to_thread(_synchronously, sidecar.address)
    await nothing_left(sidecar.address)


def _synchronously(address: str) -> None:
    effects: list[int] = []
    with tenure.connect_sync(address, agent="sync") as client:
        with client.lease("job", metadata="m") as lease:
            assert lease.valid
            assert lease.check()
            with pytest.raises(tenure.LeaseHeld):
                client.acquire("job")
            assert [each.name for each in client.list_leases()] == ["job"]
            assert client.get_lease("job").holders[0].token == lease.token
            events = client.watch(1, kinds=[tenure.EventKind.LEASE_GRANTED])
            assert next(iter(events)).token == lease.token
            with pytest.raises(RuntimeError, match="exit the block first"):
                client.close()
        assert not lease.valid
        held = client.acquire("two")
        held.release()
        held.release()

        @client.idempotent(key=lambda n: f"n{n}")
        def work(n: int) -> int:
            effects.append(threading.get_ident())
            return n * 2

        assert work(4) == 8
        assert work(4) == 8
        assert effects == [threading.get_ident()]
        attempt = client.begin("k", {"x": 1})
        assert isinstance(attempt, tenure.SyncAttempt)
        attempt.fail("no", retryable=True)
        again = client.begin("k", {"x": 1})
        assert isinstance(again, tenure.SyncAttempt)
        again.complete(b"r")
        assert client.get_record("k").result == b"r"
    with pytest.raises(tenure.ClientClosed):
        client.acquire("job")
    client.close()


async def test_sync_lease_loss_is_raised_at_block_exit(sidecar: Process) -> None:
    def body() -> None:
        lost = threading.Event()
        with tenure.connect_sync(sidecar.address, ttl_ms=1_000) as client:
            with pytest.raises(tenure.LeaseLost), client.lease("job") as lease:
                lease.on_lost(lambda _: lost.set())
                sidecar.signal(signal.SIGSTOP)
                assert lost.wait(20)
                assert not lease.valid
                with pytest.raises(tenure.LeaseLost):
                    lease.raise_if_lost()
                sidecar.signal(signal.SIGCONT)
            with client.lease("job", wait=10) as again:
                assert again.token > lease.token

    await asyncio.to_thread(body)


def test_unclosed_watch_can_be_collected_in_any_thread(sidecar: Process) -> None:
    with tenure.connect_sync(sidecar.address) as client:
        events = client.watch(from_revision=1)
        next(events)
        collected = threading.Event()

        def collect() -> None:
            events.close()  # type: ignore[attr-defined]  # as the garbage collector does
            collected.set()

        client._io_thread.post(collect)
        assert collected.wait(20)


def test_closing_a_watch_does_not_wait_for_the_io_thread(sidecar: Process) -> None:
    """The garbage collector can close a watch in a new thread, while the I/O thread waits for that thread to start."""
    with tenure.connect_sync(sidecar.address) as client, ThreadPoolExecutor(1) as pool:
        events = client.watch(from_revision=1)
        next(events)
        unblock = threading.Event()
        client._io_thread.post(unblock.wait)
        try:
            pool.submit(events.close).result(timeout=20)
        finally:
            unblock.set()
