"""Occurrences that release 0.4.0 has left unfinished, and today's client at feature level 4."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import grpc.aio
import pytest
from tenure.v1 import job_pb2, job_pb2_grpc

from chaos.sim import releases
from chaos.sim.releases import Release
from sidecar.dev.processes import tie_to_parent
from tests.services.work import BY, definition
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, Cluster, cluster, program_environment
from tests.upgrade.test_finish import command
from tests.upgrade.test_mixed_clients import start

pytestmark = pytest.mark.process

BILLER = str(Path(__file__).with_name("biller.py"))
JOBS = ("unchanged", "reworded", "shrunk", "approved", "caught")
FIRST_HALF = ["draft", "mail-ann", "mail-bob", "mail-di", "mail-flo", "mail-gus", "post-Hello"]
SECOND_HALF = ["mail-cy", "mail-ed", "post-Bye", "refund-a1"]


async def list_occurrences(nodes: Cluster) -> list[job_pb2.Occurrence]:
    async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
        request = job_pb2.ListOccurrencesRequest(tenant="default")
        return list((await job_pb2_grpc.JobServiceStub(channel).ListOccurrences(request, timeout=STOP_S)).occurrences)


async def trigger_all(nodes: Cluster) -> None:
    async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
        stub = job_pb2_grpc.JobServiceStub(channel)
        await stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=map(definition, JOBS)), timeout=STOP_S)
        for job in JOBS:
            await stub.TriggerJob(job_pb2.TriggerJobRequest(tenant="default", name=job, **BY), timeout=STOP_S)


async def work(nodes: Cluster, client: Release, version: str) -> list[str]:
    """Run the worker until each occurrence has ended or waits for an approval, and return its effects."""

    async def is_idle() -> bool:
        rows = await list_occurrences(nodes)
        return all(row.state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED or row.approval_id for row in rows)

    arguments = tie_to_parent([sys.executable, BILLER, nodes.address("n1"), version])
    environment = os.environ | program_environment(client)
    process = await asyncio.create_subprocess_exec(*arguments, env=environment, stdout=asyncio.subprocess.PIPE)
    try:
        await eventually(is_idle, STOP_S)
    finally:
        process.terminate()
        output, _ = await process.communicate()
    return sorted(output.decode().split())


@pytest.mark.parametrize(
    ("first", "upgrades", "second"),
    [("old", True, "new"), ("old", True, "old"), ("old", False, "new"), ("new", False, "old"), ("new", True, "new")],
)
async def test_unfinished_occurrences_of_level_4_finish(
    first: str, upgrades: bool, second: str, tmp_path: Path
) -> None:
    versions = {"old": releases.get("0.4.0"), "new": NOW}
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, versions["old"])
        await trigger_all(nodes)
        assert await work(nodes, versions[first], "first") == FIRST_HALF
        for row in await list_occurrences(nodes):
            arguments = ("approval", "approve", row.approval_id) if row.approval_id else ("job", "retry", row.job)
            status, output = await command(nodes, *arguments, "--reason", "test")
            assert status == 0, output
        if upgrades:
            await nodes.stop("n1")
            await start(nodes, NOW)
        assert await work(nodes, versions[second], "second") == SECOND_HALF
        assert {row.state for row in await list_occurrences(nodes)} == {job_pb2.OCCURRENCE_STATE_SUCCEEDED}
