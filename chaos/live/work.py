"""The job handler of the load agents. It writes a multi-part effect to the ledger in ``examples/ledger.py``."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

import tenure
from msgspec import structs

from chaos.history import Effect
from chaos.live.recorder import Recorder
from chaos.live.workload import Workload
from examples.ledger import Ledger, Posting, StaleTokenError, Writer
from sidecar.dev import effects

T = TypeVar("T")
BUSY_MS = 10_000
# If a run is interrupted for one of these causes, no further attempt follows. The handler must then
# undo its partial work.
FINAL_CAUSES = ("killed", "operator", "overlap", "job_deleted")


def to_history_lines(found: Iterable[effects.Effect], wall_ms_at_zero: float, prefix: str = "") -> Iterator[Effect]:
    """Convert effects to history lines. Adjust timestamps to keep the recorded order despite clock skew."""
    latest_us = 0
    for each in found:
        latest_us = max(latest_us + 1, int((each.at_ms - wall_ms_at_zero) * 1_000))
        given = structs.asdict(each) | {"job": each.job.removeprefix(prefix)}
        yield Effect(**given, at_us=latest_us)


class Worker:
    """Runs the scheduled jobs of the load. Ledger calls run in a separate thread, so they do not block the clients."""

    def __init__(self, process: str, prefix: str, workload: Workload, ledger: Path, recorder: Recorder) -> None:
        self._client = f"{process}.0"
        self._prefix = prefix
        self._workload = workload
        self._recorder = recorder
        self._thread = ThreadPoolExecutor(1)
        self._path = ledger
        self._ledger: Ledger | None = None  # used only in the ledger thread

    async def serve(self, client: tenure.Client) -> None:
        """Run jobs until ``client.stop_work()`` is called."""
        client.job(f"{self._prefix}work-*")(self._run)
        await client.work(slots=max(self._workload.jobs, 1))
        self._thread.shutdown()

    async def _run(self, run: tenure.Run) -> dict[str, Any]:
        belief = self._recorder.believe(self._client, f"job/{run.job.removeprefix(self._prefix)}", run)
        writer = Writer(self._client, run.idempotency_key, run.token, run.attempt)
        try:
            return asdict(await self._write(run, writer))
        except asyncio.CancelledError:
            if run.interrupt_cause in FINAL_CAUSES:
                with contextlib.suppress(StaleTokenError):
                    await self._with_ledger(lambda ledger: ledger.withdraw(writer, writer.lease))
            raise
        finally:
            self._recorder.end_belief(belief)

    async def _write(self, run: tenure.Run, writer: Writer) -> Posting:
        """Write the occurrence's effect to the ledger in parts.

        Each part but the last writes a count. The last part writes the posting, which completes the effect. A
        checkpoint follows each count, so that a later attempt can resume there.
        """
        key = run.idempotency_key
        counts = self._workload.job_parts - 1
        done = int(run.last_checkpoint or b"0")
        posted = await self._with_ledger(lambda ledger: ledger.start(writer, key, counts, keep=done))
        if posted is not None:
            return posted
        for part in range(done, counts):
            await asyncio.sleep(self._workload.job_part_ms / 1_000)
            await self._with_ledger(lambda ledger, part=part: ledger.count(writer, key, part, part + 1))  # type: ignore[misc]
            await run.checkpoint(str(part + 1).encode().ljust(self._workload.checkpoint_bytes))
        await asyncio.sleep(self._workload.job_part_ms / 1_000)
        return await self._with_ledger(lambda ledger: ledger.post(writer, key))

    async def _with_ledger(self, act: Callable[[Ledger], T]) -> T:
        def in_thread() -> T:
            if self._ledger is None:
                self._ledger = Ledger(self._path, busy_timeout_ms=BUSY_MS)
            return act(self._ledger)

        return await asyncio.get_running_loop().run_in_executor(self._thread, in_thread)
