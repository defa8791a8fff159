"""A handler's own timeout wins its replay, although it outlasts the quiet period and stored steps return at once."""

import asyncio
import threading
import time
from concurrent import futures

import pytest
import tenure

from tests.client.durable.support import fail_first, triggered

pytestmark = pytest.mark.process

QUIET_S = (0.05, 1.0)
SEARCH_S = 3.0


@tenure.resource
class Research:
    """Two steps, and a timeout that ends during the second. The first attempt finds out how long that timeout is."""

    def __init__(self):
        self.is_asking = threading.Event()
        self.gave_up = threading.Event()
        self.timeout_s = None

    def search(self):
        self.gave_up.wait(SEARCH_S)

    def ask(self):
        self.is_asking.set()
        assert self.gave_up.wait(60)

    def measure_timeout(self):
        started = time.monotonic()
        assert self.is_asking.wait(60)
        self.gave_up.wait(0.2)
        self.timeout_s = time.monotonic() - started


@pytest.mark.parametrize("loser", ["continues", "is cancelled"])
@pytest.mark.parametrize("is_removed", [False, True], ids=["kept", "removed by a deploy"])
async def test_timeout_around_several_steps(address, mail, loser, is_removed):
    research = Research()

    @tenure.step
    async def call(name):
        await asyncio.to_thread(getattr(research, name))

    @tenure.effect(key="to")
    async def send(to):
        mail.send(to)

    async def work():
        await call("search")
        await call("ask")

    async def handler(run):
        task = asyncio.create_task(work())
        if run.attempt == 1:
            await asyncio.to_thread(research.measure_timeout)
        else:
            await asyncio.wait([task], timeout=None if is_removed else research.timeout_s)
        has_answer = task.done()
        if loser == "is cancelled":
            task.cancel()
            await asyncio.wait([task])
        await send("answer" if has_answer else "apology")
        research.gave_up.set()
        await asyncio.wait([task])
        fail_first(run)

    async with triggered(address, handler, quiet_s=QUIET_S) as job:
        if is_removed:
            assert "without reaching the earlier effect send (apology)" in (await job.doubt()).error
        else:
            await job.reaches("SUCCEEDED")
    assert mail.received == (["apology", "answer"] if is_removed else ["apology"])


async def test_timeout_around_several_steps_in_a_thread(address, mail):
    research = Research()
    call = tenure.step(lambda name: getattr(research, name)())
    send = tenure.effect(mail.send, key="to")

    def handler(run):
        with futures.ThreadPoolExecutor(1) as pool:
            work = pool.submit(lambda: [call("search"), call("ask")])
            if run.attempt == 1:
                research.measure_timeout()
            else:
                futures.wait([work], research.timeout_s)
            send("answer" if work.done() else "apology")
            research.gave_up.set()
        fail_first(run)

    async with triggered(address, handler, quiet_s=QUIET_S) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["apology"]
