"""The fake sidecar, which serves the gRPC API from memory and injects faults on request.

It behaves like a real sidecar, except that sessions never time out. It rejects unsupported calls immediately, with an
error that points to `tenure.testing.sidecar`.

The fake is a chain of subclasses in the ``_fake`` package. Each adds one kind of resource, in this order: sessions,
switches, leases, records, runs, jobs, budgets and approvals. This module adds shared limits.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tenure.testing._fake.approvals import FakeApprovals
from tenure.testing._fake.checks import Code, Rejected, check_lease_name, refusal
from tenure.testing._fake.leases import Held
from tenure.testing._fake.sessions import until
from tenure.v1 import limit_pb2

__all__ = ["Held", "PretendSidecar", "refusal", "until"]


class PretendSidecar(FakeApprovals):
    """The complete fake sidecar. Its shared limits are unlimited, so a request waits only while a limit is on hold."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.limit_holds: dict[str, int] = {}  # when each hold ends, in Unix milliseconds, by limit name

    def _hold_left_ms(self, name: str) -> int:
        return self.limit_holds.get(name, 0) - self.wall_ms()

    async def _call_hold_limit(self, request: limit_pb2.HoldLimitRequest, context: Any) -> Any:
        check_lease_name(request.name)
        self.limit_holds[request.name] = self.wall_ms() + max(request.for_ms, self._hold_left_ms(request.name))
        return limit_pb2.HoldLimitResponse()

    async def _call_take_from_limit(self, request: limit_pb2.TakeFromLimitRequest, context: Any) -> Any:
        check_lease_name(request.name)
        left_ms = self._hold_left_ms(request.name)
        if left_ms > request.wait_ms:
            message = f"limit {request.name} is held for another {left_ms} ms"
            raise Rejected(refusal(Code.RESOURCE_EXHAUSTED, "LIMIT_REACHED", retry_delay_ms=left_ms, message=message))
        await until(lambda: self._hold_left_ms(request.name) <= 0)
        return limit_pb2.TakeFromLimitResponse()
