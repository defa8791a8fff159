"""The deadline that a command's guard gets for a run."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import tenure
from tenure._jobs.commands import run_deadline
from tenure._jobs.commands.run_deadline import RunDeadline
from tenure.v1 import job_pb2

from tests.support.waiting import eventually


async def test_kill_deadline_is_earliest_time_the_run_could_be_lost(monkeypatch):
    monkeypatch.setattr(run_deadline, "READ_RETRY_S", 0)
    run = Mock(job="digest", deadline=100, cancelled=False, interrupted_by_sidecar=False)
    run.session.validity.safe_until = 200
    run.connection.closed = False
    run.remaining.return_value = 1
    job = job_pb2.GetJobResponse(job={"spec": {"interrupt_grace_ms": 3_000}})
    run.connection.call = AsyncMock(side_effect=[tenure.Unavailable("no leader"), job])
    async with RunDeadline(run) as deadline:
        assert deadline.kill_at() == 100  # The grace period is not known yet.
        await eventually(lambda: deadline.kill_at() == 103)
        run.session.validity.safe_until = 90
        assert deadline.kill_at() == 90
        run.interrupted_by_sidecar = True
        run.own_until = 80
        assert deadline.kill_at() == 80
