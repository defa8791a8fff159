"""The system that the soak runs: three nodes with short retention, agents in both languages, and their loops."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import signal
import uuid
from pathlib import Path

import grpc.aio
from tenure.v1 import dedup_pb2, dedup_pb2_grpc, job_pb2, job_pb2_grpc

from bench import tenure_jobs
from bench.durable import typescript
from bench.durable.receiver import Receiver
from bench.programs import work
from bench.schedulers import NotMeasured
from bench.tenure_jobs import TENANT, TIMEOUT_S

# V8 would enlarge its young generation in steps, long after the start.
NODE_OPTIONS = ("--expose-gc", "--max-semi-space-size=1")
# By default, glibc raises this threshold as it goes, and then keeps or returns several MB of freed buffers by chance.
ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(128 * 1024)}
COMMANDS = {
    "python": (),  # the class's program
    "typescript": (typescript.NODE, *NODE_OPTIONS, typescript.PROGRAMS / "soak_on_tenure.cjs"),
}
LANGUAGES = tuple(COMMANDS)
TURNS = 10
RETENTION_MS = 120_000
PAGE = 1_000
RUSH_TURN_MS = 100
# Memory that a peak leaves free could hide a leak. These three keep the rush's state near that of the later loops.
RUSH_HISTORY = 2
RESPONSE_RETENTION_MS = 30_000
CONCURRENT_DELETIONS = 50
# The time for an agent to start or stop, on a machine that may be saturated.
PATIENCE_S = 300.0


class Deployment(tenure_jobs.Tenure):
    """Each language has one agent that stays, and one that each deploy replaces.

    It starts in a *rush*: the staying agents run all loops at full speed, until ``end_rush``.
    """

    program = "bench.programs.soak_on_tenure"

    def __init__(self, folder: Path, loops: int, turn_s: int) -> None:
        super().__init__(folder, workers=())
        self.receiver = Receiver()
        self.staying = [f"{language}-stays" for language in LANGUAGES]
        self.deploys = 0
        self.finished: set[str] = set()  # the keys of occurrences
        self.failures: dict[str, str] = {}  # why an occurrence has failed or is held, by its key
        self.records = 0
        self.deletions = 0  # of records; each adds a row to the audit log
        self._loops = loops
        self._turn_ms = turn_s * 1_000
        self.variables |= ALLOCATOR
        self.settings = ALLOCATOR | {
            "TENURE_LIMITS_REQUEST_RETENTION_MS": str(RESPONSE_RETENTION_MS),
            "TENURE_LIMITS_REQUEST_RETENTION_MIN_MS": str(RESPONSE_RETENTION_MS),
            "TENURE_LIMITS_EVENTS_MAX": "1000",
            "TENURE_SNAPSHOT_ENTRIES": "500",
            "TENURE_COMPARE_MS": str(RETENTION_MS),
        }

    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        self._cleanup = cleanup
        self.variables |= await typescript.build(self.folder)
        # Unlike an option on the command line, this also reaches the client's session thread.
        self.variables["NODE_OPTIONS"] = f'--require "{typescript.PROGRAMS / "collect.cjs"}"'
        server = await asyncio.start_server(self.receiver.serve, "127.0.0.1", 0)
        cleanup.callback(server.close)
        await super().start(cleanup)
        self._addresses = itertools.cycle(self.cluster.addresses.values())
        channel = await cleanup.enter_async_context(grpc.aio.insecure_channel(self.address))
        self._jobs: job_pb2_grpc.JobServiceAsyncStub = job_pb2_grpc.JobServiceStub(channel)
        self._records: dedup_pb2_grpc.DedupServiceAsyncStub = dedup_pb2_grpc.DedupServiceStub(channel)
        _, port = server.sockets[0].getsockname()
        plan = {"port": port, "turns": TURNS, "slots": self._loops}
        self.variables[work.OPTION] = json.dumps(plan)
        for language in LANGUAGES:
            await self._start_agent(language, "stays")
        await self._apply_loops(RUSH_TURN_MS, RUSH_HISTORY)

    async def end_rush(self) -> None:
        """Slow the loops down, and start the agents that the first deploy replaces."""
        await self._apply_loops(self._turn_ms, history_count=None)
        for language in LANGUAGES:
            await self._start_agent(language, "0")

    async def _apply_loops(self, turn_ms: int, history_count: int | None) -> None:
        languages = itertools.cycle(LANGUAGES)
        specs = [self._build_spec(number, turn_ms, history_count) for number in range(self._loops)]
        await self.apply({f"{next(languages)}-{number}": spec for number, spec in enumerate(specs)})

    def _build_spec(self, number: int, turn_ms: int, history_count: int | None) -> job_pb2.JobSpec:
        """Return a job that always has a loop running. The jobs are staggered, so a deploy meets different turns."""
        interval = job_pb2.IntervalSchedule(every_ms=TURNS * turn_ms, anchor_wall_ms=number * turn_ms)
        return job_pb2.JobSpec(
            owner="bench",
            runbook_url="https://example.org/bench",
            schedule=job_pb2.Schedule(interval=interval),
            overlap_policy=job_pb2.OVERLAP_POLICY_BUFFER_ONE,
            history_age_ms=RETENTION_MS,
            history_count=history_count,
            payload=json.dumps({"turn_ms": turn_ms}).encode(),
        )

    async def _start_agent(self, language: str, suffix: str) -> None:
        name = f"{language}-{suffix}"
        await self.launch_worker(self._cleanup, name, *COMMANDS[language], **{work.ADDRESS: next(self._addresses)})
        await self.wait_until_ready(name, PATIENCE_S)

    async def deploy(self) -> None:
        """Start a new agent in each language, and then stop its predecessor gracefully."""
        for language in LANGUAGES:
            await self._start_agent(language, str(self.deploys + 1))
            old = self.workers.pop(f"{language}-{self.deploys}")
            await old.stop(PATIENCE_S)
            if old.exit_status == -signal.SIGKILL:
                raise NotMeasured(f"{old.name} did not stop within {PATIENCE_S:.0f} s: {old.log_tail()}")
        self.deploys += 1

    async def review(self) -> None:
        """Note the outcomes of the loops, and delete the effects of those that have left the history.

        The deletion stands for the expiry of these records, which takes at least a day and has no setting.
        """
        # Read the history last, so that a loop which is absent from it has ended, and is not merely new.
        begun = set(self.receiver.senders)
        records = await self._list_records()
        history = await self._list_occurrences()
        self.finished |= begun - {occurrence.idempotency_key for occurrence in history}
        for occurrence in history:
            self._note_outcome(occurrence)
        kept = {(occurrence.job, occurrence.due_wall_ms) for occurrence in history}
        expired = [record for record in records if (record.job, record.due_wall_ms) not in kept]
        self.records = len(records)
        for first in range(0, len(expired), CONCURRENT_DELETIONS):
            await asyncio.gather(*map(self._forget, expired[first : first + CONCURRENT_DELETIONS]))

    def _note_outcome(self, occurrence: job_pb2.Occurrence) -> None:
        key = occurrence.idempotency_key
        # A hold after a lost session ends when the agent reports its effect's outcome.
        self.failures.pop(key, None)
        if occurrence.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED:
            self.finished.add(key)
        elif occurrence.held or occurrence.state == job_pb2.OCCURRENCE_STATE_FAILED:
            self.failures[key] = f"{occurrence.job}: {occurrence.reason} {occurrence.error}"

    async def _list_records(self) -> list[dedup_pb2.Record]:
        request = dedup_pb2.ListRecordsRequest(tenant=TENANT, page_size=PAGE)
        records: list[dedup_pb2.Record] = []
        while True:
            page = await self._records.ListRecords(request, timeout=TIMEOUT_S)
            records += [record for record in page.records if record.job]
            if not page.next_page_token:
                return records
            request.page_token = page.next_page_token

    async def _list_occurrences(self) -> list[job_pb2.Occurrence]:
        request = job_pb2.ListOccurrencesRequest(tenant=TENANT, page_size=PAGE)
        occurrences: list[job_pb2.Occurrence] = []
        while True:
            page = await self._jobs.ListOccurrences(request, timeout=TIMEOUT_S)
            occurrences += page.occurrences
            if not page.next_page_token:
                return occurrences
            request.page_token = page.next_page_token

    async def _forget(self, record: dedup_pb2.Record) -> None:
        request = dedup_pb2.ResolveRecordRequest(
            tenant=TENANT,
            key=record.key,
            attempt=record.attempt,
            resolution=dedup_pb2.RESOLUTION_FORGET,
            request_id=str(uuid.uuid4()),
            actor="bench",
            reason="stands for the end of its retention",
        )
        await self._records.ResolveRecord(request, timeout=TIMEOUT_S)
        self.deletions += 1
