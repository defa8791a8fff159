"""One occurrence of an agent with five tools, whose process is killed at every turn and inside every tool."""

import asyncio
import multiprocessing

import pytest

from tests.recipes.loops import worker
from tests.recipes.loops.jobs import triggered
from tests.recipes.loops.spec import FRAMEWORKS
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

PROCESSES = multiprocessing.get_context("forkserver")
PROCESSES.set_forkserver_preload([worker.__name__])


@pytest.mark.parametrize("mode", ["async", "stream", "sync"])
@pytest.mark.parametrize("name", FRAMEWORKS)
async def test_kills_repeat_no_call_and_no_action(address, world, name, mode):
    effects = ["email", "label", "refund", *(["notify"] if mode != "sync" else [])]
    case = world.case("look_up", ["refund", "label"], effects[3:] or "look_up", "email")
    processes = []
    held = []

    def kill():
        processes[-1].kill()

    events = [*(f"turn {turn}" for turn in range(1, 6)), "look_up", *effects]
    case.faults = {event: [kill] for event in events}

    async def supervise():
        """Act as a process manager, and as an operator who checks each doubt against the shop's records."""
        if not processes or not processes[-1].is_alive():
            arguments = (address, job.name, name, mode, case.base_url, case.shop_url, case.mcp_url)
            processes.append(PROCESSES.Process(target=worker.serve, args=arguments))
            processes[-1].start()
        if not (await job.occurrence()).held:
            return await job.has_ended() and not (await job.occurrence()).held
        for doubt in await job.client.effects_in_doubt(job.name):
            assert not doubt.stands_for, doubt.error
            held.append(doubt.name)
            happened = doubt.name in case.done
            result = f"{doubt.name} done" if happened else None
            await job.client.settle_effect(doubt, happened=happened, result=result, reason="checked")
        return False

    async with triggered(address) as job:
        try:
            await eventually(supervise, 240, "the occurrence ends")
        finally:
            for process in processes:
                process.kill()
                process.join()
        answer = (await job.reaches("succeeded")).result.decode()

    assert not any(case.faults.values())
    assert case.turns == [1, 2, 3, 4, 5]
    assert [each for each in case.done if each != "look_up"] == sorted(effects)
    # Only the lookup that was killed runs again.
    assert case.done.count("look_up") == (3 if mode == "sync" else 2)
    assert set(held) == set(effects)
    assert all(f"{each} done" in answer for each in ("look_up", *effects))


@pytest.mark.parametrize("mode", ["async", "stream", "sync"])
@pytest.mark.parametrize("name", FRAMEWORKS)
async def test_stop_signals_repeat_and_hold_nothing(address, world, name, mode):
    case = world.case("look_up", ["refund", "label"], "email")
    processes = []
    loop = asyncio.get_running_loop()

    async def is_stopping():
        return not (await job.client.get_job(job.name)).workers

    def stop():
        processes[-1].terminate()
        asyncio.run_coroutine_threadsafe(eventually(is_stopping, 60), loop).result()

    case.before = dict.fromkeys(["turn 1", "refund", "turn 3"], stop)

    async def supervise():
        if not processes or not processes[-1].is_alive():
            arguments = (address, job.name, name, mode, case.base_url, case.shop_url, case.mcp_url)
            processes.append(PROCESSES.Process(target=worker.serve, args=arguments))
            processes[-1].start()
        return await job.has_ended()

    async with triggered(address) as job:
        try:
            await eventually(supervise, 240, "the occurrence ends")
        finally:
            for process in processes:
                process.kill()
                process.join()
        assert (await job.reaches("succeeded")).attempt == 4

    assert [each.exitcode for each in processes[:3]] == [0, 0, 0]
    assert case.turns == [1, 2, 3, 4]
    assert case.done == ["email", "label", "look_up", "refund"]
