"""Occurrences of async handlers on one real sidecar. Each has its own job, client and session.

A kill closes the session from outside. The sidecar evicts only when its whole store is full, which would disturb the
other occurrences, so the operator drops all steps instead.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import grpc
import tenure
import tenure.testing
from tenure.testing._explore.scenario import Crash
from tenure.v1 import (
    approval_pb2,
    approval_pb2_grpc,
    dedup_pb2,
    dedup_pb2_grpc,
    job_pb2,
    job_pb2_grpc,
    session_pb2,
    session_pb2_grpc,
    story_pb2,
    story_pb2_grpc,
)

from chaos.handlers import released
from chaos.handlers.events import Event, Kind
from chaos.handlers.in_memory import LOOP_NOTICES, PATH_NOTICES, build_resolution, build_second_call, describe_doubt
from chaos.handlers.interpreter import Interpreter
from chaos.handlers.on_call import Question, Status, attend
from chaos.handlers.services import Process, Services
from chaos.handlers.trees import Case

POLL_MS = 1_000
TIMEOUT_S = 60
ATTEMPT_TIMEOUT_S = 300
# A busy machine must not add faults that the history lacks.
SESSION_TTL_MS = 60_000
# A call makes about two writes, which is what `Case.kills` counts on a double.
MOMENTS_PER_CALL = 4


@contextmanager
def start(release: str | None = None) -> Iterator[Callable[[Case], list[Event]]]:
    next_number = itertools.count().__next__

    def create(case: Case) -> _Job:
        return _Job(Services(case), f"generated-{next_number()}", sidecar.address)

    with tenure.testing.sidecar() as sidecar, released.start(release, create) as play:
        yield play


@dataclass
class _Job:
    services: Services
    name: str
    address: str
    triggered: job_pb2.Occurrence | None = None

    def resume(self, until: int) -> list[Event] | None:
        with grpc.insecure_channel(self.address) as channel:
            return asyncio.run(_play(self, channel, until))


async def _play(job: _Job, channel: grpc.Channel, until: int) -> list[Event] | None:
    services = job.services
    case = services.case
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # Nobody awaits the tasks of a killed attempt.
    # That release has today's rules only with this option.
    options: dict[str, Any] = {"strict": True} if tenure.__version__ == "0.7.0" else {}
    async with tenure.connect(
        job.address,
        ttl_ms=SESSION_TTL_MS,
        timeout=TIMEOUT_S,
        connect_timeout=TIMEOUT_S,
        **options,
    ) as client:
        await client.apply_job(
            job.name,
            owner="chaos",
            runbook_url="https://example.com/runbook",
            attempts_max=case.attempts_max,
            retry_initial=0.1,
            retry_max=0.5,
        )

        def close_session() -> None:
            request = session_pb2.CloseSessionRequest(
                tenant="default", session_id=client.session_id, request_id=uuid4().hex
            )
            session_pb2_grpc.SessionServiceStub(channel).CloseSession(request, TIMEOUT_S)

        @client.job(job.name)
        async def handle(run: tenure.Run) -> None:
            try:
                await Interpreter(_Process(services, run, close_session), is_sync=False).handle()
            except Crash:
                raise asyncio.CancelledError from None
            finally:
                if services.attempts >= until:
                    stop.set()

        stop = asyncio.Event()
        serving = asyncio.create_task(client.work(stop=stop))
        try:
            return await asyncio.to_thread(lambda: attend(case, _Occurrence(job, channel), until))
        finally:
            stop.set()
            await serving


class _Process(Process):
    def note(self, kind: Kind, function: str = "", site: str = "", value: str = "", answer: str = "") -> None:
        for _ in range(MOMENTS_PER_CALL if kind == "saw" else 0):
            self.pass_moment()
        super().note(kind, function, site, value, answer)


def _sign() -> dict[str, Any]:
    return {"actor": "operator", "reason": "checked", "request_id": uuid4().hex}


class _Occurrence:
    def __init__(self, job: _Job, channel: grpc.Channel) -> None:
        self.events = job.services.events
        self._services = job.services
        self._reported = 0
        self._jobs = job_pb2_grpc.JobServiceStub(channel)
        self._records = dedup_pb2_grpc.DedupServiceStub(channel)
        self._approvals = approval_pb2_grpc.ApprovalServiceStub(channel)
        self._stories = story_pb2_grpc.StoryServiceStub(channel)
        request = job_pb2.TriggerJobRequest(tenant="default", name=job.name, **_sign())
        first = job.triggered = job.triggered or self._jobs.TriggerJob(request, TIMEOUT_S).occurrence
        self._which: dict[str, Any] = {
            "tenant": "default",
            "job": job.name,
            "due_wall_ms": first.due_wall_ms,
            "sequence": first.sequence,
        }
        self._doubts: dict[str, dedup_pb2.Record] = {}

    def advance(self) -> Status:
        deadline = time.monotonic() + ATTEMPT_TIMEOUT_S
        while True:
            found = self._jobs.GetOccurrence(job_pb2.GetOccurrenceRequest(**self._which, wait_ms=POLL_MS), TIMEOUT_S)
            status = self._describe(found.occurrence)
            if status != Status("continues", self._reported, loop_notices=status.loop_notices, error=status.error):
                self._reported = status.attempt
                return status
            if time.monotonic() > deadline or found.occurrence.held:
                raise RuntimeError(f"{self._which['job']} does not continue: {found.explanation}")

    def _describe(self, occurrence: job_pb2.Occurrence) -> Status:
        status = Status("continues", 0, error=occurrence.error)
        periods = self._stories.GetStory(story_pb2.GetStoryRequest(**self._which), TIMEOUT_S).story.periods
        notices = {call.notice for period in periods for call in period.calls}
        status.loop_notices = [name for notice, name in LOOP_NOTICES.items() if notice in notices]
        if occurrence.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED:
            calls = (call for period in periods if period.attempt == occurrence.attempt for call in period.calls)
            status.state = "succeeded"
            status.has_effects_not_done = "effects_not_done" in occurrence.reason
            status.has_notice = any(call.notice in PATH_NOTICES for call in calls)
        elif occurrence.state == job_pb2.OCCURRENCE_STATE_FAILED:
            status.state = "failed"
        elif occurrence.held:
            request = dedup_pb2.ListRecordsRequest(tenant="default", prefix=occurrence.idempotency_key, page_size=1_000)
            records = {each.key: each for each in self._records.ListRecords(request, TIMEOUT_S).records}
            self._doubts = {key: each for key, each in records.items() if each.state == dedup_pb2.RECORD_STATE_UNKNOWN}
            status.doubts = [describe_doubt(each, records) for each in self._doubts.values()]
        elif occurrence.state != job_pb2.OCCURRENCE_STATE_RUNNING:
            listed = self._approvals.ListApprovals(
                approval_pb2.ListApprovalsRequest(tenant="default", job=occurrence.job), TIMEOUT_S
            )
            status.requests = [Question(each.approval_id, each.function, each.arguments) for each in listed.approvals]
        status.attempt = self._services.attempts  # An attempt may have run since the occurrence was read.
        return status

    def settle(self, key: str, receipt: str | None) -> None:
        self._resolve(key, build_resolution(receipt))

    def accept(self, key: str, new_path: bool) -> None:
        self._resolve(key, build_resolution(None, new_path=new_path))

    def allow(self, key: str) -> None:
        self._resolve(key, build_second_call())

    def _resolve(self, key: str, resolution: dedup_pb2.ResolveRecordRequest) -> None:
        request = dedup_pb2.ResolveRecordRequest(
            tenant="default", key=key, attempt=self._doubts[key].attempt, **_sign()
        )
        request.MergeFrom(resolution)
        self._records.ResolveRecord(request, TIMEOUT_S)

    def decide(self, key: str, approved: bool) -> None:
        decision = job_pb2.DECISION_APPROVE if approved else job_pb2.DECISION_REJECT
        self._approvals.DecideApproval(
            approval_pb2.DecideApprovalRequest(tenant="default", approval_id=key, decision=decision, **_sign()),
            TIMEOUT_S,
        )

    def evict(self) -> bool:
        return False

    def retry(self, loss: int | None) -> Kind | None:
        request = job_pb2.RetryOccurrenceRequest(**self._which, **_sign())
        if loss is not None:
            due = job_pb2.ExplainOccurrenceRequest(tenant="default", job=request.job, due_wall_ms=request.due_wall_ms)
            entries = self._jobs.ExplainOccurrence(due, TIMEOUT_S).occurrences[0].progress.entries
            stored = [each for each in entries if each.state == job_pb2.PROGRESS_STATE_DONE]
            steps = [each.key for each in stored if each.kind == job_pb2.PROGRESS_KIND_STEP]
            request.drop_from_step = steps[max(loss - 1, 0) % len(steps)] if steps else ""
        self._jobs.RetryOccurrence(request, TIMEOUT_S)
        return "dropped" if request.drop_from_step else None
