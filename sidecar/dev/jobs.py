"""Reads and controls the jobs of a development cluster, through the same API that the CLI uses."""

from __future__ import annotations

import uuid
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import grpc
import grpc.aio
from tenure.v1 import job_pb2, job_pb2_grpc, lease_pb2, switch_pb2, switch_pb2_grpc

from sidecar.core.jobs import reasons
from sidecar.dev.cluster import ACTOR
from sidecar.dev.effects import Due, RecordedOutcomes
from sidecar.dev.errors import DevError
from sidecar.files import job_files
from sidecar.text.reasons import in_words

T = TypeVar("T")

TENANT = "default"
CALL_TIMEOUT_S = 5.0
POLL_TIMEOUT_S = 1.0
LOCAL = lease_pb2.CONSISTENCY_LOCAL
TRIGGER = job_pb2.OCCURRENCE_ORIGIN_TRIGGER
MODES = {
    "pause": switch_pb2.SWITCH_MODE_PAUSE,
    "drain": switch_pb2.SWITCH_MODE_DRAIN,
    "kill": switch_pb2.SWITCH_MODE_KILL,
}
REASON = "from the development cluster"


@dataclass
class JobsSnapshot:
    """The result of the last poll: jobs by name, with their runs and recent outcomes, and the active switches."""

    jobs: dict[str, job_pb2.Job] = field(default_factory=dict)
    switches: list[switch_pb2.Switch] = field(default_factory=list)

    def run(self, job: str = "") -> job_pb2.Run | None:
        """Return the newest active run of the job, or of any job if no name is given."""
        selected = [each for name, each in self.jobs.items() if not job or name == job]
        runs = [run for each in selected for run in each.runs]
        return max(runs, key=lambda run: run.token, default=None)

    def over(self) -> dict[Due, RecordedOutcomes]:
        """Return the outcomes of recent scheduled occurrences, except those that still have an active run."""
        at_work = {(run.job, run.due_wall_ms) for job in self.jobs.values() for run in job.runs}
        outcomes = {}
        for name, job in self.jobs.items():
            for occurrence in job.recent:
                due = (name, occurrence.due_wall_ms)
                if occurrence.origin == TRIGGER or due in at_work:
                    continue
                outcome = outcome_of(occurrence)
                outcomes[due] = RecordedOutcomes(
                    (outcome,), killed="perhaps" if may_have_been_killed(occurrence) else "no"
                )
        return outcomes

    def switch(self, job: str) -> switch_pb2.Switch | None:
        """Return the active switch whose scope is exactly this job."""
        return next((each for each in self.switches if each.job == job), None)


async def list_all(call: Any, request: Any, items: str, timeout: float = POLL_TIMEOUT_S) -> list[Any]:
    """Return the field ``items`` of all pages of a list RPC."""
    found: list[Any] = []
    while True:
        page = await call(request, timeout=timeout)
        found += getattr(page, items)
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


class Jobs:
    """A job API client on one channel. A rejected command raises DevError with the sidecar's message."""

    def __init__(self, channel: grpc.aio.Channel, tenant: str = TENANT) -> None:
        self._tenant = tenant
        self._jobs: job_pb2_grpc.JobServiceAsyncStub = job_pb2_grpc.JobServiceStub(channel)
        self._switches: switch_pb2_grpc.SwitchServiceAsyncStub = switch_pb2_grpc.SwitchServiceStub(channel)

    async def poll(self) -> JobsSnapshot:
        """Fetch all jobs and switches from this node's local state. Raise AioRpcError on failure."""
        seen = JobsSnapshot()
        listing = job_pb2.ListJobsRequest(tenant=self._tenant, consistency=LOCAL)
        for job in await list_all(self._jobs.ListJobs, listing, "jobs"):
            request = job_pb2.GetJobRequest(tenant=self._tenant, name=job.name, consistency=LOCAL)
            seen.jobs[job.name] = (await self._jobs.GetJob(request, timeout=POLL_TIMEOUT_S)).job
        wanted = switch_pb2.ListSwitchesRequest(tenant=self._tenant, consistency=LOCAL)
        seen.switches = await list_all(self._switches.ListSwitches, wanted, "switches")
        return seen

    async def apply(self, definitions: Iterable[job_pb2.JobDefinition]) -> list[job_pb2.AppliedJob]:
        """Apply job definitions.

        A failure raises AioRpcError instead of DevError, so that the caller can retry while the cluster is starting.
        """
        request = job_pb2.ApplyJobsRequest(jobs=definitions, actor=ACTOR, reason=REASON, request_id=request_id())
        return list((await self._jobs.ApplyJobs(request, timeout=CALL_TIMEOUT_S)).jobs)

    async def trigger(self, job: str) -> job_pb2.Occurrence:
        request = job_pb2.TriggerJobRequest(
            tenant=self._tenant, name=job, actor=ACTOR, reason=REASON, request_id=request_id()
        )
        return (await _command(self._jobs.TriggerJob(request, timeout=CALL_TIMEOUT_S))).occurrence

    async def set_switch(self, job: str, mode: str) -> switch_pb2.Switch:
        """Set a switch on a job. ``mode`` is "pause", "drain" or "kill"."""
        request = switch_pb2.SetSwitchRequest(
            scope=switch_pb2.SWITCH_SCOPE_JOB, tenant=self._tenant, job=job, mode=MODES[mode],
            actor=ACTOR, reason=REASON, request_id=request_id(),
        )  # fmt: skip
        return (await _command(self._switches.SetSwitch(request, timeout=CALL_TIMEOUT_S))).switch

    async def clear_switch(self, switch: switch_pb2.Switch) -> switch_pb2.Switch:
        """Clear a switch and return its final state."""
        request = switch_pb2.ClearSwitchRequest(
            switch_id=switch.switch_id, tenant=switch.tenant, actor=ACTOR, reason=REASON, request_id=request_id()
        )
        return (await _command(self._switches.ClearSwitch(request, timeout=CALL_TIMEOUT_S))).switch

    async def explain(self, job: str, due_ms: int) -> job_pb2.ExplainOccurrenceResponse:
        """Fetch the history of an occurrence from the leader. Raise AioRpcError on failure."""
        request = job_pb2.ExplainOccurrenceRequest(tenant=self._tenant, job=job, due_wall_ms=due_ms)
        answer: job_pb2.ExplainOccurrenceResponse = await self._jobs.ExplainOccurrence(request, timeout=CALL_TIMEOUT_S)
        return answer


def definitions_of(file: Path, tenant: str = TENANT) -> list[job_pb2.JobDefinition]:
    """Load the definitions in a job file. Raise the same errors as ``tenure job apply``."""
    return [located.definition for located in job_files.load([str(file)], tenant).jobs]


def state_of(occurrence: job_pb2.Occurrence) -> str:
    return job_pb2.OccurrenceState.Name(occurrence.state).removeprefix("OCCURRENCE_STATE_").lower()


def outcome_of(occurrence: job_pb2.Occurrence) -> str:
    """Format an occurrence's state, followed by the reason if it has one."""
    return f"{state_of(occurrence)}: {occurrence.reason}".removesuffix(": ")


def format_reason(reason: str) -> str:
    """Format an occurrence's reason to follow its status, which already counts the effects that are not done."""
    why = in_words(reasons.split_not_done(reason)[0].rstrip("; "))
    return f" ({why})" if why else ""


def may_have_been_killed(occurrence: job_pb2.Occurrence) -> bool:
    """Return whether any part of the occurrence's reason names a kill."""
    without_effect_count, _ = reasons.split_not_done(occurrence.reason)
    outer = reasons.parse(without_effect_count.rstrip("; "))
    inner = reasons.parse(outer.detail)  # The detail of a reason can be another reason.
    return reasons.Why.KILLED in (outer.why, inner.why)


async def _command(call: Awaitable[T]) -> T:
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise DevError(error.details() or error.code().name) from error


def request_id() -> str:
    return uuid.uuid4().hex
