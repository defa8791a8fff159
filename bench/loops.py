"""The agent loops of ``bench.jobs``: the products that run them, and the measurement of their turns."""

from __future__ import annotations

import contextlib
import json
import time
from abc import abstractmethod
from collections.abc import Mapping

import grpc.aio
from tenure.v1 import job_pb2, job_pb2_grpc

from bench import peer_jobs, tenure_jobs
from bench.programs import loops, work
from bench.schedulers import NotMeasured, Scheduler

WITHIN_S = 600.0


class Looping(Scheduler):
    """A product whose workers run agent loops. Call ``planned`` before it starts."""

    plan: loops.Plan

    def planned(self, plan: loops.Plan) -> Looping:
        self.plan = plan
        self.variables[loops.PLAN] = json.dumps(plan)
        self.variables["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"
        return self

    @property
    def loop_names(self) -> set[str]:
        return {name for worker in self.worker_names for name in self.plan.names(worker)}

    @abstractmethod
    async def count_stored(self) -> int | None:
        """Ask the servers how many results of model calls and tool calls they have. Return None without servers."""

    async def measure(self) -> dict[str, float]:
        """Release all loops at once. Raise ``NotMeasured`` unless every turn was made and stored."""
        await self._wait_for_all("start")
        cpu_before_s = self.cpu_s()
        released_s = time.time()
        (self.folder / loops.RELEASED).touch()
        await self._wait_for_all("end")
        cpu_s = self.cpu_s() - cpu_before_s
        ends = [end for each in self.notes("end").values() for end in each]
        turns = sum(turns for _, turns in ends)
        count = len(self.loop_names)
        if turns != count * self.plan.turns:
            raise NotMeasured(f"the loops made {turns:,} turns instead of {count * self.plan.turns:,}")
        if (stored := await self.count_stored()) not in (None, expected := count * self.plan.results_per_loop):
            raise NotMeasured(f"{stored:,} results are stored instead of {expected:,}")
        took_s = max(ended_s for ended_s, _ in ends) - released_s
        return {"turns per second": turns / took_s, "CPU per turn, ms": cpu_s * 1_000 / turns}

    async def _wait_for_all(self, kind: str) -> None:
        if not await self.wait_for(lambda: self.notes(kind).keys() == self.loop_names, WITHIN_S):
            raise NotMeasured(f"only {len(self.notes(kind))} loops noted their {kind} within {WITHIN_S:.0f} s")


class Tenure(Looping, tenure_jobs.Tenure):
    program = "bench.programs.loops_on_tenure"

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        if self.plan.kind != loops.PLAIN:
            await peer_jobs.require_package(self.python, "pydantic-ai-slim")
        await super().start(cleanup)
        await self.apply(dict.fromkeys(self.loop_names, tenure_jobs.now()))

    async def count_stored(self) -> int:
        count = 0
        async with grpc.aio.insecure_channel(self.address) as channel:
            stub: job_pb2_grpc.JobServiceAsyncStub = job_pb2_grpc.JobServiceStub(channel)
            for name in self.loop_names:
                request = job_pb2.ExplainOccurrenceRequest(tenant=tenure_jobs.TENANT, job=name)
                explained = await stub.ExplainOccurrence(request, timeout=tenure_jobs.TIMEOUT_S)
                progress = explained.occurrences[0].progress
                # The adapter also records the start of each conversation.
                others = [e for e in progress.entries if e.state != job_pb2.PROGRESS_STATE_DONE or e.detail == "start"]
                count += progress.steps + progress.effects - len(others)
        return count


class Dbos(Looping, peer_jobs.Dbos):
    program = "bench.programs.loops_on_dbos"

    async def count_stored(self) -> int:
        query = "SELECT count(*) FROM dbos.operation_outputs WHERE output IS NOT NULL AND function_name !~ '^DBOS'"
        return int(await self.run(peer_jobs.find_postgres() / "psql", self.variables[work.ADDRESS], "-XAtc", query))


class Alone(Looping):
    name = "pydantic-ai, not durable"
    program = "bench.programs.loops"

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        await peer_jobs.require_package(self.python, "pydantic-ai-slim")
        for worker in self.worker_names:
            await self.start_worker(cleanup, worker)

    async def define(self, due_s: Mapping[str, int]) -> None:
        raise NotMeasured(f"{self.name} has no jobs")

    async def count_stored(self) -> None:
        return None
