"""The replays of ``bench.jobs``. A workflow is recorded once, and a new process continues it in each round."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import grpc.aio
from tenure.v1 import job_pb2, job_pb2_grpc

from bench import peer_jobs, tenure_jobs
from bench.durable import typescript
from bench.programs import work
from bench.programs.replay import ASYNC, EFFECTS, GATHER, STEPS, SYNC, TYPESCRIPT, Plan
from bench.schedulers import POLL_S, READY_S, NotMeasured, Scheduler

GATHERED = 100
# The time allowed for an attempt: a fixed part, and a part for each call.
WITHIN_S = 60.0
WITHIN_PER_CALL_S = 0.1


class Row(NamedTuple):
    kind: str
    form: str

    @property
    def job(self) -> str:
        return f"{self.kind}-{self.form.lower()}"

    @property
    def peer(self) -> Row:
        """The row of DBOS to compare with. DBOS has no effects, and only its Python library is measured."""
        return Row(STEPS if self.kind == EFFECTS else self.kind, ASYNC if self.form == TYPESCRIPT else self.form)

    def title(self, product: str) -> str:
        return f"{product}, {self.kind}, {self.form}"


ROWS = (
    *(Row(kind, form) for kind in (STEPS, EFFECTS) for form in (SYNC, ASYNC, TYPESCRIPT)),
    *(Row(GATHER, form) for form in (ASYNC, TYPESCRIPT)),
)


def verify(plan: Plan, counts: Mapping[str, float]) -> None:
    """Raise ``NotMeasured`` unless the attempt got every result, and executed only its new calls."""
    expected = {"executed": plan.calls if plan.attempt == 1 else 0, "correct": plan.calls, "continued": 1}
    found = {name: counts[name] for name in expected}
    if found != expected:
        raise NotMeasured(f"attempt {plan.attempt} at {plan.job} counted the calls {found} instead of {expected}")


def read_memory_mb(pid: int, field: str) -> float:
    """Return a field of Linux's process status. psutil does not report the peak."""
    _, _, rest = Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")
    return int(rest.split()[0]) * 1_024 / 1e6


def _worker(plan: Plan) -> str:
    return f"{plan.job}-{plan.attempt}"


class Replaying(Scheduler):
    """A product that starts a worker for each attempt. Create it without workers."""

    async def record(self, rows: Sequence[Row], calls: int) -> None:
        """Make the first attempts. They run at the same time, which lets them share commits."""
        self._plans = {row: Plan(row.job, row.kind, row.form, calls, GATHERED, attempt=1) for row in rows}
        async with contextlib.AsyncExitStack() as cleanup:
            for plan in self._plans.values():
                await self.start_attempt(cleanup, plan)
            for plan in self._plans.values():
                self._release(plan)
            for plan in self._plans.values():
                await self._wait_for_end(plan)

    async def replay(self, row: Row) -> dict[str, float]:
        previous = self._plans[row]
        plan = previous._replace(attempt=previous.attempt + 1)
        self._plans[row] = plan
        async with contextlib.AsyncExitStack() as cleanup:
            await self.start_attempt(cleanup, plan)
            pid = self.workers[_worker(plan)].pid
            before_mb = read_memory_mb(pid, "VmRSS")
            cpu_before_s = self.cpu_s()
            self._release(plan)
            took_s = await self._wait_for_end(plan)
            return {
                "calls per second": plan.calls / took_s,
                "time, ms": took_s * 1_000,
                "CPU per call, ms": (self.cpu_s() - cpu_before_s) * 1_000 / plan.calls,
                "worker's peak growth, MB": read_memory_mb(pid, "VmHWM") - before_mb,
            }

    async def start_attempt(self, cleanup: contextlib.AsyncExitStack, plan: Plan) -> None:
        """Start a worker that waits for its release. ``cleanup`` kills it, which leaves the workflow unfinished."""
        command = (typescript.NODE, typescript.PROGRAMS / "replay_on_tenure.cjs") if plan.form == TYPESCRIPT else ()
        cleanup.callback(self.workers.pop, _worker(plan))
        await self.launch_worker(cleanup, _worker(plan), *command, **{work.OPTION: json.dumps(plan._asdict())})
        await self.wait_until_ready(_worker(plan))

    def _release(self, plan: Plan) -> None:
        (self.folder / f"{_worker(plan)}.released").touch()

    async def _wait_for_end(self, plan: Plan) -> float:
        """Verify the attempt, and return its duration in seconds."""
        worker = _worker(plan)
        within_s = WITHIN_S + plan.calls * WITHIN_PER_CALL_S
        if not await self.wait_for(lambda: worker in self.notes("end", worker), within_s):
            raise NotMeasured(f"{worker} did not finish within {within_s:.0f} s: {self.workers[worker].log_tail()}")
        (report,) = self.notes("end", worker)[worker]
        verify(plan, report)
        return float(report["took_s"])


class Tenure(Replaying, tenure_jobs.Tenure):
    program = "bench.programs.replay_on_tenure"

    async def record(self, rows: Sequence[Row], calls: int) -> None:
        if any(row.form == TYPESCRIPT for row in rows):
            self.variables |= await typescript.build(self.folder)
        await self.apply({row.job: tenure_jobs.now() for row in rows})
        await super().record(rows, calls)

    async def start_attempt(self, cleanup: contextlib.AsyncExitStack, plan: Plan) -> None:
        leader = await self.cluster.wait_until_healthy()
        follower = next(node for node in self.cluster.names if node != leader)
        self.variables[work.ADDRESS] = self.cluster.addresses[follower]
        await super().start_attempt(cleanup, plan)
        if plan.attempt > 1:
            await self._wait_until_retrying(plan.job)

    async def _wait_until_retrying(self, job: str) -> None:
        """Wait out the killed worker's grace period, which the case ``takeover`` measures."""
        retrying = job_pb2.OCCURRENCE_STATE_RETRYING
        request = job_pb2.ListOccurrencesRequest(tenant=tenure_jobs.TENANT, job=job, state=retrying)
        async with grpc.aio.insecure_channel(self.address) as channel:
            stub: job_pb2_grpc.JobServiceAsyncStub = job_pb2_grpc.JobServiceStub(channel)
            for _ in range(int(READY_S / POLL_S)):
                listed = await stub.ListOccurrences(request, timeout=tenure_jobs.TIMEOUT_S)
                if listed.occurrences:
                    return
                await asyncio.sleep(POLL_S)
        raise NotMeasured(f"{job} was not ready for another attempt within {READY_S:.0f} s")


class Dbos(Replaying, peer_jobs.Dbos):
    program = "bench.programs.replay_on_dbos"
