"""Exports a trace for each finished occurrence, showing its wait and its attempts. Only the leader exports.

Each run's span has the id that the agent received with the run, so the agent's own spans appear as its children. If the
leader is killed, any spans that it has not yet sent are lost.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from sidecar.config.settings import Settings
from sidecar.config.values import OTLP_FROM_ENV
from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, TimelineEntry
from sidecar.core.jobs.reasons import EndCause, Why
from sidecar.core.kernel.events import Event, Kind
from sidecar.host.version import VERSION
from sidecar.observability import logs
from sidecar.observability.traces import Spans, is_disabled
from sidecar.services.calls.access.secret_text import conceal, mark_stored
from sidecar.services.runtime import Runtime
from sidecar.services.translate import traces

log = logs.Log("tenure.server")

_BROKEN = (OccurrenceState.FAILED, OccurrenceState.MISSED, OccurrenceState.UNKNOWN)
_OUTCOMES: dict[Why | None, str] = {Why.TIMEOUT: "timeout", Why.HOLDER_LOST: "lost"}
_FAILED_ATTEMPTS = ("failed", "lost", "timeout", "unknown")


def start_export(settings: Settings) -> Spans | None:
    """Start the exporter, or return None if this sidecar exports no traces.

    The OTEL_ environment variables alone do not enable traces, because platforms set them in every container.
    """
    endpoint = settings.otlp_endpoint
    if not endpoint:
        if os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT") or os.environ.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"):
            log.info("traces are off", remedy=f"set otlp_endpoint to {OTLP_FROM_ENV} to use the OTEL_ endpoint")
        return None
    if is_disabled():
        log.info("traces are off", why="OTEL_SDK_DISABLED or OTEL_TRACES_EXPORTER turns them off")
        return None
    defaults = {
        "service.name": "tenure-sidecar",
        "service.version": VERSION,
        "service.instance.id": f"{settings.cluster_id}/{settings.node_id}",
    }
    try:
        return Spans(None if endpoint == OTLP_FROM_ENV else endpoint, defaults, VERSION)
    except Exception as error:  # noqa: BLE001  a mistake in telemetry must not keep jobs from running
        log.warning("traces are off", why=str(error), remedy="correct the OTEL_ variables, and restart")
        return None


class OccurrenceSpans:
    def __init__(self, runtime: Runtime, spans: Spans) -> None:
        self._runtime = runtime
        self._spans = spans
        runtime.proposer.subscribe(self._on_events)

    def _on_events(self, events: Sequence[Event]) -> None:
        if not self._runtime.node.is_leader():
            return
        machine = self._runtime.proposer.machine
        for event in events:
            if event.kind is Kind.OCCURRENCE_ENDED:
                row = machine.occurrence_at_hand(event.tenant, event.subject, event.due_ms, event.sequence)
                if row is not None:
                    self._export(row, machine.idempotency_key(row))

    def _export(self, row: Occurrence, key: str) -> None:
        """Export one span for the occurrence, and a child span for each attempt. ``key`` is its idempotency key."""
        # The occurrence's trace context is the parent of its attempts.
        parent = self._spans.sample(traces.context(row, key, row.traceparent), row.traceparent)
        facts: dict[str, Any] = {"tenure.tenant": row.tenant, "tenure.job": row.job, "tenure.due_ms": row.due_ms}
        # Traces reveal no more than the viewer role may see, so the span has the reason but not the agent's error.
        state = row.state.name.lower()
        reason = conceal(mark_stored(row.reason))
        outcome = {"tenure.outcome": state, "tenure.reason": reason}
        error = (reason or state) if row.state in _BROKEN else ""
        began_ms = row.steps[0].wall_ms
        self._spans.add(f"due {row.job}", parent, row.traceparent, began_ms, row.ended_wall_ms, facts | outcome, error)

        for first, last in _attempts(row):
            attempt_outcome = _attempt_outcome(last)
            attributes = facts | {"tenure.run": first.run, "tenure.attempt": first.attempt, "tenure.agent": first.agent}
            if attempt_outcome:
                attributes["tenure.outcome"] = attempt_outcome
            context = traces.context(row, key, row.traceparent, first.run)
            error = attempt_outcome if attempt_outcome in _FAILED_ATTEMPTS else ""
            self._spans.add(f"attempt {row.job}", context, parent, first.wall_ms, last.wall_ms, attributes, error)


def _attempts(row: Occurrence) -> Iterator[tuple[TimelineEntry, TimelineEntry]]:
    """Yield each attempt's first and last recorded step."""
    starts = [position for position, step in enumerate(row.steps) if step.what == "assigned" and step.run]
    for start, next_start in pairwise([*starts, len(row.steps)]):
        first = row.steps[start]
        same_run = [step for step in row.steps[start:next_start] if step.run == first.run]
        yield first, same_run[-1]


def _attempt_outcome(last: TimelineEntry) -> str:
    """Return how an attempt ended, given its last timeline entry. The result never contains an agent's text."""
    ends_occurrence = last.what == "ended"
    if not ends_occurrence and last.what != "run_ended":
        return ""  # The timeline has dropped the attempt's end.
    if last.cause == EndCause.DEFERRED:
        return "deferred"
    if ends_occurrence and last.reason == reasons.DEFERRED_AT_MOST_ONCE:
        return "deferred"
    if last.cause == Why.SETTLED and last.reason:
        # The run ended with an error, and was retried because an effect in doubt had been settled meanwhile.
        return "failed"
    if ends_occurrence:
        # The occurrence's reason, such as a timeout, can be more specific than the cause.
        why = reasons.parse(last.reason).why
        if why in _OUTCOMES:
            return _OUTCOMES[why]
    return reasons.parse(last.cause).head
