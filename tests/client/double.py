"""The fake sidecar of `tenure.testing`, with what only the tests of the client itself need."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
from tenure.testing.pretend import Held, PretendSidecar, refusal, until
from tenure.v1 import job_pb2, switch_pb2

from tests.support.waiting import eventually

__all__ = ["Double", "Held", "double", "refusal"]


class Double(PretendSidecar):
    """Tests assign its runs and announce its switches themselves, and it knows every job."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.set_requests: list[str] = []  # the request ids of SetSwitch calls

    def _spec(self, name: str) -> job_pb2.JobSpec:
        return self.jobs.get(name, job_pb2.JobSpec())

    def _dispatch(self) -> None:
        """Leave triggered occurrences pending."""

    async def _call_set_switch(self, request: switch_pb2.SetSwitchRequest, context: Any) -> Any:
        self.set_requests.append(request.request_id)
        if self.drop_answers:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")  # like a connection that breaks
        await until(lambda: not self.mute)
        return switch_pb2.SetSwitchResponse(switch=switch_pb2.Switch(switch_id="k1", mode=request.mode))

    async def until_reported(self, run: job_pb2.Run) -> tuple[str, Any]:
        await eventually(lambda: self.reported(run), what=f"the report of {run.run_id}")
        return next((what, request) for what, request in self.reports if request.run_id == run.run_id)

    async def until_held(self, name: str) -> Held:
        await eventually(lambda: name in self.leases, what=f"{name} is held")
        return self.leases[name]


@asynccontextmanager
async def double(folder: Path) -> AsyncIterator[Double]:
    server = Double(folder / "double.sock")
    await server.start()
    try:
        yield server
    finally:
        await server.stop()
