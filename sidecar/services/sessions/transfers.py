"""The call that waits for the outcome of a graceful transfer.

The cluster finishes a transfer whether or not its call still waits. The outcome is read from the lease's events, so a
retry on another node finds it too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from google.protobuf.message import Message
from tenure.v1 import lease_pb2

from sidecar.core.coordination.commands import TransferLease
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Reason
from sidecar.services.calls.caller import Answer
from sidecar.services.calls.errors import ApiError, outcome_unknown, rejection
from sidecar.services.calls.notices import EventDispatcher
from sidecar.services.calls.waiting import FirstResponse


class TransferCall:
    def __init__(
        self, machine: Coordinator, notices: EventDispatcher, command: TransferLease, timeout_ms: int, answer: Answer
    ) -> None:
        self._machine = machine
        self._notices = notices
        self._command = command
        self._answer = FirstResponse(answer)
        self._loop = asyncio.get_running_loop()
        self._deadline_s = self._loop.time() + timeout_ms / 1000
        self._cleanups: list[Callable[[], None]] = []
        self._dropped = False

    def on_response(self, response: Message | ApiError) -> None:
        """Handle the command's response, which has no fencing token if the holder was asked to stop."""
        if not isinstance(response, lease_pb2.TransferLeaseResponse) or response.token:
            self._answer(response)
        elif not self._dropped:
            key = (self._command.tenant, self._command.name)
            self._cleanups = [
                self._notices.leases.add(key, lambda _: self._check()),
                self._loop.call_at(self._deadline_s, self.give_up).cancel,
            ]
            self._check()

    def give_up(self) -> None:
        self._finish(outcome_unknown("the holder has not stopped yet, and the transfer continues", "TIMEOUT"))

    def drop(self) -> None:
        self._dropped = True
        while self._cleanups:
            self._cleanups.pop()()

    def _finish(self, response: Message | ApiError) -> None:
        self.drop()
        self._answer(response)

    def _check(self) -> None:
        command = self._command
        lease = self._machine.lease(command.tenant, command.name)
        holder = next((each for each in lease.holders if each.token == command.token), None) if lease else None
        if holder is None:
            self._finish(self._read_outcome())
        elif holder.transfer is None or holder.transfer.to_session != command.to_session:
            self._finish(self._failure("The old holder was asked to stop, and still has the lease"))

    def _read_outcome(self) -> Message | ApiError:
        command = self._command
        events = iter(self._notices.ends.find(command.token))
        ended = next(events, None)
        if ended is None:
            return outcome_unknown("the transfer has ended, and its events are no longer retained", "COMPACTED")
        grant = next(events, None)  # A transfer's grant directly follows the end of the hold.
        expected = (Kind.LEASE_GRANTED, command.name, command.to_session)
        if grant is None or (grant.kind, grant.subject, grant.session) != expected:
            return self._failure("The old holder no longer has the lease")
        return lease_pb2.TransferLeaseResponse(
            token=grant.token, revision=grant.revision, holder_stopped=_has_stopped(ended)
        )

    def _failure(self, state: str) -> ApiError:
        target = self._command.to_session
        has_ended = self._machine.session(target) is None
        cause = "it has ended" if has_ended else "a switch, a lock delay or another transfer prevented that"
        message = f"session {target} did not get the lease, because {cause}. {state}"
        return rejection(Reason.TRANSFER_TARGET_INVALID, message)


def _has_stopped(ended: Event) -> bool:
    """Return whether the holder ended its hold itself. A stalled leader does so while its function may still run."""
    return ended.cause in ("released", "session_closed") and ended.reason != "stalled"
