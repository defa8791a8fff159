"""An agent that polls: for tests of commands that look at what agents do."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc.aio
from tenure.v1 import dedup_pb2, dedup_pb2_grpc, job_pb2, job_pb2_grpc, session_pb2, session_pb2_grpc

from tests.support.waiting import eventually

WAIT_MS = 10_000


@dataclass(frozen=True)
class Agent:
    stub: Any
    session: str
    tenant: str
    dedup: Any

    async def claim(self, *jobs: str) -> job_pb2.Run:
        """The next run of these jobs; AssertionError when there is none in time."""
        request = job_pb2.ClaimRunRequest(tenant=self.tenant, session_id=self.session, jobs=jobs, wait_ms=WAIT_MS)
        response = await self.stub.ClaimRun(request, timeout=WAIT_MS / 1_000 + 5)
        assert response.HasField("run"), f"no run of {jobs}"
        run: job_pb2.Run = response.run
        return run

    async def complete(self, run: job_pb2.Run, result: bytes = b"") -> None:
        await self.stub.CompleteRun(job_pb2.CompleteRunRequest(**self._named(run), result=result), timeout=10)

    async def fail(self, run: job_pb2.Run, error: str, *, retryable: bool, **how: Any) -> None:
        request = job_pb2.FailRunRequest(**self._named(run), error=error, retryable=retryable, **how)
        await self.stub.FailRun(request, timeout=10)

    async def step(self, run: job_pb2.Run, name: str, detail: str, duration_ms: int) -> None:
        key = f"{run.idempotency_key}/{name}/{detail}"
        request = job_pb2.SaveStepRequest(
            **self._named(run), key=key, name=name, detail=detail, result=b"1", duration_ms=duration_ms
        )
        await self.stub.SaveStep(request, timeout=10)

    async def report(self, run: job_pb2.Run, call: job_pb2.Call, **changes: Any) -> None:
        fields = {field.name: value for field, value in call.ListFields()} | changes
        await self.stub.ReportCalls(job_pb2.ReportCallsRequest(**self._named(run), calls=[fields]), timeout=10)

    async def doubt(self, run: job_pb2.Run, name: str, detail: str, error: str) -> str:
        """Leave an effect of the run in doubt, and return its key."""
        key = f"{run.idempotency_key}/{name}/{detail}"
        owner: dict[str, Any] = {"tenant": self.tenant, "session_id": self.session, "key": key}
        begin = dedup_pb2.BeginRecordRequest(**owner, name=name, detail=detail, request_id=uuid.uuid4().hex)
        attempt = (await self.dedup.BeginRecord(begin, timeout=10)).record.attempt
        fail = dedup_pb2.FailRecordRequest(**owner, attempt=attempt, error=error, in_doubt=True)
        await self.dedup.FailRecord(fail, timeout=10)
        return key

    async def change_path(self, run: job_pb2.Run) -> str:
        """Complete the effect ``email (old)``, and hold ``email (new)`` as standing for it. Return the held key."""
        old, new = (f"{run.idempotency_key}/email/{detail}" for detail in ("old", "new"))
        owner: dict[str, Any] = {"tenant": self.tenant, "session_id": self.session}
        for key, detail, stands_for in ((old, "old", ""), (new, "new", old)):
            placement = dedup_pb2.Placement(stands_for=stands_for)
            begin = dedup_pb2.BeginRecordRequest(**owner, key=key, name="email", detail=detail, placement=placement)
            await self.dedup.BeginRecord(begin, timeout=10)
        await self.dedup.CompleteRecord(
            dedup_pb2.CompleteRecordRequest(**owner, key=old, attempt=1, result=b"7"), timeout=10
        )
        await self.dedup.FailRecord(dedup_pb2.FailRecordRequest(**owner, key=new, attempt=1, in_doubt=True), timeout=10)
        return new

    async def hold(self, run: job_pb2.Run, kind: str, name: str, why: str) -> str:
        """Hold the path or one call, at a call that has no record. Return the hold's key."""
        ending = "inputs-state" if kind == "inputs" else kind
        key = f"{run.idempotency_key}-{ending}-{run.token}"
        owner: dict[str, Any] = {"tenant": self.tenant, "session_id": self.session, "key": key}
        placement = dedup_pb2.Placement(stands_for="a-step", whole_path=True)
        await self.dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**owner, name=name, placement=placement), timeout=10)
        fail = dedup_pb2.FailRecordRequest(**owner, attempt=1, error=why, in_doubt=True)
        await self.dedup.FailRecord(fail, timeout=10)
        return key

    async def reject(self, key: str) -> None:
        """Try an effect, and report that the other system rejected it."""
        owner: dict[str, Any] = {"tenant": self.tenant, "session_id": self.session, "key": key}
        begun = await self.dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**owner), timeout=10)
        fail = dedup_pb2.FailRecordRequest(**owner, attempt=begun.record.attempt, retryable=True, rejected=True)
        await self.dedup.FailRecord(fail, timeout=10)

    async def acknowledge(self, run: job_pb2.Run) -> None:
        """When it has been interrupted."""
        wanted = job_pb2.GetRunRequest(tenant=self.tenant, run_id=run.run_id)

        async def interrupted() -> bool:
            found: job_pb2.GetRunResponse = await self.stub.GetRun(wanted, timeout=10)
            return found.run.interrupted

        await eventually(interrupted)
        await self.stub.AcknowledgeInterrupt(job_pb2.AcknowledgeInterruptRequest(**self._named(run)), timeout=10)

    def _named(self, run: job_pb2.Run) -> dict[str, Any]:
        return {"tenant": self.tenant, "session_id": self.session, "run_id": run.run_id, "token": run.token}


@asynccontextmanager
async def agent(address: str, name: str = "crawler", tenant: str = "default") -> AsyncIterator[Agent]:
    """A session without a stream, that is closed at the end: what it still runs then is lost."""
    async with grpc.aio.insecure_channel(address) as channel:
        sessions = session_pb2_grpc.SessionServiceStub(channel)
        info = session_pb2.AgentInfo(agent=name, host="host-7")
        request = session_pb2.OpenSessionRequest(tenant=tenant, info=info, ttl_ms=600_000)
        session = (await sessions.OpenSession(request, timeout=10)).session.session_id
        try:
            yield Agent(job_pb2_grpc.JobServiceStub(channel), session, tenant, dedup_pb2_grpc.DedupServiceStub(channel))
        finally:
            closing = session_pb2.CloseSessionRequest(tenant=tenant, session_id=session)
            await sessions.CloseSession(closing, timeout=10)
