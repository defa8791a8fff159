"""A trigger kills each real process that runs it. ``tenure status`` names the agent and the occurrence."""

import asyncio
import signal
import sys

import pytest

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

    async with clients_of(node) as (operator, _):
        await operator.apply_job("resize", owner="team", runbook_url="https://runbooks.test/job")
        await operator.trigger_job("resize", payload={"image": "huge"})
        try:
            for _ in range(4):
                assert await asyncio.wait_for((await start("broken")).wait(), 90) == -signal.SIGKILL
            await eventually(lambda: shows("replicas keep dying", "resize has lost 4 replicas in a row", "image=huge"))
            story = (await paste("tenure explain resize -o wide")).text
            assert all(f"(pid {each.pid}, run " in story for each in replicas)
            await start("fixed")
            await eventually(lambda: shows("Nothing needs attention"), timeout_s=90)
        finally:
            for each in replicas:
                if each.returncode is None:
                    each.kill()
                    await each.wait()
