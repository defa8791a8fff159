"""Linearizable and local reads.

A linearizable read waits for a read barrier: the point at which this node has applied everything that was committed
before the read. Reads from the same event loop iteration share one barrier. A local read does not wait, and reports how
stale it may be.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from google.protobuf.message import Message
from tenure.v1 import lease_pb2

from sidecar.proposer import Failed, Failure
from sidecar.runtime import Runtime
from sidecar.services.calls.caller import Answer, build_or_error
from sidecar.services.calls.errors import ApiError, Problem, error_from_failure, problem

# A callback that receives None once the read barrier has passed, or an error if the barrier failed.
Confirmed = Callable[[ApiError | None], None]


class Reads:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._waiting: list[Confirmed] = []
        self._timeout_ms = 0
        self._barriers: set[asyncio.Task[None]] = set()

    def read(
        self, produce: Callable[[lease_pb2.ReadInfo], Message], answer: Answer, *, linearizable: bool, timeout_ms: int
    ) -> None:
        """Respond with the result of ``produce``, which reads the state machine and may raise ApiError."""
        if not linearizable:
            answer(build_or_error(produce, self.info(linearizable=False)))
            return

        def on_confirmed(error: ApiError | None) -> None:
            answer(error or build_or_error(produce, self.info(linearizable=True)))

        self.confirm(on_confirmed, timeout_ms)

    def confirm(self, on_confirmed: Confirmed, timeout_ms: int) -> None:
        """Call back once this node has applied everything that was committed before this call."""
        delay_ms = self._runtime.proposer.shedding()  # 0 unless the node is shedding load
        if delay_ms:
            message = "this node is overloaded"
            shed = Failed(failure=Failure.OVERLOADED, definite=True, message=message, retry_delay_ms=delay_ms)
            on_confirmed(error_from_failure(shed))
            return
        self._waiting.append(on_confirmed)
        # The first read schedules the shared barrier, which gets the longest timeout of all that join it.
        self._timeout_ms = max(self._timeout_ms, timeout_ms)
        if len(self._waiting) == 1:
            asyncio.get_running_loop().call_soon(self._start)

    async def wait_until_current(self, timeout_ms: int) -> None:
        """Wait until this node is up to date, like ``confirm``. Raise ApiError if that cannot be confirmed."""
        done: asyncio.Future[ApiError | None] = asyncio.get_running_loop().create_future()

        def on_confirmed(error: ApiError | None) -> None:
            if not done.done():
                done.set_result(error)

        self.confirm(on_confirmed, timeout_ms)
        error = await done
        if error is not None:
            raise error

    def info(self, *, linearizable: bool) -> lease_pb2.ReadInfo:
        runtime = self._runtime
        return lease_pb2.ReadInfo(
            linearizable=linearizable,
            applied_index=runtime.node.status().applied_index,
            staleness_ms=0 if linearizable else runtime.proposer.staleness_ms(),
            revision=runtime.proposer.machine.revision,
        )

    def _start(self) -> None:
        """Start one barrier for all reads that have gathered, with the longest of their timeouts."""
        waiting = self._waiting
        self._waiting = []
        timeout_ms = self._timeout_ms
        self._timeout_ms = 0
        task = asyncio.create_task(self._barrier(waiting, timeout_ms))
        self._barriers.add(task)
        task.add_done_callback(self._barriers.discard)

    async def _barrier(self, waiting: list[Confirmed], timeout_ms: int) -> None:
        failure = await self._runtime.proposer.read_barrier(timeout_ms)
        error = None
        if failure is not None:
            error = problem(
                Problem.READ_NOT_CONFIRMED,
                failure.message,
                retry_delay_ms=failure.retry_delay_ms,
                cause=failure.failure.name,
            )
        for on_confirmed in waiting:
            on_confirmed(error)
