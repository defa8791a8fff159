"""The sidecar's work for one run of a burst, counted in log entries, bytes and executed lines."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from bench.cost.node import EPOCH_MS, Node, running_node
from sidecar.core import commands as c
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.results import Done
from tests.bench.test_cost import LineCounter

TENANT = "default"
SLOTS = 16
ROUNDS = 4
JOBS = SLOTS * ROUNDS
DUE_AFTER_MS = 1_000
# These two leave a margin of under a tenth.
BYTES_PER_RUN_MAX = 130
LINES_PER_RUN_MAX = 3_150
# A queue entry is validated once before its start, and then found stale as a candidate and in its queue.
VALIDATIONS_PER_RUN_MAX = 3


async def prepare_burst(node: Node) -> str:
    """Define daily jobs, move to their due time, and return the session of their worker."""
    daily = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=86_400_000, anchor_ms=EPOCH_MS + DUE_AFTER_MS)
    spec = JobSpec(owner="a", runbook_url="https://a.example", schedule=daily)
    jobs = tuple(c.JobDefinition(tenant=TENANT, name=f"job-{number}", spec=spec) for number in range(JOBS))
    node.apply(c.ApplyJobs(jobs=jobs, actor="ann"))
    opened = node.apply(c.OpenSession(tenant=TENANT, suffix="x", ttl_ms=60_000, connection="c", node="n1"))
    session: str = opened.session
    node.apply(c.ServeJobs(tenant=TENANT, session=session, jobs=("*",), slots=SLOTS, plain_keys=True))
    for _ in range(3):  # The scheduler first stores its own settings, and then the due times.
        await node.poll("scheduler", node.scheduler.poll)
    node.clock.now_ms += DUE_AFTER_MS
    return session


async def complete_runs(node: Node, session: str) -> None:
    """Report all runs of the session together, as its stream would."""
    reports = []
    for run in node.machine.session_runs(session):
        command = c.CompleteRun(tenant=TENANT, session=session, run=run.run, token=run.token)
        key = c.RequestKey(TENANT, session, "", sequence=run.token)
        reports.append(node._proposer.propose(command, key=key, timeout_ms=10_000))
    assert [type(each) for each in await asyncio.gather(*reports)] == [Done] * SLOTS


@pytest.mark.gate
async def test_the_runs_of_a_burst_share_log_entries_and_stay_cheap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = LineCounter()
    entries: list[bytes] = []
    async with running_node(tmp_path) as node:
        session = await prepare_burst(node)
        apply = node._proposer.apply

        def record(index: int, entry: bytes) -> None:
            entries.append(entry)
            apply(index, entry)

        monkeypatch.setattr(node._proposer, "apply", record)
        assignment = node.machine._workers.assignment
        validate = Mock(wraps=assignment._row_if_current)
        monkeypatch.setattr(assignment, "_row_if_current", validate)
        with lines.measure("burst"):
            await node.poll("scheduler", node.scheduler.poll)
            for _ in range(ROUNDS):
                node.clock.now_ms += 100
                await complete_runs(node, session)

    assert len(entries) == 1 + ROUNDS  # The first entry creates all occurrences, and a start needs none.
    assert sum(map(len, entries)) / JOBS <= BYTES_PER_RUN_MAX
    assert lines["burst"] / JOBS <= LINES_PER_RUN_MAX
    assert validate.call_count / JOBS <= VALIDATIONS_PER_RUN_MAX
