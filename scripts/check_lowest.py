"""Test the Python client with the oldest supported dependencies, against a real sidecar that has the newest."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

import tenure

ROOT = Path(__file__).resolve().parent.parent
CLIENT = ROOT / "clients" / "python"
# The oldest grpcio release that has wheels for each newer Python version.
FIRST_WHEELS = {(3, 13): "1.66.2", (3, 14): "1.75.1"}


def lowest_versions() -> list[str]:
    """Return the client's dependencies, each pinned to its lowest supported version."""
    project = tomllib.loads((CLIENT / "pyproject.toml").read_text())["project"]
    named = [re.match(r"([\w-]+)>=([\d.]+)", each) for each in project["dependencies"]]
    versions = {each[1]: each[2] for each in named if each is not None}
    versions["grpcio"] = FIRST_WHEELS.get(sys.version_info[:2], versions["grpcio"])
    return [f"{name}=={version}" for name, version in versions.items()]


def main() -> None:
    from tenure.testing import sidecar

    with tempfile.TemporaryDirectory() as folder, sidecar() as running:
        venv.create(folder, with_pip=True)
        python = f"{folder}/bin/python"
        print("with", *lowest_versions(), flush=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", str(CLIENT), *lowest_versions()], check=True)
        subprocess.run([python, "-W", "error", __file__, running.address], check=True, timeout=120)


# ---- the test that runs with the lowest versions ---------------------------------------------------------------


async def exercise_client(address: str) -> None:
    async with tenure.connect(address) as client:
        events = client.watch(1)
        assert (await anext(events)).revision == 1
        await events.aclose()
        async with client.lease("report", wait=5) as lease:
            assert (await lease.check()).current
            assert [each.name async for each in client.list_leases()] == ["report"]
        calls = []

        @client.idempotent(key=str)
        async def pay(order: int) -> str:
            calls.append(order)
            return "paid"

        assert [await pay(1), await pay(1), calls] == ["paid", "paid", [1]]
        ended = asyncio.Event()

        @client.job("digest", owner="tests", runbook_url="https://runbooks.test/", attempts_max=2, retry_initial=0.1)
        async def digest(run: tenure.Run) -> None:
            if run.last_checkpoint is None:
                await run.checkpoint("half")
                raise tenure.Retry
            assert (run.attempt, run.last_checkpoint) == (2, b"half")
            ended.set()

        working = asyncio.create_task(client.work())
        while True:
            try:
                await client.trigger_job("digest")
                break
            except tenure.NotFound:
                await asyncio.sleep(0.05)
        await asyncio.wait_for(ended.wait(), 30)
        switch = await client.set_switch("pause", "tried", job="digest")
        await client.clear_switch(switch.switch_id, "tried")
        client.stop_work()
        await working


if __name__ == "__main__":
    if len(sys.argv) > 1:
        asyncio.run(exercise_client(sys.argv[1]))
        print("leases, keys, jobs, switches and events work")
    else:
        main()
