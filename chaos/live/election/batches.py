"""Triggers batches of work while one replica is a sick worker, and records what the cluster makes of it."""

from __future__ import annotations

import asyncio
import re
import time

import grpc.aio
import tenure
from tenure.v1 import election_pb2, job_pb2, job_pb2_grpc, overview_pb2, overview_pb2_grpc

from chaos.history import SickWorker, Writer
from chaos.sickness import Sickness

BATCH_SIZE = 12  # enough to keep the healthy replicas busy, so that only the sick one is free for a retry
LIMIT_S = 60.0


async def run_batches(address: str, replica: str, sickness: Sickness, history: Writer) -> None:
    """Trigger batches until the overview names the replica, an occurrence is lost, or a minute has passed."""
    job = f"worker-{sickness}"
    end_s = time.monotonic() + LIMIT_S
    succeeded: list[bool] = []
    explanation = ""
    async with tenure.connect(address) as client:
        while not explanation and all(succeeded) and time.monotonic() < end_s:
            succeeded += await asyncio.gather(*(_succeeds(client, job) for _ in range(BATCH_SIZE)))
            explanation = await _find_explanation(address, replica, job, sickness)
    history.write(
        SickWorker(
            client=replica,
            job=job,
            at_us=history.now_us(),
            triggered=len(succeeded),
            succeeded=sum(succeeded),
            explanation=explanation,
        )
    )


async def _succeeds(client: tenure.Client, job: str) -> bool:
    try:
        await client.wait_for_result(await client.trigger_job(job, must_run=True), timeout=LIMIT_S)
    except (tenure.TenureError, TimeoutError):
        return False
    return True


async def _find_explanation(address: str, replica: str, job: str, sickness: Sickness) -> str:
    async with grpc.aio.insecure_channel(address) as channel:
        stub = overview_pb2_grpc.OverviewServiceStub(channel)
        overview = await stub.GetOverview(overview_pb2.GetOverviewRequest(), timeout=LIMIT_S)
    for each in overview.sick_replicas:
        is_blocked = sickness is Sickness.BLOCKS and each.stall.cause == election_pb2.STALL_CAUSE_BLOCKED_LOOP
        if each.replica.agent == replica and (is_blocked or job in (each.job, each.stall.job)):
            return str(each.explanation)
    # The overview states only the first of a replica's failing handlers, which may be that of an earlier fault.
    for each in overview.sick_replicas:
        if each.replica.agent == replica and each.handler:
            return await _ask_about_job(address, replica, each.tenant, job)
    return ""


async def _ask_about_job(address: str, replica: str, tenant: str, job: str) -> str:
    async with grpc.aio.insecure_channel(address) as channel:
        request = job_pb2.ExplainOccurrenceRequest(tenant=tenant, job=job)
        response = await job_pb2_grpc.JobServiceStub(channel).ExplainOccurrence(request, timeout=LIMIT_S)
    found = re.search(rf"\b{re.escape(replica)} [^;]*keeps failing at {job} [^;]*", response.explanation)
    return found[0] if found else ""
