"""Exports a trace for each finished occurrence, showing its wait and its attempts. Only the leader exports.

Each run's span has the id that the agent received with the run, so the agent's own spans appear as its children. If the
leader is killed, any spans that it has not yet sent are lost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from sidecar.core.events import Event, Kind
from sidecar.core.occurrence_rows import Occurrence, OccurrenceState, Step
from sidecar.observability.traces import Spans
from sidecar.runtime import Runtime
from sidecar.services.calls.secret_text import conceal, mark_stored
from sidecar.services.translate import traces

_BROKEN = (OccurrenceState.FAILED, OccurrenceState.MISSED, OccurrenceState.UNKNOWN)


class OccurrenceSpans:
    def __init__(self, runtime: Runtime, spans: Spans) -> None:
        self._runtime, self._spans = runtime, spans
        runtime.proposer.subscribe(self._on_events)

    def _on_events(self, events: Sequence[Event]) -> None:
        if not self._runtime.node.is_leader():
            return
        machine = self._runtime.proposer.machine
        for event in events:
            if event.kind is Kind.OCCURRENCE_ENDED:
                row = machine.occurrence(event.tenant, event.subject, event.due_ms, event.sequence)
                if row is not None:
                    self._export(row, machine.idempotency_key(row))

    def _export(self, row: Occurrence, key: str) -> None:
        whole = traces.context(row, key, row.traceparent)
        facts: dict[str, Any] = {"tenure.tenant": row.tenant, "tenure.job": row.job, "tenure.due_ms": row.due_ms}
        # Whoever reads traces gets no more than a viewer, so the span has the reason but not the agent's error.
        state, reason = row.state.name.lower(), conceal(mark_stored(row.reason))
        outcome = {"tenure.outcome": state, "tenure.reason": reason}
        error = (reason or state) if row.state in _BROKEN else ""
        began_ms = row.steps[0].wall_ms
        self._spans.add(f"due {row.job}", whole, row.traceparent, began_ms, row.ended_wall_ms, facts | outcome, error)
        for begun, until_ms in _attempts(row):
            about = {"tenure.run": begun.run, "tenure.attempt": begun.attempt, "tenure.agent": begun.agent}
            context = traces.context(row, key, row.traceparent, begun.run)
            self._spans.add(f"attempt {row.job}", context, whole, begun.wall_ms, until_ms, facts | about, "")


def _attempts(row: Occurrence) -> Iterator[tuple[Step, int]]:
    """Yield each attempt's first step, and the wall time of its last recorded step."""
    begun = [at for at, step in enumerate(row.steps) if step.what == "assigned" and step.run]
    for at, after in pairwise([*begun, len(row.steps)]):
        of_run = [step.wall_ms for step in row.steps[at:after] if step.run == row.steps[at].run]
        yield row.steps[at], of_run[-1]
