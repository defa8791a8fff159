"""Occurrences that a release has left unfinished continue after the upgrade."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import NamedTuple

import grpc.aio
import pytest
from tenure.v1 import job_pb2, job_pb2_grpc

from scripts import releases
from scripts.releases import Release
from sidecar.dev.processes import tie_to_parent
from tests.services.work import BY, definition
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, Cluster, cluster, program_environment
from tests.upgrade.fleet import start
from tests.upgrade.test_finish import command

pytestmark = pytest.mark.process


class Worker(NamedTuple):
    """A program, and the sorted lines that each of its two versions prints."""

    file: str
    jobs: tuple[str, ...]
    first_half: list[str]
    second_half: list[str]


BILLER = Worker(
    "biller.py",
    ("unchanged", "reworded", "approved", "caught"),
    ["draft", "mail-ann", "mail-bob", "mail-flo", "mail-gus", "post-Hello"],
    ["mail-cy", "post-Bye", "refund-a1"],
)
# Release 0.4.0 stores no caught errors.
EARLY_BILLER = BILLER._replace(
    jobs=BILLER.jobs[:-1], first_half=[each for each in BILLER.first_half if "gus" not in each]
)
SHOPPER = Worker(
    "shopper.py",
    ("journal", "loop_state", "requests"),
    ["add", "add", "request", "request", "told-sold_out", "turn", "turn"],
    ["answers-first-first", "cart-bag-first-first-10", "closed-sold_out"],
)


async def list_occurrences(nodes: Cluster) -> list[job_pb2.Occurrence]:
    async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
        request = job_pb2.ListOccurrencesRequest(tenant="default")
        return list((await job_pb2_grpc.JobServiceStub(channel).ListOccurrences(request, timeout=STOP_S)).occurrences)


async def trigger_all(nodes: Cluster, jobs: tuple[str, ...]) -> None:
    async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
        stub = job_pb2_grpc.JobServiceStub(channel)
        await stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=map(definition, jobs)), timeout=STOP_S)
        for job in jobs:
            await stub.TriggerJob(job_pb2.TriggerJobRequest(tenant="default", name=job, **BY), timeout=STOP_S)


async def continue_all(nodes: Cluster) -> None:
    for row in await list_occurrences(nodes):
        arguments = ("approval", "approve", row.approval_id) if row.approval_id else ("job", "retry", row.job)
        status, output = await command(nodes, *arguments, "--reason", "test", release=nodes.releases["n1"])
        assert status == 0, output


async def work(nodes: Cluster, worker: Worker, client: Release, version: str) -> list[str]:
    program = [sys.executable, str(Path(__file__).with_name(worker.file)), nodes.address("n1"), version]
    return await run_until_idle(nodes, program, program_environment(client))


async def run_until_idle(nodes: Cluster, program: list[str], variables: dict[str, str]) -> list[str]:
    """Run a worker until each occurrence has ended or waits for an approval, and return its effects."""

    async def is_idle() -> bool:
        rows = await list_occurrences(nodes)
        return all(row.state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED or row.approval_id for row in rows)

    arguments = tie_to_parent(program)
    environment = os.environ | variables
    process = await asyncio.create_subprocess_exec(*arguments, env=environment, stdout=asyncio.subprocess.PIPE)
    try:
        await eventually(is_idle, STOP_S)
    finally:
        process.terminate()
        output, _ = await process.communicate()
    return sorted(output.decode().split())


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("old", "old"), ("0.9.0", "new")])
@pytest.mark.parametrize(
    ("release", "worker"),
    [("0.4.0", EARLY_BILLER), ("0.5.0", BILLER), ("0.5.0", SHOPPER)],
    ids=["0.4.0", "0.5.0", "formats"],
)
async def test_unfinished_occurrences_of_a_release_finish(
    release: str, worker: Worker, first: str, second: str, tmp_path: Path
) -> None:
    versions = {"old": releases.get(release), "0.9.0": releases.get("0.9.0"), "new": NOW}
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, versions["old"])
        await trigger_all(nodes, worker.jobs)
        assert await work(nodes, worker, versions[first], "first") == worker.first_half
        await continue_all(nodes)
        await nodes.stop("n1")
        await start(nodes, NOW)
        assert await work(nodes, worker, versions[second], "second") == worker.second_half
        assert {row.state for row in await list_occurrences(nodes)} == {job_pb2.OCCURRENCE_STATE_SUCCEEDED}
