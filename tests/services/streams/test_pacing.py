"""Work that many tasks start together is spread over iterations of the event loop."""

import asyncio

import pytest

from sidecar.services.streams.pacing import Pace


async def test_slices_are_bounded_and_in_order():
    pace = Pace(10)
    started = []

    async def work(number):
        await pace.admit(4)
        started.append(number)

    tasks = [asyncio.create_task(work(number)) for number in range(12)]
    slices = []
    while not all(task.done() for task in tasks):
        await asyncio.sleep(0)
        for task in tasks[4:8]:
            task.cancel()
        if started:
            slices.append(started.copy())
            started.clear()
    assert slices == [[0, 1, 2], [3, 8, 9], [10, 11]]


async def test_light_work_never_waits():
    pace = Pace(10)
    for _ in range(5):
        assert next(pace.admit(10).__await__(), "admitted") == "admitted"
        await asyncio.sleep(0)


async def test_work_continues_after_all_waiters_have_left():
    pace = Pace(1)
    tasks = [asyncio.create_task(pace.admit(1)) for _ in range(3)]
    await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.wait_for(asyncio.gather(pace.admit(1), pace.admit(1)), 30)


@pytest.mark.parametrize(("slice_s", "rest_s"), [(0, 0.01), (0.25, 0.25), (64, 1)])
async def test_slow_slice_is_followed_by_an_equal_rest(monkeypatch, slice_s, rest_s):
    loop = asyncio.get_running_loop()
    pace = Pace(1)
    now_s = 0
    rests = []

    async def work():
        nonlocal now_s
        await pace.admit(1)
        now_s += slice_s

    with monkeypatch.context() as patch:
        patch.setattr(loop, "time", lambda: now_s)
        patch.setattr(loop, "call_later", lambda delay, callback: rests.append(delay) or loop.call_soon(callback))
        await asyncio.gather(work(), work(), work())
    assert rests == [rest_s, rest_s]
