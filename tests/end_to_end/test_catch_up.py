"""A long catch-up window works on a real sidecar, and an upgrade leaves existing jobs alone."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import asynccontextmanager

import pytest
import tenure

from scripts import releases
from tests.cli.jobs.test_commands import CLEAN
from tests.client.conftest import folder as folder
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

ABOUT = {"owner": "a", "runbook_url": "https://a.example", "catch_up_window": "24h"}
FILE = """jobs:
  - {name: filed, owner: a, runbook_url: "https://a.example", schedule: "0 3 * * *", catch_up_window: 24h%s}
"""
WARNING = "catch_up_window: 1d is in effect 1h, because starting_deadline is 1h. Set starting_deadline to 1d"
MIDNIGHT_S = 1_924_992_000
# Defines the same jobs as ``serving``.
DEFINER = f"""
import asyncio, sys, tenure

async def main():
    async with tenure.connect(sys.argv[1]) as client:
        client.job("hourly", schedule="0 * * * *", misfire_policy="all", catch_up_max=24, **{ABOUT})(print)
        client.job("nightly", schedule="0 3 * * *", **{ABOUT})(print)
        working = asyncio.create_task(client.work())
        while sum([job.workers async for job in client.list_jobs()]) < 2:
            await asyncio.sleep(0.01)
        client.stop_work()
        await working

asyncio.run(asyncio.wait_for(main(), 60))
"""


@asynccontextmanager
async def running_at(node, hour, environment=None):
    """Run the sidecar with its clock at ten minutes past the hour."""
    offset_ns = (MIDNIGHT_S + hour * 3_600 + 600) * 10**9 - time.time_ns()
    node.use_prelude(f"import time\nreal = time.time_ns\ntime.time_ns = lambda: real() + {offset_ns}")
    node.start(environment=environment)
    try:
        await node.ready()
        yield
    finally:
        node.kill()


@asynccontextmanager
async def serving(node):
    """Define and serve two jobs. Yield the client, and the (job, due hour) of each run."""
    ran = []

    async def handler(run):
        ran.append((run.job, run.due_local.hour))

    async with tenure.connect(node.address) as client:
        client.job("hourly", schedule="0 * * * *", misfire_policy="all", catch_up_max=24, **ABOUT)(handler)
        client.job("nightly", schedule="0 3 * * *", **ABOUT)(handler)
        task = asyncio.create_task(client.work())

        async def is_served():
            return sum([job.workers async for job in client.list_jobs()]) == 2

        try:
            await eventually(is_served)
            yield client, ran
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


async def cli(node, *words):
    return await run_python(CLEAN, "-m", "sidecar", *words, "--address", node.address)


async def run_python(environment, *arguments):
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, env=environment, stdout=asyncio.subprocess.PIPE
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, output
    return output


async def test_six_hours_are_caught_up(folder):
    node = sidecars.one(folder)
    async with running_at(node, 0), serving(node):
        pass
    async with running_at(node, 6), serving(node) as (_, ran):
        await eventually(lambda: len(ran) >= 7)
    assert sorted(ran) == [*(("hourly", hour) for hour in range(1, 7)), ("nightly", 3)]


async def test_upgrade_changes_no_job_and_warns(folder, caplog):
    node = sidecars.one(folder)
    old = sidecars.base_environment() | releases.get("0.6.0").environment
    file = folder / "jobs.yaml"
    file.write_text(FILE % "")
    async with running_at(node, 0, old):
        await run_python(old, "-c", DEFINER, node.address)
        await run_python(old, "-m", "sidecar", "job", "apply", "-f", file, "--address", node.address)
    async with running_at(node, 6), serving(node) as (client, _):
        assert [job.revision async for job in client.list_jobs()] == [1, 1, 1]
        assert f"job 'nightly': {WARNING}" in caplog.text
        assert "is not as this program defines it" not in caplog.text
        for flags in (["--dry-run"], []):
            output = await cli(node, "job", "apply", "-f", file, *flags)
            assert WARNING in output and "1 unchanged" in output
        for words in (("show", "filed"), ("preview", "filed"), ("preview", "-f", file)):
            output = await cli(node, "job", *words)
            assert WARNING in output and "not older than 1 h" in output and "deadline is 1 h" in output

        exported = folder / "exported.yaml"
        exported.write_text(await cli(node, "job", "export"))
        assert "3 unchanged" in await cli(node, "job", "apply", "-f", exported)

        file.write_text(FILE % ", jitter: 2h")
        assert "not older than 1 d" in await cli(node, "job", "preview", "-f", file)
        output = await cli(node, "job", "apply", "-f", file)
        assert "+starting_deadline: 1d" in output and "warning" not in output
        job = await client.get_job("filed")
        assert (job.pending, [each.state for each in job.recent]) == (0, ["missed"])
        assert "the cluster was down" in await cli(node, "explain", "filed", "2031-01-01T03:00:00Z")
        await client.apply_job("spread", schedule="@daily", jitter="2h", **ABOUT)
