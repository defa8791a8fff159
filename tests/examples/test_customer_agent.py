"""The example with a job for each customer, run as a program against a real sidecar."""

from __future__ import annotations

import asyncio
import sys
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
import tenure

from sidecar.dev.processes import base_environment
from tests.support import sidecars

EXAMPLE = sidecars.ROOT / "examples" / "customer_agent.py"
ZONES = {"ann": "Asia/Tokyo", "bob": "America/Los_Angeles"}


async def start(address: str, *arguments: str) -> asyncio.subprocess.Process:
    environment = base_environment() | {"TENURE_ADDRESS": address}
    return await asyncio.create_subprocess_exec(
        sys.executable, EXAMPLE, *arguments, env=environment, stdout=asyncio.subprocess.PIPE
    )


async def run(address: str, *arguments: str) -> str:
    process = await start(address, *arguments)
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode()


@pytest.mark.process
async def test_customers_are_added_while_the_agent_runs() -> None:
    with sidecars.running_sync() as sidecar:
        agent = await start(sidecar.address)
        assert agent.stdout is not None
        try:
            async with asyncio.timeout(120), tenure.connect(sidecar.address) as client:
                await asyncio.gather(*(run(sidecar.address, "add", *customer) for customer in ZONES.items()))
                for customer, zone in ZONES.items():
                    (due,) = await client.preview_job(f"digest-{customer}", count=1)
                    assert f"{due.astimezone(ZoneInfo(zone)):%H:%M}" == "07:00"
                    occurrence = await client.trigger_job(f"digest-{customer}", payload={"customer": customer})
                    day = datetime.fromtimestamp(occurrence.due_wall_ms / 1000, ZoneInfo(zone)).date()
                    # The scheduled occurrence of either customer may also send its email now.
                    while (line := await agent.stdout.readline()) and f"to {customer}:".encode() not in line:
                        pass
                    assert line.decode() == f"email to {customer}: News for {customer} on {day}\n"
                await run(sidecar.address, "remove", "bob")
                (listed,) = (await run(sidecar.address, "list")).splitlines()
                assert listed.startswith("digest-ann: ") and "Asia/Tokyo" in listed
        finally:
            agent.kill()
            await agent.wait()
