"""Unary changes wait for each other only while an earlier one is being committed."""

import asyncio

import pytest

from sidecar.services.calls import batching
from sidecar.services.calls.batching import QUIET_ITERATIONS, Batcher


@pytest.fixture(autouse=True)
def on_any_machine(monkeypatch):
    monkeypatch.setattr(batching, "AGE_MAX_S", 1e6)
    monkeypatch.setattr(batching, "GAP_S", 1e12)


async def iterate(times):
    for _ in range(times):
        await asyncio.sleep(0)


async def waits(batcher):
    passed = []
    asyncio.get_running_loop().call_soon(passed.append, True)
    await batcher.join()
    return bool(passed)


async def after_one_call(is_committing):
    batcher = Batcher(is_committing)
    assert not await waits(batcher)
    return batcher


async def test_call_waits_only_while_commit_is_in_flight():
    assert not await waits(await after_one_call(lambda: False))


async def test_call_does_not_wait_for_stream_commits():
    batcher = await after_one_call(lambda: True)
    batcher.leave()
    assert not await waits(batcher)


async def test_an_occasional_call_never_waits(monkeypatch):
    monkeypatch.setattr(batching, "GAP_S", 0)
    assert not await waits(await after_one_call(lambda: True))


async def test_batch_stays_open_until_commit_ends_and_calls_stop_arriving():
    batcher = await after_one_call(lambda: True)
    calls = []
    for _ in range(2):
        calls.append(asyncio.create_task(batcher.join()))
        await iterate(3 * QUIET_ITERATIONS)
        batcher.leave()
        for _ in range(5):
            calls.append(asyncio.create_task(batcher.join()))
            await iterate(QUIET_ITERATIONS // 2)
        assert not any(call.done() for call in calls)
        await iterate(QUIET_ITERATIONS)
        assert all(call.done() for call in calls)
        calls.clear()


async def test_batch_closes_at_maximum_age(monkeypatch):
    monkeypatch.setattr(batching, "AGE_MAX_S", 0)
    batcher = await after_one_call(lambda: True)
    calls = []
    for _ in range(QUIET_ITERATIONS):
        calls.append(asyncio.create_task(batcher.join()))
        await iterate(1)
    assert calls[0].done()
    await asyncio.gather(*calls)


async def test_calls_keep_order_when_first_is_cancelled():
    committing = True
    through = []
    batcher = await after_one_call(lambda: committing)

    async def call(number):
        try:
            await batcher.join()
            through.append(number)
        finally:
            batcher.leave()

    calls = [asyncio.create_task(call(number)) for number in range(3)]
    await iterate(1)
    committing = False
    calls[0].cancel()
    calls.append(asyncio.create_task(call(3)))
    await asyncio.wait(calls)
    assert through == [1, 2, 3]
