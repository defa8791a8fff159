"""An agent that is frozen while it receives a run, and the scenario that checks it.

``python -m tests.client.jobs.frozen ADDRESS JOB WHEN STYLE`` prints the job and attempt of each handler that starts.
The handlers never check ``run.valid``.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psutil
import tenure
from tenure._jobs import handlers
from tenure._jobs.worker import Worker
from tenure._session.connection.session import Session

from sidecar.dev.processes import tie_to_parent
from tests.client.sidecar_helpers import options, until_served
from tests.support.sidecars import ROOT
from tests.support.waiting import eventually


async def assert_lost_run_is_not_started(address: str, when: str, style: str) -> None:
    """Freeze an agent until the cluster has taken a run from it. Check that it then starts only a later run.

    ``when`` is "idle", "killed" (idle, and the run is killed), "handler" or "attach". ``style`` is "async" or "sync".
    """
    job = f"{when}-{style}"
    command = [sys.executable, "-m", __name__, address, job, when, style]
    process = await asyncio.create_subprocess_exec(*tie_to_parent(command), cwd=ROOT, stdout=asyncio.subprocess.PIPE)

    async def first_attempt_is_over() -> bool:
        found = (await client.occurrences(job, limit=1))[0]
        return found.attempt > 1 or found.state not in ("pending", "running")

    async def assigned() -> bool:
        return (await client.occurrences(job, limit=1))[0].attempt > 0

    def wakes_and_exits() -> bool:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGCONT)
        return process.returncode is not None

    try:
        async with tenure.connect(address) as client:
            await until_served(client, f"{job}-later")
            if when in ("idle", "killed"):
                process.send_signal(signal.SIGSTOP)
                await eventually(lambda: psutil.Process(process.pid).status() == psutil.STATUS_STOPPED, 30)
            await client.trigger_job(job)
            if when == "killed":
                await eventually(assigned, 30)
                # Let the message of the run grow too old to pass as fresh.
                assigned_at = tenure.now()
                await eventually(lambda: tenure.now() > assigned_at + 1)
                await client.set_switch("kill", job=job, reason="test")
            await eventually(first_attempt_is_over, 30)
            await client.trigger_job(f"{job}-later")
            await eventually(wakes_and_exits, 30)
        started = (await process.communicate())[0].decode().splitlines()
        assert process.returncode == 0, f"the agent ended with status {process.returncode} after {started}"
        assert f"{job} 1" not in started, started
        assert any(line.startswith(f"{job}-later") for line in started), started
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


def freeze_before(owner: Any, name: str, condition: Callable[..., bool]) -> None:
    """Make this process stop itself before the first call of a function whose arguments meet the condition."""
    original = getattr(owner, name)

    def frozen(*arguments: Any) -> Any:
        if condition(*arguments):
            setattr(owner, name, original)
            signal.raise_signal(signal.SIGSTOP)
        return original(*arguments)

    setattr(owner, name, frozen)


def lose_first_assignment() -> None:
    """Break the stream instead of delivering the first run, so that the next attach response lists the run."""
    original = Worker.on_push

    def on_push(worker: Any, session: Any, push: Any) -> None:
        if push.HasField("run_assigned"):
            Worker.on_push = original  # type: ignore[method-assign]
            worker._connection._stream._end()
        else:
            original(worker, session, push)

    Worker.on_push = on_push  # type: ignore[method-assign, assignment]


async def serve(address: str, job: str, when: str, style: str) -> None:
    if when == "handler":
        freeze_before(
            handlers, "_run_sync" if style == "sync" else "_start_in_loop", lambda *given: given[1].job == job
        )
    elif when == "attach":
        lose_first_assignment()
        freeze_before(Session, "on_attach", lambda session, attached, _: any(run.job == job for run in attached.runs))
    async with tenure.connect(address, ttl_ms=600_000, disconnect_grace_ms=600_000) as client:

        def in_thread(run: tenure.Run) -> None:
            # One write, because `print` can mix the lines of two threads.
            os.write(sys.stdout.fileno(), f"{run.job} {run.attempt}\n".encode())
            if run.job != job:
                client.stop_work()

        async def in_loop(run: tenure.Run) -> None:
            in_thread(run)

        handler: Any = in_thread if style == "sync" else in_loop
        client.job(job, **options(run_timeout=3600 if when == "killed" else 1, interrupt_grace=0, attempts_max=1))(
            handler
        )
        client.job(f"{job}-later", **options())(handler)
        await client.work()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
