"""Work that saw a stop did not succeed: commands and handlers on three nodes, through each kind of stop."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import tenure

from tests.client.sidecar_helpers import options, until_ended
from tests.end_to_end.operating import DEADLINE_S, PATIENT, command, connect
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

# Each program works until the file "go" exists, and returns without an error if it is stopped earlier.
SCRIPT = """
trap 'echo some > "$TENURE_RESULT_FILE"; exit 0' TERM
touch begun; while [ ! -e go ]; do sleep 0.05; done; echo all > "$TENURE_RESULT_FILE"
"""
AGENT = """
import asyncio, pathlib, sys, tenure
job, kind, stop_wait = sys.argv[1:]
begun, go = pathlib.Path("begun"), pathlib.Path("go")

def plain(run):
    begun.touch()
    while not go.exists():
        if run.wait_cancelled(0.05):
            return "some"
    return "all"

async def coroutine(run):
    begun.touch()
    try:
        while not go.exists():
            await asyncio.sleep(0.05)
    except asyncio.CancelledError:
        return "some"
    return "all"

agent = tenure.Agent("stops")
agent.job(job)(globals()[kind])
agent.run(finish_timeout=float(stop_wait))
"""
each_kind = pytest.mark.parametrize("kind", ["command", "plain", "coroutine"])
Nodes = list[sidecars.Process]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    processes = list(sidecars.three(tmp_path_factory.mktemp("stops"), **PATIENT).values())
    try:
        for each in processes:
            each.start()
        asyncio.run(sidecars.all_ready(processes))
        yield processes
    finally:
        for each in processes:
            each.kill()


@asynccontextmanager
async def replica(
    node: sidecars.Process, job: str, kind: str, directory: Path, stop_wait_s: int = 0
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Serve the job. The end of the block is a deploy."""
    worker = ["-m", "sidecar", "worker", "--job", job, "--stop-wait", f"{stop_wait_s}s", "--", "sh", "-c", SCRIPT]
    arguments = worker if kind == "command" else ["-c", AGENT, job, kind, str(stop_wait_s)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    environment |= {"TENURE_ADDRESS": node.address, "PYTHONPATH": str(sidecars.ROOT)}
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=directory, env=environment)
    try:
        await eventually((directory / "begun").exists, DEADLINE_S)
        yield process
        if process.returncode is None:
            process.send_signal(signal.SIGTERM)
        await asyncio.wait_for(process.wait(), DEADLINE_S)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def result_of(client: tenure.Client, job: str) -> tuple[bytes, int]:
    await until_ended(client, job, state="succeeded")
    (occurrence,), _ = await client.explain(job)
    return occurrence.result.strip(), occurrence.attempt


@each_kind
async def test_deploy_leaves_work_for_the_next_replica(nodes: Nodes, kind: str, tmp_path: Path) -> None:
    job = f"deploy-{kind}"
    async with connect(nodes[2]) as client:
        await client.apply_job(job, **options(attempts_max=1))
        await client.trigger_job(job)
        async with replica(nodes[0], job, kind, tmp_path):
            pass
        nodes[0].kill()
        nodes[0].start()
        await sidecars.all_ready(nodes)
        assert "its agent was stopping" in await command("explain", job, address=nodes[0].address)
        (tmp_path / "go").touch()
        async with replica(nodes[1], job, kind, tmp_path):
            assert await result_of(client, job) == (b"all", 2)


@each_kind
async def test_timeout_fails_unfinished_work(nodes: Nodes, kind: str, tmp_path: Path) -> None:
    job = f"timeout-{kind}"
    async with connect(nodes[2]) as client:
        await client.apply_job(job, **options(attempts_max=2, retry_initial=0, run_timeout=3))
        await client.trigger_job(job)
        async with replica(nodes[0], job, kind, tmp_path):
            occurrence = await until_ended(client, job, state="failed")
        assert (occurrence.reason, occurrence.attempt) == ("timeout", 2)


@each_kind
async def test_kill_cancels_unfinished_work(nodes: Nodes, kind: str, tmp_path: Path) -> None:
    job = f"kill-{kind}"
    async with connect(nodes[2]) as client:
        await client.apply_job(job, **options())
        await client.trigger_job(job)
        async with replica(nodes[0], job, kind, tmp_path):
            await client.set_switch("kill", job=job, reason="test")
            assert (await until_ended(client, job, state="cancelled")).reason == "killed"


@each_kind
async def test_work_that_outlasts_drain_and_shutdown_succeeds(nodes: Nodes, kind: str, tmp_path: Path) -> None:
    job = f"drain-{kind}"
    async with connect(nodes[2]) as client:

        async def is_stopping() -> bool:
            return not (await client.get_job(job)).workers

        await client.apply_job(job, **options())
        await client.trigger_job(job)
        async with replica(nodes[0], job, kind, tmp_path, stop_wait_s=600) as process:
            await client.set_switch("drain", job=job, reason="test")
            process.send_signal(signal.SIGTERM)
            await eventually(is_stopping, DEADLINE_S)
            (tmp_path / "go").touch()
            assert await result_of(client, job) == (b"all", 1)
            await asyncio.wait_for(process.wait(), DEADLINE_S)
