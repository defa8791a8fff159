"""Programs that use only some parts of the client: ``python parts.py PROGRAM ADDRESS NAME``.

Each prints its result, the lines of each loaded module of the client, and the modules that its shutdown has imported.
"""

import asyncio
import atexit
import json
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PROGRAM, ADDRESS, NAME = sys.argv[1:]
result = []
before_shutdown = set()


@atexit.register  # before the client's own hooks, so that it runs after them
def report():
    files = {name: vars(each).get("__file__") for name, each in sys.modules.items() if name.startswith("tenure")}
    lines = {file: Path(file).read_text().count("\n") for file in files.values() if file}
    print(json.dumps({"result": result, "lines": lines, "late": sorted(sys.modules.keys() - before_shutdown)}))


import tenure  # noqa: E402

agent = tenure.Agent("parts", ADDRESS, slots=2)
OPTIONS = {"owner": "tests", "runbook_url": "https://runbooks.test/job", "attempts_max": 2, "retry_initial": 0.1}
started = threading.Semaphore(0)


def wait_for_starts(count):
    for _ in range(count):
        assert started.acquire(timeout=30)
    before_shutdown.update(sys.modules)


async def wait_for_stop(_):
    try:
        started.release()
        await asyncio.Event().wait()
    finally:
        result.append("stopped")


def add_leaders():
    agent.leader(f"{NAME}-async")(wait_for_stop)

    @agent.leader(f"{NAME}-plain")
    def plain(lease):
        started.release()
        result.append("stopped" if lease.wait_cancelled(30) else "not stopped")


async def trigger(handler, **options):
    await agent.apply_job(NAME, **OPTIONS)
    agent.job(NAME)(handler)
    return await agent.trigger_job(NAME, **options)


async def run_once(handler, **options):
    occurrence = await trigger(handler, **options)
    async with agent.lifespan():
        return await agent.wait_for_result(occurrence, timeout=30)


async def lease():
    async with agent.lease(NAME) as held:
        result.append(held.valid)


async def leaders():
    add_leaders()
    async with agent.lifespan():
        await asyncio.to_thread(wait_for_starts, 2)


async def plain_job():
    def handler(run):
        if run.attempt == 1:
            run.checkpoint("half")
            raise KeyError("first")
        return [run.json(), run.attempt, run.last_checkpoint.decode()]

    result.append(await run_once(handler, payload={"order": 7}))


async def shutdown_by_lifespan():
    add_leaders()
    async with agent.lifespan(finish_timeout=0):
        await asyncio.to_thread(wait_for_starts, 2)
        await trigger(wait_for_stop)  # Jobs attach to a client that is already serving.
        await asyncio.to_thread(wait_for_starts, 1)


async def shutdown_by_signal():
    add_leaders()
    await trigger(wait_for_stop)
    working = asyncio.create_task(agent.work(finish_timeout=0))
    await asyncio.to_thread(wait_for_starts, 3)
    os.kill(os.getpid(), signal.SIGTERM)
    await working


async def shutdown_by_exit():
    add_leaders()
    await trigger(wait_for_stop)
    threading.Thread(target=lambda: agent.run(finish_timeout=0), daemon=True).start()
    wait_for_starts(3)


async def first_use_in_threads():
    """Only the first attempt starts without durable calls. Each reports its threads' results and places."""
    together = threading.Barrier(2, timeout=30)

    def work(item):
        together.wait()
        draw = tenure.step(lambda: os.urandom(8).hex(), name="draw")
        place = sys.modules["tenure._durable.journal.locations"].find_location().place
        return [place, draw(), tenure.effect(lambda to: os.urandom(8).hex(), name="send")(item)]

    def handler(run):
        was_loaded = "tenure._durable" in sys.modules
        with ThreadPoolExecutor(2) as pool:
            result.append([was_loaded, list(pool.map(work, "ab"))])
        if run.attempt == 1:
            raise tenure.Retry

    await run_once(handler)


async def first_step_in_shutdown():
    @tenure.step
    async def add(first, second):
        return first + second

    async def handler(run):
        started.release()
        await stopping.wait()
        result.append(await add(1, 2))
        run.spend(usd=0)

    stopping = asyncio.Event()
    await trigger(handler)
    async with agent.lifespan():
        await asyncio.to_thread(wait_for_starts, 1)
        stopping.set()


async def no_effect():
    agent.job(NAME)(lambda run: started.release())
    async with agent.lifespan():
        await asyncio.to_thread(wait_for_starts, 1)


asyncio.run(globals()[PROGRAM]())
