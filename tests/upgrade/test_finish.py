"""A release's features apply only when a person finishes the upgrade, or a day later. From then on an older node
stops and harms nothing, and nodes repair each other's state."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import grpc.aio
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from chaos.sim import releases
from chaos.sim.releases import level_of
from sidecar.core.kernel.levels import LEVEL, RELEASES
from tests.cli.agent import agent
from tests.support.waiting import eventually
from tests.upgrade.cluster import CALL_S, NOW, STOP_S, Cluster, cluster

pytestmark = pytest.mark.process

DAMAGED = str(Path(__file__).with_name("damaged.py"))
FINISH = ("cluster", "upgrade", "--finish", "--reason", "all is well")


@pytest.mark.parametrize("name", [name for name in releases.RELEASES if level_of(name) < LEVEL])
async def test_an_upgrade_is_finished_when_no_node_is_behind(name: str, tmp_path: Path) -> None:
    old = releases.get(name)
    first = level_of(name) == 1
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        status, said = await command(nodes, "cluster", "upgrade")
        if first:
            assert status == 1 and "call a node that runs the new release" in said, said
        else:
            assert status == 0 and f"of release {name}" in said, said
        await exchange(nodes, "n1")
        await exchange(nodes, "n2")
        status, said = await command(nodes, *FINISH)
        assert status == 1 and f"n3 ({name}, level" in said, said
        # A rule that has changed: all nodes still decide by the old one.
        assert await stopped_workers(nodes, "before", 2) == [True, not first]
        await nodes.agree()

        await exchange(nodes, "n3")
        assert (await nodes.status("n1")).way_back.startswith(f"nodes can be rolled back to release {name} until ")
        status, said = await command(nodes, *FINISH)
        assert status == 0 and f"every node needs release {RELEASES[LEVEL]} or later" in said, said
        assert await stopped_workers(nodes, "after", 4) == [True] * 4
        await nodes.agree()
        assert {(await nodes.status(node)).feature_level.level for node in nodes.nodes} == {LEVEL}

        await nodes.stop("n3")
        late = await nodes.launch("n3", old)
        await eventually(lambda: not late.running, STOP_S, "the older node stops")
        assert late.exit_status not in (0, None), late.log_tail(20)
        await damaged_and_repaired(nodes, "n3", tmp_path / "damage")  # on the same data folder


async def test_rollback_within_a_level_outlasts_the_finish(tmp_path: Path) -> None:
    # If no release has this version's level, a node of this version stands in for the old one.
    old = releases.get(releases.LATEST) if level_of(releases.LATEST) == LEVEL else NOW
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        assert await stopped_workers(nodes, "before", 2) == [True] * 2
        for node in nodes.nodes:
            await exchange(nodes, node)
        status, said = await command(nodes, *FINISH)
        assert status == 0, said
        assert (await nodes.status("n1")).way_back == f"nodes can run release {RELEASES[LEVEL]} or a later one"

        await nodes.stop("n3")
        await nodes.start("n3", old)
        await nodes.lead("n3")
        assert await stopped_workers(nodes, "after", 4) == [True] * 4
        await nodes.agree()


async def damaged_and_repaired(nodes: Cluster, node: str, sign: Path) -> None:
    """Start a node, damage its state, and wait until it has got the others'."""
    await nodes.start(node, NOW, (sys.executable, DAMAGED, str(sign)))
    await nodes.agree()
    await asyncio.to_thread(sign.touch)
    # Nodes that have nothing to decide compare nothing.
    async with tenure.connect(nodes.address("n1"), ttl_ms=1_000):
        for said in ("the state of this node differs", "matches the majority's again"):
            await eventually(lambda: said in nodes.sidecars[node].log_tail(1_000), STOP_S, said)  # noqa: B023
    await nodes.agree()


async def command(nodes: Cluster, *arguments: str) -> tuple[int, str]:
    """Exit status and output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", *arguments, "--address", nodes.address("n1"),
        env=os.environ | {"COLUMNS": "200"}, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    said, _ = await asyncio.wait_for(process.communicate(), STOP_S)
    return process.returncode or 0, said.decode()


async def exchange(nodes: Cluster, node: str) -> None:
    await nodes.stop(node)
    await nodes.start(node, NOW)


async def stopped_workers(nodes: Cluster, job: str, count: int) -> list[bool]:
    """For so many workers that are stopped in the middle of a run: whether another one gets it. The job allows two
    attempts, of which such a one counts only by the rule of the first release."""
    address = nodes.address("n1")
    async with tenure.connect(address) as client, agent(address) as worker:
        await client.apply_job(
            job,
            owner="tests",
            runbook_url="https://runbooks.test/job",
            attempts_max=2,
            retry_initial=0.1,
            retry_max=0.1,
        )
        await client.trigger_job(job)
        retried = []
        async with grpc.aio.insecure_channel(address) as channel:
            for _ in range(count):
                run = await worker.claim(job)
                request = job_pb2.FailRunRequest(
                    tenant=worker.tenant, session_id=worker.session, run_id=run.run_id, token=run.token,
                    error="stopped", retryable=True, worker_stopped=True,
                )  # fmt: skip
                retried.append((await job_pb2_grpc.JobServiceStub(channel).FailRun(request, timeout=CALL_S)).retrying)
        return retried
