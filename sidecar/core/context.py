"""What the parts of the machine share: time, limits, feature level, deadlines, the change stream, and each other.

Events have contiguous revisions. The last ``events_max`` of them are part of the state. ``first_revision`` is the
oldest one held: every event since then can be read, on every node alike.
"""

from __future__ import annotations

from typing import Any, TypeVar

from sidecar.core.agenda import Agenda
from sidecar.core.commands import Limits, Reason, Refused, Stamp
from sidecar.core.events import Event, Kind
from sidecar.core.identity import Author
from sidecar.core.levels import known_at
from sidecar.core.snapshot import FEATURE, Saved, Stored, Table, Value

# Events that have left the history but still lie before it in its list; then the list is cut.
_TRIM_EVENTS = 1_024

# When the state has no room, trying again helps as soon as something of it has ended.
FULL_RETRY_DELAY_MS = 1_000


LIMITS = Value(0, Limits, known_at(1, Limits()))
STAMP = Value(1, Stamp, Stamp(0, 0))
REVISION = Value(2, int, 0)
EVENTS = Table(7, list[Event])

P = TypeVar("P")


class Context:
    def __init__(self, stored: Stored | None = None, limits: Limits | None = None) -> None:
        """``limits``: those of a new cluster, when they are not the usual ones."""
        self.stored = stored or Stored()
        self.limits = limits or self.stored.value(LIMITS)
        self.feature = self.stored.value(FEATURE)
        self.stamp = self.stored.value(STAMP)
        self.now_ms = self.stamp.cluster_ms
        self.revision = self.stored.value(REVISION)
        # The last events up to limits.events_max: self._events[self._start:].
        self._events = self.stored.rows(EVENTS)
        self._start = 0
        self._fresh: list[Event] = []
        self.agenda = Agenda()
        # Who has made the request that is applied now, if it says so.
        self.by: Author | None = None
        # Nodes that have carried a session, as far as this process has seen: no part of the state.
        self.nodes_served: dict[str, None] = {}
        self._parts: dict[type[Any], Any] = {}

    def saved(self) -> Saved:
        return {
            LIMITS: self.limits,
            FEATURE: self.feature,
            STAMP: self.stamp,
            REVISION: self.revision,
            EVENTS: self.history(),
        }

    # ---- the parts of the machine --------------------------------------------------------------------------------

    def add(self, part: object) -> None:
        self._parts[type(part)] = part

    def part(self, kind: type[P]) -> P:
        """The machine's part of that class."""
        found: P = self._parts[kind]
        return found

    # ---- time ----------------------------------------------------------------------------------------------------

    @property
    def level(self) -> int:
        """By which rules the state machine decides: below the level of a changed rule, by the old one."""
        return self.feature.level

    def move_to(self, stamp: Stamp) -> None:
        """Time never steps back: a stamp before the last one counts as the last one."""
        self.stamp = stamp if stamp.cluster_ms >= self.now_ms else Stamp(self.now_ms, stamp.wall_ms)
        self.now_ms = self.stamp.cluster_ms

    def emit(
        self,
        kind: Kind,
        tenant: str,
        subject: str,
        *,
        session: str = "",
        token: int = 0,
        attempt: int = 0,
        waiter: str = "",
        cause: str = "",
        actor: str = "",
        reason: str = "",
        due_ms: int = 0,
        sequence: int = 0,
        run: str = "",
        count: int = 0,
    ) -> int:
        """Adds the event to the change stream and returns its revision."""
        self.revision += 1
        # By position: Python passes more than 15 keywords through a dict.
        event = Event(
            self.revision, kind, tenant, subject, self.now_ms, self.stamp.wall_ms, session, token, attempt, waiter,
            cause, actor, reason, due_ms, sequence, run, count,
        )  # fmt: skip
        self._events.append(event)
        self._fresh.append(event)
        self._trim()
        return self.revision

    def jump(self, revision: int) -> None:
        """The history begins after that revision. Nobody can read on from an earlier one."""
        self.revision, self._events, self._start = revision, [], 0

    def take_fresh(self) -> list[Event]:
        """The events of this apply."""
        fresh, self._fresh = self._fresh, []
        return fresh

    def set_limits(self, limits: Limits) -> None:
        self.limits = limits
        self._trim()

    # ---- the history: a contiguous run of revisions that ends with the last one ---------------------------------

    def history(self) -> list[Event]:
        return self._events[self._start :]

    def history_length(self) -> int:
        return len(self._events) - self._start

    def first_revision(self) -> int:
        return self.revision - self.history_length() + 1

    def events_from(self, revision: int, limit: int) -> list[Event]:
        first = self.first_revision()
        assert revision >= first, f"revision {revision} is no longer held, the first is {first}"
        position = self._start + revision - first
        return self._events[position : position + limit]

    def _trim(self) -> None:
        start = len(self._events) - self.limits.events_max
        if start > self._start:
            self._start = start
            if start >= _TRIM_EVENTS:
                del self._events[: self._start]
                self._start = 0


def full(reason: Reason, what: str, limit_name: str, limit: int) -> Refused:
    """The state has no room. Never remembered for the request: the same request may be tried again."""
    return Refused(
        reason=reason,
        message=f"{what}: the limit {limit_name} of {limit} is reached",
        facts=(("limit", limit_name), ("limit_value", str(limit))),
        retry_delay_ms=FULL_RETRY_DELAY_MS,
    )
