"""A program on stubs retries a call, and its abandoned first try reaches the log of a real sidecar afterwards."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from tenure.v1 import job_pb2, job_pb2_grpc, lease_pb2, session_pb2

from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

# Delay the first proposal of the request "late", as a slow link to the leader does, until the request "deliver".
SLOW_LINK = """
from pathlib import Path
from sidecar.proposer import AsyncProposer
from sidecar.services.leases import AcquireCall
from sidecar.services.runs import ClaimCall

submit, delayed = AsyncProposer.submit, []

def delay(*args, **options):
    name = getattr(options.get("key"), "name", "")
    if name == "late" and not delayed:
        delayed.append(lambda: submit(*args, **options))
        return Path(FOLDER, "delayed").touch()
    if name == "deliver":
        delayed[0]()
    return submit(*args, **options)

AsyncProposer.submit = delay
for call in (AcquireCall, ClaimCall):
    call.give_up = lambda self, give_up=call.give_up: (give_up(self), Path(FOLDER, "abandoned").touch())
"""


class Program:
    def __init__(self, folder: Path, channel: grpc.aio.Channel) -> None:
        self._folder = folder
        self._sessions = sidecars.sessions(channel)
        self.leases = sidecars.leases(channel)
        self.jobs: Any = job_pb2_grpc.JobServiceStub(channel)

    async def open_session(self, request_id: str = "") -> str:
        request = session_pb2.OpenSessionRequest(tenant="default", ttl_ms=300_000, request_id=request_id)
        return (await self._sessions.OpenSession(request, timeout=60)).session.session_id

    async def call_twice(self, method: Any, request: Any) -> Any:
        """Return the retry's response, once the first try and its undo have been applied."""
        request.request_id = "late"
        first = method(request, timeout=60)
        await eventually((self._folder / "delayed").exists)
        first.cancel()
        await eventually((self._folder / "abandoned").exists)
        response = await method(request, timeout=60)
        await self.open_session("deliver")
        await self.open_session()  # This write follows the undo in the log.
        return response


@pytest.fixture
async def program(tmp_path: Path) -> AsyncIterator[Program]:
    node = sidecars.one(tmp_path)
    node.use_prelude(f"FOLDER = {str(tmp_path)!r}{SLOW_LINK}")
    node.start()
    try:
        await node.ready()
        async with node.channel() as channel:
            yield Program(tmp_path, channel)
    finally:
        node.kill()


async def test_rival_cannot_take_an_acknowledged_lease(program: Program) -> None:
    holder, rival = [
        lease_pb2.AcquireLeaseRequest(tenant="default", name="mail", session_id=await program.open_session())
        for _ in range(2)
    ]
    grant = await program.call_twice(program.leases.AcquireLease, holder)
    with pytest.raises(grpc.aio.AioRpcError, match=f"held by {holder.session_id} with token {grant.token}"):
        await program.leases.AcquireLease(rival, timeout=60)


async def test_worker_completes_an_acknowledged_run(program: Program) -> None:
    jobs = program.jobs
    job: Any = {"tenant": "default", "name": "mail"}
    spec = {"owner": "test", "runbook_url": "https://wiki.example/mail", "schedule": {"manual": {}}}
    await jobs.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=[job | {"spec": spec}], actor="test"), timeout=60)
    await jobs.TriggerJob(job_pb2.TriggerJobRequest(**job, actor="test", reason="test"), timeout=60)
    worker: Any = {"tenant": "default", "session_id": await program.open_session()}
    run = (await program.call_twice(jobs.ClaimRun, job_pb2.ClaimRunRequest(**worker, jobs=["mail"]))).run
    done = await jobs.CompleteRun(job_pb2.CompleteRunRequest(**worker, run_id=run.run_id, token=run.token), timeout=60)
    assert done.revision
