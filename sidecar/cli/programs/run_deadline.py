"""The time by which the guard must have killed a run's command, even if ``tenure worker`` is frozen.

The cluster takes a run away when its session ends, or when the grace period after its timeout or an interrupt ends. The
guard gets the earliest of these times. A run does not carry its job's grace period, so the worker reads it from the job
shortly before the timeout. Until it has done so, it assumes that there is no grace period.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import tenure

# Read the grace period this long before the timeout. Most runs have finished by then, and need no read.
READ_AHEAD_S = 30.0
READ_TIMEOUT_S, READ_RETRY_S = 5.0, 0.25


class RunDeadline:
    """The guard's deadline for one run. Use it as an asynchronous context manager around the run."""

    def __init__(self, run: tenure.Run) -> None:
        self._run = run
        self._grace_s = 0.0

    def kill_at(self) -> float:
        """Return the time until which no other agent can have the run, on the clock of ``tenure.now``."""
        run = self._run
        if run.interrupted_by_sidecar:
            return run.safe_until
        return min(run.session_safe_until, run.deadline + self._grace_s)

    async def __aenter__(self) -> RunDeadline:
        self._reading = asyncio.create_task(self._read_grace())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._reading.cancel()

    async def _read_grace(self) -> None:
        from tenure._connection.session import GET_JOB
        from tenure.errors import TenureError
        from tenure.run import state_of
        from tenure.v1 import job_pb2

        run = self._run
        request = job_pb2.GetJobRequest(name=run.job)
        if run.remaining() > READ_AHEAD_S:
            await asyncio.sleep(run.remaining() - READ_AHEAD_S)
        while not run.cancelled:
            with contextlib.suppress(TenureError):
                response = await state_of(run).connection.call(GET_JOB, lambda: request, timeout=READ_TIMEOUT_S)
                self._grace_s = response.job.spec.interrupt_grace_ms / 1000
                return
            await asyncio.sleep(READ_RETRY_S)
