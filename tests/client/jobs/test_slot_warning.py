"""The warning about occurrences that wait for a worker's slots, against a real sidecar."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest
import tenure
from tenure._jobs import slot_warning

from tests.client.sidecar_helpers import MANUAL, options, working
from tests.support.sidecars import ROOT
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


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

        def count_read(*arguments: Any) -> Any:
            self.reads += 1
            return fetch(*arguments)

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


async def test_slot_check_needs_one_read_when_serving_one_job(client: tenure.Client, checks: Checks) -> None:
    client.job("report")(block)
    await client.apply_job("report", **MANUAL)
    async with working(client, finish_timeout=0):
        await client.trigger_job("report")
        await checks.wait_for_more()
    assert checks.reads == 1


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
