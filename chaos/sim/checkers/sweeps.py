"""The checker for sweeps, in which a switch or a deletion ends occurrences at once, but their events follow later.

It moves each such event to the request that made the decision, where the other checkers judge it like any other. The
real event must then follow, with the outcome that reads have shown since the decision.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from chaos.sim.checkers.progress import OccurrenceKey
from chaos.sim.world.invariants import Checkers
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine


class SweepChecker:
    def __init__(self, checkers: Checkers) -> None:
        self._checkers = checkers
        self.awaited: dict[OccurrenceKey, Event] = {}

    def without_late_ends(self, host: str, events: Sequence[Event]) -> list[Event]:
        """Check and remove the events that ``early_ends`` has anticipated."""
        others = []
        for event in events:
            key = (event.tenant, event.subject, event.due_ms, event.sequence)
            early = self.awaited.pop(key, None) if event.kind is Kind.OCCURRENCE_ENDED else None
            if early is None:
                others.append(event)
            elif (early.cause, early.reason) != (event.cause, event.reason):
                text = f"{key} ends {event.cause} ({event.reason}), it was read as {early.cause} ({early.reason})"
                self._checkers.violation("outcome-changed", host, text)
        return others

    def early_ends(self, events: Sequence[Event], unfinished: Iterable[OccurrenceKey], tables: Machine) -> list[Event]:
        """Return an event for each occurrence that this request's switch or deletion has ended without one."""
        decision = next((each for each in events if each.kind in (Kind.SWITCH_SET, Kind.JOB_DELETED)), None)
        if decision is None:
            return []
        reported = {(e.tenant, e.subject, e.due_ms, e.sequence) for e in events if e.kind is Kind.OCCURRENCE_ENDED}
        ends = []
        for key in unfinished:
            row = tables.occurrence(*key)
            if row is not None and row.ended_ms and key not in reported:
                self._checkers.world.reach("occurrence ended in a sweep")
                self.awaited[key] = replace(
                    decision, kind=Kind.OCCURRENCE_ENDED, tenant=row.tenant, subject=row.job, due_ms=row.due_ms,
                    sequence=row.sequence, cause=row.state.name.lower(), reason=row.reason,
                )  # fmt: skip
                ends.append(self.awaited[key])
        return ends
