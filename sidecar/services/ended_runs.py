"""Remembers runs whose holder has reported an outcome, so that a repeated report gets the same response.

A holder that missed the first response may repeat its report under a new request id. The state machine forgets a run
when it ends, so it would reject the repeat with RUN_NOT_FOUND. That error makes the holder discard its work, although
the cluster has accepted the work.
"""

from __future__ import annotations

from collections.abc import Sequence

from sidecar.core.commands import AcknowledgeInterrupt, CompleteRun, FailRun
from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.reasons import EndCause
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine

RUNS_MAX = 10_000


class EndedRuns:
    """An index of recently ended runs, built from live events and the retained event history."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._by_run: dict[str, Event] = {}
        self.on_gap()

    def on_gap(self) -> None:
        """Add the runs from the retained event history to the index, after this node has missed events."""
        machine = self._machine
        self.on_events(machine.events_from(machine.first_revision(), machine.limits.events_max))

    def on_events(self, events: Sequence[Event]) -> None:
        """Index the runs that ended with their holder's report, and evict the oldest beyond RUNS_MAX."""
        for event in events:
            if event.kind is not Kind.RUN_ENDED:
                continue
            ended_without_report = event.cause == EndCause.LOST or reasons.parse(event.reason).unacknowledged
            if ended_without_report:
                continue
            self._by_run[event.run] = event
            if len(self._by_run) > RUNS_MAX:
                oldest = next(iter(self._by_run))
                del self._by_run[oldest]

    def find_matching_end(self, command: CompleteRun | FailRun | AcknowledgeInterrupt) -> Event | None:
        """Return the event that ended the run, if the same holder ended it with a matching report."""
        event = self._by_run.get(command.run)
        holder = (command.tenant, command.session, command.token)
        if event is None or (event.tenant, event.session, event.token) != holder:
            return None
        if not isinstance(command, CompleteRun):
            # A failure or an acknowledged interrupt matches any end except a success.
            return event if event.cause != EndCause.SUCCEEDED else None
        row = self._machine.occurrence_at_hand(event.tenant, event.subject, event.due_ms, event.sequence)
        # An occurrence that has left the history has no result to compare.
        has_same_result = row is None or row.result == command.result
        return event if event.cause == EndCause.SUCCEEDED and has_same_result else None

    def next_attempt(self, event: Event) -> tuple[bool, int]:
        """Return whether another attempt follows the ended run, and the delay until then in milliseconds."""
        row = self._machine.occurrence_at_hand(event.tenant, event.subject, event.due_ms, event.sequence)
        if row is None:
            return False, 0
        if row.state is OccurrenceState.RETRYING and row.attempt == event.attempt:
            return True, max(0, row.ready_ms - self._machine.stamp.cluster_ms)
        next_has_started = row.attempt > event.attempt
        return next_has_started, 0
