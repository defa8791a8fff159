"""Creates the scheduled jobs of a run, and reads the outcomes of their occurrences from the cluster.

Each schedule starts and ends at an exact time that is set slightly in advance. The expected due times can therefore be
computed from the clock alone, without trusting the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import grpc.aio
from google.protobuf.message import Message
from tenure.v1 import job_pb2, job_pb2_grpc, switch_pb2, switch_pb2_grpc

from chaos.history import DueTime, Operation
from chaos.live.recorder import Recorder
from chaos.live.requests import ACTOR, REASON, Access
from chaos.live.workload import Workload
from sidecar.dev.effects import OPEN
from sidecar.dev.jobs import outcome_of, state_of
from sidecar.scheduling.schedules import compile_schedule
from sidecar.services.translate.job_specs import schedule_of

T = TypeVar("T")

# How far in advance a schedule's start or end is set. This should exceed the time needed to apply the change.
AHEAD_MS = 2_000
CALL_S = 3.0
# The cluster counts as unreachable when no node has responded for this long.
UNREACHABLE_S = 15.0
# At the end of a run, stop waiting for outcomes when no occurrence has finished for this long.
GIVE_UP_S = 30.0
POLL_S = 0.1
# Schedules expire after this time, in case the runner is killed. The runner extends them when half of
# the time has passed.
ENDS_AFTER_MS = 2 * 3_600_000
# Another run may delete a job as abandoned once the job's schedule ended this long ago. The delay gives the run that
# created the job time to read its outcomes.
ABANDONED_AFTER_MS = 600_000
# The cluster keeps only the last 1,000 outcomes of each job, so they are read at this interval during the run.
READ_EVERY_S = 60.0
DUE_MAX = 100_000
# Every node would return these errors, so retrying on another node is pointless.
PERMANENT_ERRORS = (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.NOT_FOUND)
# The common prefix of all names that chaos runs create.
NAME_PREFIX = "chaos-"
# Jobs that never run. The load sets and clears switches on them.
IDLE_JOBS = tuple(f"idle-{number}" for number in range(10))


def jobs_of(workload: Workload) -> list[str]:
    """Return the names of the scheduled jobs that the load agents run."""
    return [f"work-{number}" for number in range(workload.jobs)]


class AgentsError(Exception):
    """The agents could not start, or an agent exited unexpectedly."""


class Schedule:
    """The scheduled jobs of one run. Names of load jobs have ``prefix`` in the cluster, but not in the history."""

    def __init__(
        self,
        addresses: Sequence[str],
        access: Access,
        prefix: str,
        workload: Workload,
        user_jobs: Sequence[job_pb2.JobDefinition] = (),
    ) -> None:
        """Configure the schedule. ``user_jobs`` are the jobs of the user's agent, whose names get no prefix."""
        self._addresses = list(addresses)
        self._access = access
        self._prefix = prefix
        self._workload = workload
        self._user_jobs = {each.name: each for each in user_jobs}
        self._start_ms = 0
        self._end_ms = 0
        # The planned end of the schedules. If the cluster received that end late, due times after it may or may not
        # have an occurrence, and both results are correct.
        self._certain_until_ms = float("inf")
        self._timeout_s = UNREACHABLE_S
        self._occurrences: dict[tuple[str, int], list[job_pb2.Occurrence]] = {}
        self._final: set[tuple[str, int]] = set()  # (job, due time) pairs whose outcome can no longer change
        self._reading: asyncio.Task[None] | None = None
        self._switches: dict[str, str] = {}  # ids of the switches that we set, by job
        self._operation_count = 0

    async def open(self) -> None:
        """Create the jobs, and delete jobs that killed runs left behind.

        Raise AgentsError if a job of the user's agent already exists. Raise AioRpcError if the cluster rejects a
        request or is unreachable.
        """
        await self._remove_abandoned()
        for name in self._user_jobs:
            await self._reject_existing(name)
        ahead_ms = AHEAD_MS
        # The schedules must start after the cluster has stored the jobs. If storing them took too long, choose a later
        # start and store them again.
        while _wall_ms() >= self._start_ms:
            self._start_ms = _wall_ms() + ahead_ms
            await self._extend()
            ahead_ms *= 2
        self._reading = asyncio.create_task(self._poll_outcomes())

    async def close(self) -> None:
        """End the schedules ``AHEAD_MS`` from now. Then wait until every occurrence has an outcome or progress stalls.

        Raise AioRpcError if the cluster is unreachable.
        """
        if self._reading is None:
            return
        self._reading.cancel()
        self._end_ms = _wall_ms() + AHEAD_MS
        await self._apply(self._end_ms)
        self._certain_until_ms = self._end_ms
        self._end_ms = max(self._end_ms, _wall_ms())
        await asyncio.sleep(max(self._end_ms - _wall_ms(), 0) / 1_000)
        left = await self._read()
        give_up_at = time.monotonic() + GIVE_UP_S
        while left and time.monotonic() < give_up_at:
            await asyncio.sleep(POLL_S)
            before = left
            left = await self._read()
            if left < before:
                give_up_at = time.monotonic() + GIVE_UP_S

    async def remove(self, timeout_s: float) -> None:
        """Delete all jobs of this run. Raise AioRpcError if the cluster does not respond within ``timeout_s``."""
        if self._reading is None:
            return
        self._reading.cancel()
        self._timeout_s = timeout_s
        for job in (*IDLE_JOBS, *jobs_of(self._workload), *self._user_jobs):
            await self._delete(self._name(job))

    async def kill(self, recorder: Recorder) -> None:
        """Set a kill switch on each job that the agents run, as an operator would. Raise AioRpcError on failure."""
        for job in (*jobs_of(self._workload), *self._user_jobs):
            request = switch_pb2.SetSwitchRequest(
                scope=switch_pb2.SWITCH_SCOPE_JOB, tenant=self._access.tenant, job=self._name(job),
                mode=switch_pb2.SWITCH_MODE_KILL, actor=ACTOR, reason=REASON, request_id=uuid.uuid4().hex,
            )  # fmt: skip
            setting = self._call_any_node(partial(_call, "SetSwitch", request), switch_pb2_grpc.SwitchServiceStub)
            operation = self._operator_operation(recorder, "set", job, state="kill")
            response = await recorder.record_call(
                operation, setting, lambda response: {"value": response.switch.switch_id}
            )
            self._switches[job] = response.switch.switch_id

    async def clear_switches(self, recorder: Recorder) -> None:
        """Clear the switches that ``kill`` set. The occurrences that they suppressed are not backfilled."""
        for job, switch_id in self._switches.items():
            request = switch_pb2.ClearSwitchRequest(
                switch_id=switch_id, tenant=self._access.tenant, actor=ACTOR, reason=REASON, request_id=uuid.uuid4().hex
            )
            clearing = self._call_any_node(partial(_call, "ClearSwitch", request), switch_pb2_grpc.SwitchServiceStub)
            await recorder.record_call(
                self._operator_operation(recorder, "clear", job, value=switch_id), clearing, lambda _: {}
            )
        self._switches.clear()

    def _operator_operation(
        self, recorder: Recorder, action: str, job: str, state: str = "", value: str = ""
    ) -> Operation:
        self._operation_count = self._operation_count + 1
        now_us = recorder.now_us()
        return Operation(
            client="people.1", number=self._operation_count, action=action, subject=f"switch/{job}", node="",
            intended_us=now_us, start_us=now_us, state=state, value=value,
        )  # fmt: skip

    def due_times(self, wall_ms_at_zero: float) -> list[DueTime]:
        """Return a history line for each expected due time.

        ``wall_ms_at_zero`` is the wall time at which the history starts. A line has no outcomes if the cluster reported
        none or was unreachable.
        """
        lines = []
        for job, due_ms in self._due():
            occurrences = self._occurrences.get((job, due_ms), ())
            if due_ms >= self._certain_until_ms and not occurrences:
                continue
            line = DueTime(
                job=job,
                due_ms=due_ms,
                outcomes=tuple(map(outcome_of, occurrences)),
                attempts=max((each.attempt for each in occurrences), default=0),
                expected_us=int((due_ms - wall_ms_at_zero) * 1_000),
                result="".join(each.result.decode(errors="replace") for each in occurrences),
                complete=job not in self._user_jobs or _never_skips(self._user_jobs[job].spec),
                noted=True,
                unread=(job, due_ms) not in self._final,
            )
            lines.append(line)
        return lines

    # ---- helpers -----------------------------------------------------------------------------------------------

    async def _remove_abandoned(self) -> None:
        request = job_pb2.ListJobsRequest(tenant=self._access.tenant, prefix=NAME_PREFIX, page_size=1_000)
        found = await self._call_any_node(lambda jobs: jobs.ListJobs(request, timeout=CALL_S))
        for job in found.jobs:
            if job.spec.owner == ACTOR and 0 < job.spec.schedule.end_wall_ms < _wall_ms() - ABANDONED_AFTER_MS:
                await self._delete(job.name)

    async def _reject_existing(self, name: str) -> None:
        """Raise AgentsError if the job already exists, because the run would overwrite it and later delete it."""
        request = job_pb2.GetJobRequest(tenant=self._access.tenant, name=name)
        try:
            await self._call_any_node(lambda jobs: jobs.GetJob(request, timeout=CALL_S))
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            return
        where = f"tenant {self._access.tenant} of this cluster already has a job named {name}"
        raise AgentsError(f"{where}: use another --tenant, or delete the job with 'tenure job delete {name}'")

    def _name(self, job: str) -> str:
        """Return the name that the job has in the cluster."""
        return job if job in self._user_jobs else self._prefix + job

    async def _delete(self, name: str) -> None:
        request = job_pb2.DeleteJobRequest(
            tenant=self._access.tenant, name=name, actor=ACTOR, reason=REASON, request_id=uuid.uuid4().hex
        )
        try:
            await self._call_any_node(lambda jobs: jobs.DeleteJob(request, timeout=CALL_S))
        except grpc.aio.AioRpcError as error:
            # Ignore NOT_FOUND, which means that the job is already deleted or that the cluster lost it.
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise

    async def _extend(self) -> None:
        end_ms = _wall_ms() + ENDS_AFTER_MS
        await self._apply(end_ms)
        self._end_ms = end_ms

    def _definitions(self, end_ms: int) -> list[job_pb2.JobDefinition]:
        """Return the job definitions. The load jobs buffer and catch up late occurrences, so none may be skipped."""
        idle = _spec()
        spec = _spec()
        idle.schedule.manual.SetInParent()
        idle.schedule.end_wall_ms = end_ms
        spec.schedule.interval.every_ms = spec.schedule.interval.anchor_wall_ms = self._workload.job_every_ms
        spec.schedule.start_wall_ms = self._start_ms
        spec.schedule.end_wall_ms = end_ms
        spec.overlap_policy = job_pb2.OVERLAP_POLICY_BUFFER_ALL
        spec.buffer_max = 1_000
        spec.misfire_policy = job_pb2.MISFIRE_POLICY_ALL
        spec.catch_up_max = 1_000
        spec.timeout_ms = 10_000
        spec.interrupt_grace_ms = 1_000
        spec.history_count = 1_000
        spec.retry.attempts_max = 100
        spec.retry.initial_ms = 200
        spec.retry.max_ms = 1_000
        for each in self._user_jobs.values():
            each.spec.schedule.start_wall_ms = self._start_ms
            each.spec.schedule.end_wall_ms = end_ms
        ours = [
            job_pb2.JobDefinition(tenant=self._access.tenant, name=self._prefix + job, spec=each)
            for each, jobs in ((idle, IDLE_JOBS), (spec, jobs_of(self._workload)))
            for job in jobs
        ]
        return [*ours, *self._user_jobs.values()]

    async def _apply(self, end_ms: int) -> None:
        request = job_pb2.ApplyJobsRequest(
            jobs=self._definitions(end_ms), actor=ACTOR, reason=REASON, request_id=uuid.uuid4().hex
        )
        await self._call_any_node(lambda jobs: jobs.ApplyJobs(request, timeout=CALL_S))

    def _due(self) -> list[tuple[str, int]]:
        """Return the (job, due time) pairs that the schedules have produced so far."""
        every_ms = self._workload.job_every_ms
        until_ms = min(self._end_ms, _wall_ms())
        times_ms = range(-(-self._start_ms // every_ms) * every_ms, until_ms, every_ms)
        ours = [(job, due_ms) for job in jobs_of(self._workload) for due_ms in times_ms]
        return ours + [
            (name, due_ms)
            for name, each in self._user_jobs.items()
            for due_ms in compile_schedule(schedule_of(each.spec.schedule, "").with_origin(None, self._start_ms)).due(
                self._start_ms - 1, until_ms - 1, DUE_MAX
            )
        ]

    async def _poll_outcomes(self) -> None:
        while True:
            await asyncio.sleep(READ_EVERY_S)
            # Ignore a failed read. The next poll, or close(), reads the same outcomes again.
            with contextlib.suppress(grpc.aio.AioRpcError):
                if _wall_ms() > self._end_ms - ENDS_AFTER_MS / 2:
                    await self._extend()
                await self._read()

    async def _read(self) -> int:
        """Fetch the outcomes that are not final yet. Return the number of due times that are still pending."""
        due = self._due()
        for job, due_ms in due:
            if (job, due_ms) not in self._final:
                await self._explain(job, due_ms)
        return sum(each not in self._final for each in due)

    async def _explain(self, job: str, due_ms: int) -> None:
        request = job_pb2.ExplainOccurrenceRequest(tenant=self._access.tenant, job=self._name(job), due_wall_ms=due_ms)
        response = await self._call_any_node(lambda jobs: jobs.ExplainOccurrence(request, timeout=CALL_S))
        self._occurrences[job, due_ms] = found = list(response.occurrences)
        # A due time without an occurrence may still get one. Keep asking until the cluster has processed the schedule
        # up to that time, unless the time is after the planned end of the schedule.
        past = due_ms >= self._certain_until_ms or response.job.settled_wall_ms >= due_ms
        if all(state_of(each) not in OPEN for each in found) if found else past:
            self._final.add((job, due_ms))

    async def _call_any_node(
        self, call: Callable[[Any], Awaitable[T]], stub: Callable[[grpc.aio.Channel], Any] = job_pb2_grpc.JobServiceStub
    ) -> T:
        """Send a call to each node in turn until one responds.

        Raise the last error if it is permanent, or if the time runs out.
        """
        deadline = time.monotonic() + self._timeout_s
        while True:
            address = self._addresses[0]
            try:
                async with self._access.channel(address) as channel:
                    return await call(stub(channel))
            except grpc.aio.AioRpcError as error:
                if error.code() in PERMANENT_ERRORS or time.monotonic() > deadline:
                    raise
            self._addresses.append(self._addresses.pop(0))
            await asyncio.sleep(POLL_S)


def _spec() -> job_pb2.JobSpec:
    return job_pb2.JobSpec(owner=ACTOR, runbook_url="https://example.org/chaos", description=REASON)


async def _call(method: str, request: Message, service: Any) -> Any:
    return await getattr(service, method)(request, timeout=CALL_S)


def _never_skips(spec: job_pb2.JobSpec) -> bool:
    """Return whether the job's policies guarantee that no occurrence is skipped."""
    overlap = spec.overlap_policy in (job_pb2.OVERLAP_POLICY_BUFFER_ALL, job_pb2.OVERLAP_POLICY_ALLOW)
    return overlap and spec.misfire_policy == job_pb2.MISFIRE_POLICY_ALL and not spec.starting_deadline_ms


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
