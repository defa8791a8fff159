"""The keys of triggers that release 0.6.0 stored are still known after the upgrade."""

import asyncio
import sys

import pytest
import tenure

from scripts import releases
from tests.client.sidecar_helpers import MANUAL, working
from tests.upgrade.cluster import NOW, STOP_S, cluster, program_environment
from tests.upgrade.fleet import start
from tests.upgrade.test_finish import command

pytestmark = pytest.mark.process

OLD_PROGRAM = f"""
import asyncio, sys, tenure

async def main():
    async with tenure.connect(sys.argv[1]) as client:
        client.job("ticket")(lambda run: "answered")
        await client.apply_job("ticket", **{MANUAL}, history_count=1)
        working = asyncio.create_task(client.work())
        for key in ("first", "second"):
            await client.wait_for_result(await client.trigger_job("ticket", key=key))
        client.stop_work()
        await working

asyncio.run(main())
"""


async def test_ends_are_kept_from_the_upgrade_on(tmp_path):
    old = releases.get("0.6.0")
    async with cluster(tmp_path, ["n1"]) as nodes:
        await start(nodes, old)
        program = await asyncio.create_subprocess_exec(
            sys.executable, "-c", OLD_PROGRAM, nodes.address("n1"), env=program_environment(old), cwd=tmp_path
        )
        assert await asyncio.wait_for(program.wait(), STOP_S) == 0

        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
            client.job("ticket")(lambda run: "answered")
            async with working(client):  # This occurrence pushes the second one out of the history.
                await client.wait_for_result(await client.trigger_job("ticket", key="third"))
            await client.apply_job("ticket", **MANUAL, history_count=62_000)
        for key, outcome in (("first", "end unknown"), ("second", "succeeded")):
            status, text = await command(nodes, "explain", "--key", key)
            assert status == 0 and f"ticket: {outcome}" in text and "triggered" in text
