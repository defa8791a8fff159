"""Writes a process's requests and responses to history files as they happen.

It also writes *beliefs*: the periods in which a client acted as the holder of a lease or run.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeVar

import tenure
from msgspec.structs import replace

from chaos.history import GIVEN_UP, Belief, Operation, Process, Writer
from chaos.live.requests import HeldLease

T = TypeVar("T")

# If the end time of a held lease moves by less than this, the change is clock jitter and is not written.
SAME_US = 1_000
# Actions whose effect lasts only as long as the session. If the session is lost during such a request, the outcome is
# recorded as unknown. The request may have taken effect briefly, and other clients may have seen that.
ENDED_WITH_SESSION = ("acquire", "begin")


class ActiveBelief:
    """A lease or a run that a client believes it holds, with the history line that records this belief."""

    def __init__(self, line: Belief, held: HeldLease) -> None:
        self.line = line
        self.held = held


class Recorder:
    """Writes a process's operations to one file, and the periods in which it holds leases (``Belief``) to another.

    The files are separate so that the end of the second file shows the current holders.
    """

    def __init__(self, folder: Path, process: str, started_us: int) -> None:
        """Open the files. All times in them are relative to ``started_us`` on the monotonic clock."""
        self._started_us = started_us
        self._operations = Writer(folder / f"{process}.jsonl")
        self._beliefs = Writer(folder / f"{process}.beliefs.jsonl")
        self._active: set[ActiveBelief] = set()

    def now_us(self) -> int:
        return time.monotonic_ns() // 1_000 - self._started_us

    def write(self, line: Operation | Process) -> None:
        self._operations.write(line)

    def close(self) -> None:
        self._operations.close()
        self._beliefs.close()

    async def record_call(
        self,
        operation: Operation,
        call: Awaitable[T],
        to_fields: Callable[[T], dict[str, Any]],
        ended: Callable[[], Operation] | None = None,
    ) -> T:
        """Record an operation, await ``call``, and record the outcome. Errors are recorded and then re-raised.

        ``to_fields`` converts the response into fields of the operation. ``ended``, if given, returns the operation
        under which to record the outcome. That is a new operation if the request was resent. The original operation
        then keeps an unknown outcome.
        """
        self._operations.write(operation)
        try:
            answer = await call
        except BaseException as error:
            operation = ended() if ended else operation
            self._operations.write(replace(operation, end_us=self.now_us(), **_failure(operation.action, error)))
            raise
        operation = ended() if ended else operation
        self._operations.write(replace(operation, end_us=self.now_us(), outcome="done", **to_fields(answer)))
        return answer

    # ---- beliefs -----------------------------------------------------------------------------------------------

    def believe(self, client: str, subject: str, held: HeldLease) -> ActiveBelief:
        """Record that a client acts as the holder of a lease from now on.

        The period ends when the client releases or loses the lease, or when the lease's safe-until time passes.
        """
        now_us = self.now_us()
        belief = ActiveBelief(
            Belief(client=client, subject=subject, token=held.token, from_us=now_us, until_us=0), held
        )
        if held.valid:  # If the lease had already expired when the grant arrived, the client never acts as its holder.
            self._active.add(belief)
            self.refresh_belief(belief)
        return belief

    def end_belief(self, belief: ActiveBelief) -> None:
        """Record that the client no longer acts as the holder. Call this before sending the release to the cluster."""
        if belief in self._active:
            self.refresh_belief(belief)
            self._set_end(belief, min(belief.line.until_us, self.now_us()))
            self._active.discard(belief)

    def refresh_belief(self, belief: ActiveBelief) -> None:
        """Update the recorded end of a holding period, because the lease may have been renewed or lost."""
        now_us = self.now_us()
        # Read the history's clock before `tenure.now()`. A pause between the two reads then makes the recorded holding
        # period too short. A period that is too long could be reported as a false overlap of two holders.
        until_us = now_us + int((belief.held.safe_until - tenure.now()) * 1_000_000)
        if not belief.held.valid:
            self._active.discard(belief)
            until_us = min(until_us, now_us)
        self._set_end(belief, until_us)

    def refresh_beliefs(self) -> None:
        for belief in list(self._active):
            self.refresh_belief(belief)

    def _set_end(self, belief: ActiveBelief, until_us: int) -> None:
        until_us = max(until_us, belief.line.from_us)
        if abs(until_us - belief.line.until_us) >= SAME_US or until_us < belief.line.until_us:
            belief.line = replace(belief.line, until_us=until_us)
            self._beliefs.write(belief.line)


def _failure(action: str, error: BaseException) -> dict[str, Any]:
    if not isinstance(error, tenure.TenureError):
        return {"outcome": "unknown", "error": GIVEN_UP}
    reason = error.reason or str(error)
    if not isinstance(error, tenure.Definite) or (
        isinstance(error, tenure.SessionLost) and action in ENDED_WITH_SESSION
    ):
        return {"outcome": "unknown", "error": reason}
    if action != "acquire":
        return {"outcome": "refused", "error": reason}
    if not isinstance(error, tenure.LeaseHeld) or error.reason != "LEASE_HELD":
        return {"outcome": "refused", "error": reason, "state": reason}
    # A "local" rejection comes from the client library, not the cluster: another task in this process holds the lease.
    fields = {"state": "held_here"} if "local" in error.facts else {"state": "held", "token": error.token}
    return {"outcome": "refused", "error": reason, **fields}
