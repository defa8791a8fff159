"""The default fences of runs with a group, also beside a worker of release 0.10.0 (``make test-databases``)."""

import asyncio
import os
import sys
import uuid
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import tenure
from tenure import postgres as fences
from tenure import testing

from scripts import releases
from sidecar.dev.processes import tie_to_parent
from tests.databases.agents import JOB
from tests.upgrade.cluster import NOW, program_environment
from tests.upgrade.fleet import Worker

PROGRAM = str(Path(__file__).with_name("fenced_worker.py"))


@pytest.fixture(params=["postgres", "redis"])
def url(request):
    if request.param == "redis":
        return request.getfixturevalue("redis_url")
    request.getfixturevalue("admin")
    return request.getfixturevalue("database")


class Support:
    def __init__(self, client, address, url, stack):
        self.client = client
        self.job = f"support-{uuid.uuid4().hex}"
        self._command = tie_to_parent([sys.executable, PROGRAM, address, self.job, url])
        self._stack = stack

    async def worker(self, release):
        pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
        environment = os.environ | program_environment(release)
        worker = Worker(await asyncio.create_subprocess_exec(*self._command, env=environment, **pipes))
        self._stack.push_async_callback(worker.kill)
        return worker

    async def send(self, group):
        return await self.client.trigger_job(self.job, payload="event", group=group)


@pytest.fixture
async def support(address, url):
    async with tenure.connect(address) as client, AsyncExitStack() as stack:
        made = Support(client, address, url, stack)
        await client.apply_job(made.job, **JOB | {"attempts_max": 1})
        yield made


async def test_retry_fences_an_attempt_of_the_other_release(support):
    old = await support.worker(releases.get("0.10.0"))
    new = await support.worker(NOW)
    for frozen, successor in ((old, new), (new, old)):
        await support.send("ticket-7")
        assert await frozen.do("fail") == 1
        assert await frozen.do("write")
        await support.client.retry_job(support.job)
        assert await successor.do("succeed") == 2
        assert (await successor.do("write"), await frozen.do("write")) == (True, False)


async def test_event_fences_only_its_own_group(support):
    first = await support.worker(NOW)
    later = await support.worker(NOW)
    await support.send("a/b")
    await first.do("succeed")
    for group, is_fenced in (("a%2Fb", False), ("é" * 128, False), ("a/b", True)):
        await support.send(group)
        await later.do("succeed")
        assert (await later.do("write"), await first.do("write")) == (True, not is_fenced)


def test_once_keeps_its_key_and_result_in_a_group(admin):
    def handle(run):
        return [fences.once_sync(admin, run, lambda each=each: each, key="reply") for each in ("first", "second")]

    assert testing.run(handle, job="support", group="ticket 7").json() == ["first", "first"]
    names = sorted(name for (name,) in admin.execute("select name from tenure.fence"))
    assert names == ["default/group/support/ticket%207", "default/support/1700000000000.0"]
