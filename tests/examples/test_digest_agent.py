"""The digest agent continues in another process, although its handlers' object names that process."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest
import tenure
import tenure.testing

from sidecar.dev.processes import tie_to_parent

pytestmark = pytest.mark.process

# Prints each of the agent's pauses: three in steps, and then two in the write. It stays in the one that STALL names.
PROGRAM = """
import asyncio, itertools, os
from examples import digest_agent

pauses = itertools.count(1)

async def take_time(self):
    number = next(pauses)
    print("pause", number, flush=True)
    if number == int(os.environ["STALL"]):
        await asyncio.Future()

digest_agent.DigestAgent.take_time = take_time
digest_agent.main()
"""


async def test_crash_holds_nothing_and_repeats_no_step(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("one two three\n\nfour five\n\nsix\n")

    async def start(name: str, stall: int) -> asyncio.subprocess.Process:
        files = ["--inbox", tmp_path, "--ledger", tmp_path / "ledger.db", "--history", tmp_path / f"{name}.jsonl"]
        return await asyncio.create_subprocess_exec(
            *tie_to_parent([sys.executable, "-c", PROGRAM, "--name", name, *map(str, files)]),
            cwd=Path(__file__).parents[2],
            env={"TENURE_ADDRESS": sidecar.address, "STALL": str(stall)},
            stdout=asyncio.subprocess.PIPE,
        )

    with tenure.testing.sidecar() as sidecar:
        async with tenure.connect(sidecar.address) as client:
            for job in ("digest", "heartbeat"):
                await client.apply_job(job, owner="a", runbook_url="https://wiki.example/a", retry_initial=0.01)
            occurrence = await client.trigger_job("digest")
            first = await start("agent-1", stall=3)
            try:
                assert first.stdout is not None
                await asyncio.wait_for(first.stdout.readuntil(b"pause 3"), 60)
            finally:
                first.kill()
                await first.communicate()
            second = await start("agent-2", stall=0)
            try:
                result = await client.wait_for_result(occurrence, timeout=60)
            finally:
                second.terminate()
                output, _ = await second.communicate()
    assert (result["words"], output.count(b"pause")) == (6, 1 + 2)
