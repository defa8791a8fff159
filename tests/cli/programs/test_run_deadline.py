"""The deadline that the guard of ``tenure worker`` gets for a run."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

from tenure import errors
from tenure.run import state_of
from tenure.v1 import job_pb2

from sidecar.cli.programs import run_deadline
from sidecar.cli.programs.run_deadline import RunDeadline
from tests.support.waiting import eventually


async def test_kill_deadline_is_earliest_time_the_run_could_be_lost(monkeypatch):
    monkeypatch.setattr(run_deadline, "READ_RETRY_S", 0)
    run = Mock(job="digest", deadline=100, session_safe_until=200, cancelled=False, interrupted_by_sidecar=False)
    run.remaining.return_value = 1
    job = job_pb2.GetJobResponse(job={"spec": {"interrupt_grace_ms": 3_000}})
    state_of(run).connection.call = AsyncMock(side_effect=[errors.Unavailable("no leader"), job])
    async with RunDeadline(run) as deadline:
        assert deadline.kill_at() == 100  # The grace period is not known yet.
        await eventually(lambda: deadline.kill_at() == 103)
        run.session_safe_until = 90
        assert deadline.kill_at() == 90
        run.interrupted_by_sidecar, run.safe_until = True, 80
        assert deadline.kill_at() == 80
