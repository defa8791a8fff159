"""An agent that restarts leaves an operator's delete and pause in place, logs why, and serves its other jobs."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import tenure

from scripts import releases
from sidecar.cli.app import run
from sidecar.dev.processes import tie_to_parent
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, program_environment
from tests.upgrade.fleet import close_sessions_of, fleet_of

pytestmark = pytest.mark.process

DEFINER = str(Path(__file__).with_name("definer.py"))


@asynccontextmanager
async def agent(
    client: tenure.Client, address: str, release: str, *, closing_at: str = ""
) -> AsyncIterator[asyncio.StreamReader]:
    """Run definer.py, and yield its log once it serves the job "paused".

    ``closing_at`` is an address with the operator role, if ``address`` has only the agent role.
    """
    environment = program_environment(NOW if release == "now" else releases.get(release))
    command = tie_to_parent([sys.executable, DEFINER, address])
    process = await asyncio.create_subprocess_exec(
        *command, env=os.environ | environment, stdout=asyncio.subprocess.PIPE
    )

    async def has_workers(count: int) -> bool:
        try:
            return (await client.get_job("paused")).workers == count
        except tenure.NotFound:
            return False

    try:
        await eventually(lambda: has_workers(1), STOP_S, "the agent serves")
        assert process.stdout is not None
        yield process.stdout
    finally:
        process.kill()
        await process.communicate()
    if release != "now":
        await close_sessions_of(process.pid, closing_at or address)
    await eventually(lambda: has_workers(0), STOP_S, "the agent is gone")


@pytest.mark.parametrize("release", [releases.LATEST, "now"])
async def test_a_deleted_job_stays_deleted(tmp_path: Path, release: str) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        client = fleet.client
        address = fleet.address

        async def operate(*words: str) -> None:
            assert await asyncio.to_thread(run, [*words, "--reason", "moved", "--address", address]) == 0

        if release == "now":  # a client's delete blocks nothing, whatever its role
            async with agent(client, address, release):
                await client.delete_job("deleted")
        async with agent(client, address, release):
            await operate("job", "delete", "deleted")
            await operate("pause", "paused")
        async with agent(client, address, release) as log:
            while b"deleted job deleted (moved)" not in (line := await asyncio.wait_for(log.readline(), STOP_S)):
                assert line, "the agent has exited"
            with pytest.raises(tenure.NotFound):
                await client.get_job("deleted")
            with pytest.raises(tenure.SwitchedOff):
                await client.trigger_job("paused")
