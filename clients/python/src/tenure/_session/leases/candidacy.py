"""The extras of a lease that a leader function or a locked command holds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tenure.v1 import election_pb2, lease_pb2


@dataclass(frozen=True)
class Candidacy:
    """A promise to stop and release the lease when a transfer asks for that, and the election to declare, if any."""

    election: election_pb2.ElectionSpec | None
    # Called for each request, on the I/O thread. That can be before the caller has received the lease.
    on_step_down: Callable[[], object]

    def declare_in(self, request: lease_pb2.AcquireLeaseRequest) -> None:
        request.steps_down = True
        if self.election is not None:
            request.election.CopyFrom(self.election)
