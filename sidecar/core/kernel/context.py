"""The state that all parts of the state machine share.

It consists of the time, the limits, the feature level, the deadlines, the change stream, and the parts themselves.

Events have contiguous revisions. The retained events are part of the replicated state (event_history.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

from sidecar.core.kernel.agenda import Agenda
from sidecar.core.kernel.commands import Limits, Stamp
from sidecar.core.kernel.event_history import EventHistory
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Reason, Rejected, reject
from sidecar.core.kernel.snapshot import FEATURE, Saved, Stored, Value

# The suggested retry delay when a capacity limit is reached. A retry can succeed once other entries have expired.
FULL_RETRY_DELAY_MS = 1_000


LIMITS = Value(0, Limits, Limits())
STAMP = Value(1, Stamp, Stamp(0, 0))
REVISION = Value(2, int, 0)

P = TypeVar("P")


class Context:
    def __init__(self, stored: Stored | None = None, limits: Limits | None = None) -> None:
        """Load the shared state from ``stored``. ``limits`` overrides the default limits of a new cluster."""
        self.stored = stored or Stored()
        self.limits = limits or self.stored.value(LIMITS)
        self.feature = self.stored.value(FEATURE)
        self.stamp = self.stored.value(STAMP)
        self.now_ms = self.stamp.cluster_ms
        self.revision = self.stored.value(REVISION)
        self.history = EventHistory(self.stored, self.revision)
        self._new_events: list[Event] = []
        self.agenda = Agenda()
        # The author of the request that is being applied, if the request names one.
        self.by: Author | None = None
        # The ids of the nodes to which this process has seen a session connect. This is not replicated state.
        self.nodes_served: dict[str, None] = {}
        self._parts: dict[type[Any], list[Any]] = {}
        self._overriding: dict[str, list[Any]] = {}

    def collect_state(self) -> Saved:
        return {
            LIMITS: self.limits,
            FEATURE: self.feature,
            STAMP: self.stamp,
            REVISION: self.revision,
            **self.history.collect_state(),
        }

    # ---- the parts of the machine --------------------------------------------------------------------------------

    def add(self, part: object) -> None:
        """Register a part under its class and each base class, so that it can also be found by its interfaces."""
        for kind in type(part).__mro__:
            self._parts.setdefault(kind, []).append(part)

    def parts(self, kind: type[P]) -> list[P]:
        """Return the parts that are instances of a class. Parts that are constructed later are added to the list."""
        return self._parts.setdefault(kind, [])

    def overriding(self, kind: type[P], hook: str) -> list[P]:
        """Return the parts that override a hook of their base class. No constructor may call this."""
        if hook not in self._overriding:
            default = getattr(kind, hook)
            self._overriding[hook] = [part for part in self.parts(kind) if getattr(type(part), hook) is not default]
        return self._overriding[hook]

    def part(self, kind: type[P]) -> P:
        """Return the part of the given class. Raise ``KeyError`` if it has not been constructed."""
        found: P = self._parts[kind][0]
        return found

    def seam(self, kind: Callable[[], P]) -> P:
        """Return the rule from legacy/ that implements an abstract class. Raise ``KeyError`` if there is none."""
        return self.part(cast("type[P]", kind))  # mypy accepts no abstract class as a ``type``

    # ---- time ----------------------------------------------------------------------------------------------------

    @property
    def level(self) -> int:
        """The cluster's feature level, which selects the rules that apply."""
        return self.feature.level

    def has(self, feature: Feature) -> bool:
        """Return whether the cluster's level includes a feature. Without it, an older rule applies (legacy/)."""
        return self.feature.level >= feature

    @property
    def fixed_note(self) -> str:
        """The words that follow a limit which no setting changes, in a message that may be stored."""
        return " (a fixed limit)" if self.has(Feature.FIXED_LIMIT_NOTES) else ""

    @property
    def caller_identity(self) -> str:
        """The authenticated identity to store beside the current command's actor."""
        return self.by.identity if self.by is not None and self.has(Feature.AUTHORS) else ""

    def move_to(self, stamp: Stamp) -> None:
        """Advance the time to ``stamp``. Cluster time never moves back, even for an older stamp."""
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
        identity: str = "",
    ) -> int:
        """Add an event to the change stream and return its revision."""
        self.revision += 1
        # The authenticated identity accompanies an actor's unverified name, so an event has it only with an actor.
        if not actor:
            identity = ""
        elif not identity:
            identity = self.caller_identity
        # The arguments are positional for speed: Python passes more than 15 keyword arguments through a dict.
        event = Event(
            self.revision, kind, tenant, subject, self.now_ms, self.stamp.wall_ms, session, token, attempt, waiter,
            cause, actor, reason, due_ms, sequence, run, count, identity,
        )  # fmt: skip
        self.history.append(event, self.limits.events_max, self._keeps_older_events)
        self._new_events.append(event)
        return self.revision

    @property
    def revision_before_apply(self) -> int:
        return self.revision - len(self._new_events)

    def jump(self, revision: int) -> None:
        """Skip to ``revision`` and discard the event history, so that no watcher can resume from before it."""
        self.revision = revision
        self.history.clear(revision)

    def take_new_events(self) -> list[Event]:
        """Return the events that were emitted since the last call."""
        fresh = self._new_events
        self._new_events = []
        return fresh

    def set_limits(self, limits: Limits) -> None:
        self.limits = limits
        self.history.trim(limits.events_max, self._keeps_older_events)

    @property
    def _keeps_older_events(self) -> bool:
        """True if events beyond the cluster's last ``events_max`` are still kept, in a queue for each tenant.

        A busy tenant then cannot evict a quiet tenant's events (event_history.py).
        """
        return self.has(Feature.TENANT_ISOLATION)


def reject_at_capacity(reason: Reason, what: str, limit_name: str, limit: int) -> Rejected:
    """Return the rejection for a capacity limit."""
    return reject(
        reason,
        f"{what}: the limit {limit_name} of {limit} is reached",
        limit=limit_name,
        limit_value=limit,
        retry_delay_ms=FULL_RETRY_DELAY_MS,
    )
