"""A trigger kills each real process that runs it. It is named, can be stopped, and is held after five crashes."""

import asyncio
import re
import signal
import sys

import pytest
from tenure.v1 import job_pb2
from tenure.v1.job_pb2_grpc import JobServiceStub

from tests.cli.cluster.scenes import paste
from tests.end_to_end.test_protected_jobs import clients_of, node_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

AGENT = """
import os, signal, sys, tenure

agent = tenure.Agent("shop")

@agent.job("resize")
{kind} resize(run):
    if sys.argv[1] == "broken":
        os.kill(os.getpid(), signal.SIGKILL)

agent.run()
"""


@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_crash_loop_is_named_until_its_fix(tmp_path, monkeypatch, kind):
    node = node_in(tmp_path / "node")
    monkeypatch.setenv("TENURE_ADDRESS", node.address)
    replicas = []

    async def start(version):
        replicas.append(await asyncio.create_subprocess_exec(sys.executable, "-c", AGENT.format(kind=kind), version))
        return replicas[-1]

    async def shows(*words):
        text = (await paste("tenure status")).text
        return all(each in text for each in words)

    async def has_expired():
        return "shop" not in (await paste("tenure session ls")).text

    async with clients_of(node) as (operator, _):
        await operator.apply_job("resize", owner="team", runbook_url="https://runbooks.test/job")
        await operator.trigger_job("resize", payload={"image": "huge"})
        try:
            for _ in range(4):
                assert await asyncio.wait_for((await start("broken")).wait(), 90) == -signal.SIGKILL
                await eventually(has_expired)
            await eventually(
                lambda: shows("keeps losing replicas", "resize has lost 4 replicas in a row", "image=huge")
            )
            story = (await paste("tenure explain resize -o wide")).text
            assert all(f"(pid {each.pid}, run " in story for each in replicas)
            await operator.trigger_job("resize", payload={"image": "small"})
            story = (await paste("tenure explain resize")).text
            assert "image=huge" in story and "may be crashing" in story and "by itself" not in story
            for text in (story, (await paste("tenure status")).text):
                assert (await paste(re.search("tenure pause .*", text)[0])).status == 0
                assert "tenure switch clear" in (await paste("tenure explain resize")).text
                await paste("tenure resume resize --reason fixed --yes")
            await start("fixed")
            await eventually(lambda: shows("Nothing needs attention"), timeout_s=90)
        finally:
            for each in replicas:
                if each.returncode is None:
                    each.kill()
                    await each.wait()


INDEXER = """
import asyncio, os, resource, tenure

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
agent = tenure.Agent("indexer", slots=16)

@agent.job("index")
async def index(run):
    if run.payload == b"poison":
        os.abort()
    await asyncio.sleep(1.5)

agent.run()
"""


class Supervisor:
    """Starts a replica again whenever it exits."""

    def __init__(self, *command):
        self.command = command
        self.exits = []

    async def keep_one(self):
        while True:
            process = await asyncio.create_subprocess_exec(*self.command)
            try:
                self.exits.append(await process.wait())
            except asyncio.CancelledError:
                process.kill()
                await process.wait()
                raise


async def test_poison_among_documents_costs_five_crashes(tmp_path, monkeypatch):
    node = node_in(tmp_path / "node")
    monkeypatch.setenv("TENURE_ADDRESS", node.address)
    supervisor = Supervisor(sys.executable, "-c", INDEXER)
    async with clients_of(node) as (operator, _), node.channel() as channel:
        options = {"overlap_policy": "allow", "concurrent_max": 100}
        await operator.apply_job("index", owner="team", runbook_url="https://runbooks.test/job", **options)
        documents = 0

        async def get_job():
            request = job_pb2.GetJobRequest(tenant="default", name="index")
            return (await JobServiceStub(channel).GetJob(request, timeout=30)).job

        async def feed_until(is_done):
            nonlocal documents
            job = await get_job()
            if not is_done(job) and job.running + job.pending < 12:
                documents += 1
                await operator.trigger_job("index", payload=b"document")
            return is_done(job)

        async def have_all_succeeded():
            return (await get_job()).succeeded_total == documents + 1

        async def is_first_problem():
            return "held for review" in (await paste("tenure status")).text.split("\n\n")[1]

        replicas = [asyncio.create_task(supervisor.keep_one()) for _ in range(3)]
        try:
            await eventually(lambda: feed_until(lambda job: job.workers == 3 and job.running > 8), timeout_s=90)
            await operator.trigger_job("index", payload=b"poison")
            await eventually(lambda: feed_until(lambda job: job.unknown_total), timeout_s=300)
            await operator.trigger_job("index", payload=b"document")
            await eventually(have_all_succeeded, timeout_s=120)
        finally:
            for each in replicas:
                each.cancel()
            await asyncio.wait(replicas)

        assert supervisor.exits == [-signal.SIGABRT] * 5
        await eventually(is_first_problem)
        story = await paste("tenure explain index")
        assert "poison" in story.text and "it probably crashes each replica that runs it" in story.text
        for view in ("status", "status --all -o wide", "explain index", "explain index -o wide", "job held"):
            text = (await paste(f"tenure {view}")).text
            assert "job retry" not in text and "by itself" not in text
        [give_up] = story.commands
        assert (await paste(give_up)).status == 0
        assert (await paste("tenure explain index")).text.startswith("default/index: succeeded")
