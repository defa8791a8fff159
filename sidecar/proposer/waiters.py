"""The callers that wait for a proposal or a session renewal, and their deadlines."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

import msgspec

from sidecar.core.kernel.commands import Command, Request
from sidecar.proposer.outcomes import Done


class Waiter(msgspec.Struct, eq=False):
    """A caller whose ``done`` will be called exactly once."""

    done: Done
    submitted_s: float
    deadline_s: float
    finished: bool = False


class Pending(Waiter, kw_only=True):
    """A proposal of this node that has no result yet."""

    request: Request[Command]
    tenant: str
    patient: bool
    sequence: int = 0
    encoded: bytes = b""
    # True once the item has reached a leader's log or the network under its current sequence number. From then on, the
    # item may be applied even if its caller gives up.
    handed: bool = False
    # True if the item may have been applied under an earlier sequence number, in an entry that this node skipped by
    # installing a snapshot.
    maybe_applied: bool = False
    sent_s: float = 0.0
    resend_after_s: float = 0.0


class Renewal(Waiter):
    """One caller's session renewal.

    Several renewals are combined into one proposal. ``carrier`` is the proposal that contains this renewal.
    """

    carrier: Pending | None = None


class Deadlines:
    """A heap of waiters ordered by deadline.

    Finished waiters stay in the heap until they outnumber the unfinished ones, and are then removed together.
    """

    SLACK = 16

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Waiter]] = []
        self._order = 0  # breaks ties by arrival order, because waiters are not comparable

    def add(self, waiter: Waiter) -> None:
        self._order += 1
        heapq.heappush(self._heap, (waiter.deadline_s, self._order, waiter))

    def compact(self, live: int) -> None:
        """Remove the finished waiters if they outnumber the unfinished ones, of which there are ``live``."""
        if len(self._heap) > 2 * live + self.SLACK:
            self._heap = [entry for entry in self._heap if not entry[2].finished]
            heapq.heapify(self._heap)

    def due(self, now_s: float) -> Iterator[Waiter]:
        """Pop and yield the unfinished waiters whose deadline has passed."""
        while self._heap:
            deadline_s, _, waiter = self._heap[0]
            # A finished waiter at the top is discarded even before its deadline.
            if deadline_s > now_s and not waiter.finished:
                return
            heapq.heappop(self._heap)
            if not waiter.finished:
                yield waiter

    def next_s(self) -> float:
        """Return the earliest deadline, or infinity if there is none."""
        if not self._heap:
            return float("inf")
        deadline_s, _, _ = self._heap[0]
        return deadline_s


# Maps a session id to the stream on which its renewals arrived and to the waiting callers.
RenewalPart = dict[str, tuple[str, list[Renewal]]]


class RenewalWindow:
    """The session renewals that are waiting to be proposed together, grouped by session and stream in arrival order."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, str], list[Renewal]] = {}
        self.count = 0
        self.closes_s = float("inf")

    def add(self, session: str, connection: str, renewal: Renewal, closes_s: float) -> None:
        self._waiting.setdefault((session, connection), []).append(renewal)
        self.count += 1
        self.closes_s = min(self.closes_s, closes_s)

    def take(self, sessions_max: int) -> list[RenewalPart]:
        """Remove and return the waiting renewals, split into parts of at most ``sessions_max`` sessions.

        A session that was renewed on two streams appears in two parts, because the result of a part does not
        distinguish streams. Sessions with no waiting caller are omitted.
        """
        waiting = self._waiting
        self._waiting = {}
        self.count = 0
        self.closes_s = float("inf")
        parts: list[RenewalPart] = []
        for (session, connection), renewals in waiting.items():
            live = [renewal for renewal in renewals if not renewal.finished]
            if not live:
                continue
            needs_new_part = not parts or len(parts[-1]) == sessions_max or session in parts[-1]
            if needs_new_part:
                parts.append({})
            parts[-1][session] = (connection, live)
        return parts
