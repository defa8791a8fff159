"""The lease that ``tenure lock`` requests. Like a leader function, it steps down for a transfer."""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING

from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.stubs import election_pb2

if TYPE_CHECKING:
    import tenure
    from tenure._session.leases.lease import LeaseContext


class LeaseClaim:
    def __init__(self, name: str, capacity: int, priority: int, election: election_pb2.ElectionSpec | None) -> None:
        self._name = name
        self._capacity = capacity
        self._priority = priority
        self._election = election
        self.step_down = asyncio.Event()  # set when a transfer asks for the latest grant

    def hold(self, client: tenure.Client, wait_s: float) -> LeaseContext:
        """Like ``client.lease``, which can neither declare an election nor step down."""
        from tenure._api.client import state_of
        from tenure._session.leases.candidacy import Candidacy
        from tenure._session.leases.lease import LeaseContext

        self.step_down = asyncio.Event()
        on_step_down = functools.partial(asyncio.get_running_loop().call_soon_threadsafe, self.step_down.set)
        state = state_of(client)
        acquire = functools.partial(
            state.acquire, self._name, wait_s, self._priority, self._capacity, 0, "", None,
            candidacy=Candidacy(self._election, on_step_down),
        )  # fmt: skip
        return LeaseContext(acquire, state.leases.block_tasks)


def parse_election(election: bool, owner: str, runbook_url: str, capacity: int) -> election_pb2.ElectionSpec | None:
    """Return the election that the options declare, or None for a plain lease."""
    from tenure._api.jobs.checks import election_spec
    from tenure._base.errors import InvalidArgument

    if not election:
        if owner or runbook_url:
            raise UsageError("--owner and --runbook-url describe an election", todo="add --election")
        return None
    if capacity != 1:
        raise UsageError("--election has one leader, so --capacity must be 1")
    try:
        return election_spec(owner or None, runbook_url or None)
    except InvalidArgument as error:
        raise UsageError(error.message) from error


def report_end(lease: tenure.Lease, end: election_pb2.TermEnd.ValueType, error: str = "") -> None:
    """Set the reason that the lease's release will report. The cluster keeps it only for an election."""
    from tenure._session.leases.lease import state_of

    state = state_of(lease)
    state.term_end = end
    state.term_error = error


def report_if_expiring(lease: tenure.Lease) -> None:
    """Report an interrupted term as expired if its session was not renewed in time, unless it had already ended."""
    from tenure._session.leases.lease import state_of

    state = state_of(lease)
    if state.was_expiring and not state.term_end:
        state.term_end = election_pb2.TERM_END_SESSION_EXPIRED
