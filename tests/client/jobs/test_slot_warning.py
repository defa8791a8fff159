"""The warning about occurrences that wait for a worker's slots."""

from __future__ import annotations

import asyncio
import sys
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure._jobs import slot_warning
from tenure.v1 import job_pb2, job_pb2_grpc

from tests.client.sidecar_helpers import MANUAL, options, working
from tests.support.sidecars import ROOT
from tests.support.waiting import eventually


class Checks:
    """Makes the checks frequent, and counts them and their reads of jobs."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.finished = 0
        self.reads = 0
        check = slot_warning.SlotWarning._check
        fetch = vars(slot_warning)["fetch_jobs"]

        async def count_check(*arguments: Any) -> None:
            await check(*arguments)
            self.finished += 1

        def count_read(*arguments: Any, **keywords: Any) -> Any:
            self.reads += 1
            return fetch(*arguments, **keywords)

        monkeypatch.setattr(slot_warning.SlotWarning, "_check", count_check)
        monkeypatch.setattr(slot_warning, "fetch_jobs", count_read)
        monkeypatch.setattr(slot_warning, "CHECK_AFTER_S", 0.01)
        monkeypatch.setattr(slot_warning, "CHECK_AGAIN_S", 0.01)

    async def wait_for_more(self) -> None:
        wanted = self.finished + 3
        await eventually(lambda: self.finished >= wanted, 30.0, "three more checks")


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> Checks:
    return Checks(monkeypatch)


async def block(run: tenure.Run) -> None:
    await asyncio.Event().wait()


@pytest.mark.process
async def test_slot_warning_is_logged_only_if_run_waits_for_free_slot(
    client: tenure.Client, checks: Checks, caplog: pytest.LogCaptureFixture
) -> None:
    client.job("digest-*")(block)
    await client.apply_job("digest-ann", **MANUAL)
    await client.apply_job("digest-bob", **MANUAL)
    await client.apply_job("digest-cy", **options(approval={"required": "always"}))
    async with working(client, finish_timeout=0):
        for job in ("digest-ann", "digest-ann", "digest-cy"):  # these wait for an earlier run and for an approval
            await client.trigger_job(job, payload="x")
        await checks.wait_for_more()
        assert "slot" not in caplog.text
        await client.trigger_job("digest-bob")
        await eventually(lambda: "slots=1" in caplog.text, 30.0, "the warning")
        assert "waiting for a free slot, for example of job 'digest-bob'" in caplog.text
        warning = client._state.worker.slot_warning
        await eventually(lambda: warning._timer is not None and warning._timer.when() == warning._not_before)
        assert warning._not_before > asyncio.get_running_loop().time() + slot_warning.WARN_AGAIN_S / 2


@pytest.mark.process
async def test_slot_check_needs_one_read_when_serving_one_job(client: tenure.Client, checks: Checks) -> None:
    client.job("report")(block)
    await client.apply_job("report", **MANUAL)
    async with working(client, finish_timeout=0):
        await client.trigger_job("report")
        await checks.wait_for_more()
    assert checks.reads == 1


def fake_reads(connection: Any, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Answer like a sidecar with an endless backlog."""
    job = job_pb2.Job(name="digest-1", pending=10_000, spec={"concurrent_max": 1_000})
    queued = [{"job": job.name, "state": "OCCURRENCE_STATE_PENDING", "due_wall_ms": due} for due in (9, 8)]
    stub = Mock(
        ListJobs=AsyncMock(return_value=job_pb2.ListJobsResponse(jobs=[job], next_page_token="more")),
        ListOccurrences=AsyncMock(
            return_value=job_pb2.ListOccurrencesResponse(occurrences=queued, next_page_token="more")
        ),
        ExplainOccurrence=AsyncMock(return_value=job_pb2.ExplainOccurrenceResponse(waits_for_slot=True)),
    )
    monkeypatch.setattr(job_pb2_grpc, "JobServiceStub", lambda _: stub)
    connection.channel = Mock()
    return stub


async def check_once(connection: Any, *served: str) -> None:
    load = slot_warning.Load(1, ["other"], served)
    warning = slot_warning.SlotWarning(connection, lambda: load)
    await warning._check(load)
    warning.cancel()


async def test_check_reads_few_rows_of_a_backlog(connection, monkeypatch, caplog):
    stub = fake_reads(connection, monkeypatch)
    await check_once(connection, "digest-*", "report-*")
    assert [call.args[0].page_size for call in stub.ListJobs.call_args_list] == [5, 5]
    assert [call.args[0].page_size for call in stub.ListOccurrences.call_args_list] == [10]
    assert stub.ExplainOccurrence.call_args.args[0].due_wall_ms == 8
    assert "waiting for a free slot" in caplog.text


@pytest.mark.parametrize("method", ["ListJobs", "ListOccurrences", "ExplainOccurrence"])
async def test_rejected_read_is_not_repeated(connection, monkeypatch, method):
    read = getattr(fake_reads(connection, monkeypatch), method)
    read.side_effect = tenure.Overloaded("busy", reason="OVERLOADED", retry_delay=0.001)
    await check_once(connection, "digest-*")
    assert read.call_count == 1


async def test_workers_that_fill_together_check_apart(connection):
    load = slot_warning.Load(1, ["digest"], ("digest",))
    times = []
    for _ in range(100):
        warning = slot_warning.SlotWarning(connection, lambda: load)
        warning.schedule_check()
        times.append(warning._timer.when() - asyncio.get_running_loop().time())
        warning.cancel()
    assert max(times) - min(times) > 2 * slot_warning.CHECK_AFTER_S


@pytest.mark.process
async def test_cli_worker_warning_names_slots_option(client: tenure.Client, address: str) -> None:
    for job in ("sync-a", "sync-b"):
        await client.apply_job(job, **MANUAL)
        await client.trigger_job(job)
    arguments = ["worker", "--address", address, "--job", "sync-*", "--stop-wait", "0s", "--", "sleep", "600"]
    worker = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", *arguments, cwd=ROOT, stderr=asyncio.subprocess.PIPE
    )
    assert worker.stderr is not None
    try:
        async with asyncio.timeout(120):
            while (line := await worker.stderr.readline()) and b"free slot" not in line:
                pass
        assert b"(--slots 1)" in line
    finally:
        worker.terminate()
        await worker.communicate()
