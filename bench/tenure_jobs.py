"""Tenure for ``bench.jobs``: sidecars with mutual TLS, fsync and the shipped limits, and agents spread over them."""

from __future__ import annotations

import contextlib
import itertools
import sys
import time
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

import grpc.aio
from tenure.v1 import job_pb2, job_pb2_grpc

from bench import clusters
from bench.programs import work
from bench.schedulers import WORKERS, Scheduler
from sidecar.dev.state_dir import StateDir

TENANT = "default"
# The maximum number of jobs in one ApplyJobs call.
BATCH = 1_000
SLOTS = 64
TIMEOUT_S = 30.0
FAR_MS = 4_000_000_000_000  # a due time that no measurement reaches
AT_LEADER = WORKERS[:1]
AT_FOLLOWER = WORKERS[1:2]


class Tenure(Scheduler):
    """The first of ``WORKERS`` runs beside the leader. With ``checkout``, sidecars and client come from there."""

    name = "Tenure"
    program = "bench.programs.on_tenure"
    lead_per_job_s = 0.002

    def __init__(
        self,
        folder: Path,
        workers: Sequence[str] = WORKERS,
        slots: int = SLOTS,
        checkout: Path | None = None,
        python: str = sys.executable,
        nodes: int = 3,
    ) -> None:
        super().__init__(folder, workers, python)
        self.slots = slots
        self.nodes = nodes
        self.checkout = checkout
        self.settings: dict[str, str] = {}  # environment variables for the sidecars

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        folder = StateDir(self.folder / "cluster")
        folder.open(keep=False)
        cleanup.callback(folder.close, keep=False)
        cluster = self.cluster = clusters.Tenure(folder, self.nodes, settings=self.settings, checkout=self.checkout)
        self.name = cluster.name
        self.servers = list(cluster.nodes.values())
        self.variables |= {**cluster.client_variables, work.OPTION: str(self.slots)}
        cleanup.push_async_callback(cluster.stop)
        await cluster.start()
        leader = await cluster.wait_until_healthy()
        self.address = cluster.addresses[leader]
        leader_first = sorted(cluster.names, key=lambda node: node != leader)
        for worker, node in zip(WORKERS, itertools.cycle(leader_first)):
            if worker in self.worker_names:
                await self.launch_worker(cleanup, worker, **{work.ADDRESS: cluster.addresses[node]})
        for worker in self.worker_names:
            await self.wait_until_ready(worker)

    async def define(self, due_s: Mapping[str, int]) -> None:
        await self.apply({name: daily(at_s) for name, at_s in due_s.items()})

    async def apply(self, specs: Mapping[str, job_pb2.JobSpec]) -> None:
        definitions = [job_pb2.JobDefinition(tenant=TENANT, name=name, spec=spec) for name, spec in specs.items()]
        async with grpc.aio.insecure_channel(self.address) as channel:
            stub: job_pb2_grpc.JobServiceAsyncStub = job_pb2_grpc.JobServiceStub(channel)
            for start in range(0, len(definitions), BATCH):
                request = job_pb2.ApplyJobsRequest(
                    jobs=definitions[start : start + BATCH], actor="bench", request_id=str(uuid.uuid4())
                )
                await stub.ApplyJobs(request, timeout=TIMEOUT_S)


def daily(due_s: int) -> job_pb2.JobSpec:
    """Return a daily job. A cron expression has no seconds, so any other due time needs an interval."""
    interval = job_pb2.IntervalSchedule(every_ms=work.DAY_S * 1_000, anchor_wall_ms=due_s * 1_000)
    schedule = job_pb2.Schedule(interval=interval) if due_s % 60 else job_pb2.Schedule(cron=work.daily_cron(due_s))
    return job_pb2.JobSpec(owner="bench", runbook_url="https://example.org/bench", schedule=schedule)


def now() -> job_pb2.JobSpec:
    return once(int(time.time() * 1_000))


def once(at_ms: int) -> job_pb2.JobSpec:
    schedule = job_pb2.Schedule(once_wall_ms=at_ms)
    return job_pb2.JobSpec(owner="bench", runbook_url="https://example.org/bench", schedule=schedule, history_count=1)
