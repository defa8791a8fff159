"""The time by which the guard must have killed a run's command, even if the worker is frozen.

The cluster takes a run away when its session ends, or when the grace period after its timeout or an interrupt ends. The
guard gets the earliest of these times. A run does not carry its job's grace period, so the worker reads it from the job
shortly before the timeout. Until it has done so, it assumes that there is no grace period.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

from tenure._session.connection import causes

if TYPE_CHECKING:
    from tenure._jobs.active_run import ActiveRun

# Read the grace period this long before the timeout. Most runs have finished by then, and need no read.
READ_AHEAD_S = 30.0
READ_TIMEOUT_S = 5.0
READ_RETRY_S = 0.25
# The time to stop a command if the cluster has not asked for that. After any other cause, the cluster has already ended
# the run. The command is then killed immediately, because the next attempt may have started.
OWN_GRACE_S = 5.0
OWN_CAUSES = (causes.STOPPED, causes.CLIENT_CLOSED, causes.SESSION_IN_DANGER, causes.SWITCH_STATE_UNKNOWN)


class RunDeadline:
    """The guard's deadline for one run. Use it as an asynchronous context manager around the run."""

    def __init__(self, run: ActiveRun) -> None:
        self._run = run
        self._grace_s = 0.0

    def kill_at(self) -> float:
        """Return the time until which no other agent can have the run, on the clock of ``tenure.now``."""
        run = self._run
        # After an interrupt from the sidecar, ``run.own_until`` already includes the grace period.
        own_until = run.own_until if run.interrupted_by_sidecar else run.deadline + self._grace_s
        return min(own_until, run.session.validity.safe_until)

    def time_to_stop(self) -> float:
        """Return the seconds within which a command that is stopped now must be gone and its run reported."""
        run = self._run
        is_stopped_by_worker = run.interrupt_cause in (*OWN_CAUSES, causes.TIMEOUT, None)
        if run.interrupted_by_sidecar:
            grace_s = run.remaining()
        elif is_stopped_by_worker:
            grace_s = OWN_GRACE_S
        else:  # The cluster has already ended the run, and the next attempt may have started.
            grace_s = 0.0
        session_left_s = run.session.validity.safe_until - run.session.clock()
        return max(0.0, min(grace_s, session_left_s))

    async def __aenter__(self) -> RunDeadline:
        self._reading = asyncio.create_task(self._read_grace())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._reading.cancel()

    async def _read_grace(self) -> None:
        """Wait until shortly before the run's timeout, and then fetch its job's grace period."""
        from tenure._base.errors import TenureError
        from tenure._session.connection.session import GET_JOB
        from tenure.v1 import job_pb2

        run = self._run
        request = job_pb2.GetJobRequest(name=run.job)
        if run.remaining() > READ_AHEAD_S:
            await asyncio.sleep(run.remaining() - READ_AHEAD_S)
        while not run.cancelled and not run.connection.closed:
            with contextlib.suppress(TenureError):
                response = await run.connection.call(GET_JOB, lambda: request, timeout=READ_TIMEOUT_S)
                self._grace_s = response.job.spec.interrupt_grace_ms / 1000
                return
            await asyncio.sleep(READ_RETRY_S)
