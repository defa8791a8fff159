"""Jobs on a real sidecar, as an operator's program sees them."""

import asyncio
import contextlib
import dataclasses
import uuid

import grpc
import tenure
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

from tests.support.waiting import eventually

OPTIONS = {"owner": "a", "runbook_url": "https://wiki.example/a", "retry_initial": 0.01}
UNFINISHED = ("pending", "running", "retrying")


@dataclasses.dataclass
class Job:
    client: tenure.Client
    name: str
    address: str

    async def occurrence(self):
        (found,), _ = await self.client.explain(self.name)
        return found

    async def has_ended(self):
        return (await self.occurrence()).state not in UNFINISHED

    async def reaches(self, state):
        await eventually(self.has_ended, 120, "the occurrence ends")
        found = await self.occurrence()
        assert found.state == state, (found.state, found.reason, found.error)
        return found

    async def effects(self):
        """Return the names of the occurrence's effects."""
        async with grpc.aio.insecure_channel(self.address) as channel:
            request = dedup_pb2.ListRecordsRequest(tenant="default", page_size=1_000)
            records = (await dedup_pb2_grpc.DedupServiceStub(channel).ListRecords(request, timeout=10)).records
        return sorted(each.name for each in records if each.job == self.name)

    async def requests(self):
        """Wait for approval requests, and return them."""

        async def is_waiting():
            assert not await self.has_ended(), await self.occurrence()
            return await self.client.list_approvals(self.name)

        await eventually(is_waiting, 120, "the run asks for an approval")
        return await self.client.list_approvals(self.name)


@contextlib.asynccontextmanager
async def triggered(address, handler=None, **options):
    """Define and trigger a job. With a handler, also serve it in this process."""
    async with tenure.connect(address) as client:
        job = Job(client, f"job-{uuid.uuid4().hex}", address)
        await client.apply_job(job.name, **OPTIONS | options)
        await client.trigger_job(job.name)
        if handler is None:
            yield job
            return
        client.job(job.name)(handler)
        working = asyncio.create_task(client.work())
        try:
            yield job
        finally:
            client.stop_work()
            await working


def fail_first(run):
    if run.attempt == 1:
        raise ValueError("a later failure")
