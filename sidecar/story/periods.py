"""Turns the timeline of an occurrence into attempts, waits and events, in words.

A ``step`` here is an entry of that timeline, not a step of the handler. The entry "run_ended" closes one attempt, and
"ended" gives the occurrence its outcome.
"""

from __future__ import annotations

from collections.abc import Sequence

from tenure.v1 import job_pb2
from tenure.v1.story_pb2 import PERIOD_KIND_ATTEMPT, PERIOD_KIND_EVENT, PERIOD_KIND_WAIT, Period, PeriodKind

from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import EndCause, Why
from sidecar.text import display
from sidecar.text.clauses import Wording
from sidecar.text.frozen import stored
from sidecar.text.reasons import describe
from sidecar.text.replicas import name_process, name_replica

# A wait in the queue that has ended within this time is not worth a row.
SHORT_WAIT_MS = 1_000
QUEUED = "Queued"
BACKOFF = "Waiting for the next attempt"
DECISIONS = ("approved", "rejected")
EVENTS = {
    "schedule": "Due by its schedule", "catch_up": "Caught up after a delay", "trigger": "Triggered",
    "backfill": "Backfilled", "checkpointed": "Checkpoint saved", "interrupted": "Asked to stop",
    "approved": "Approved", "rejected": "Rejected", "retried": "Queued again by a retry", "resolved": "Settled",
    "late_outcome": "A lost replica reconnected and reported", "cancelled": "Cancellation requested",
}  # fmt: skip
WAITS = {"approval_asked": "Waiting for approval", Why.OVER_BUDGET.value: "Waiting for its budget"}
SETTLEMENTS = {"retry": "for another attempt"}
# The effect's name replaces the braces.
ANSWERS = {
    "answered_happened": "{} happened",
    "answered_not_happened": "{} did not happen",
    "answered_failed": "{} must not be tried again",
    "answered_forget": "the record of {} is to be forgotten",
    "answered_same_work": "{} is the same work as an earlier call",
    "answered_new_work": "{} is new work",
    "answered_new_path": "the new path is accepted",
    "answered_merge": "the identical calls of {} are merged into one",
    "answered_no_merge": "the identical calls of {} are not merged",
    "answered_state": "the handler continues without the change at {}",
    "answered_inputs": "the stored outcome of {} is accepted for its new inputs",
    "answered_stopped_before": "the old cluster stopped before {}",
}
ENDS: dict[str, str] = {
    EndCause.FAILED: "Failed", EndCause.DEFERRED: "Deferred", EndCause.ASKED: "Stopped to ask for approval",
    EndCause.LOST: "Its replica was lost or disconnected",
    # Clients report a shutdown, a failed call to Tenure and a run that could not start alike. The error tells which.
    EndCause.STOPPED: "Handed back (not counted)",
    EndCause.NOT_DELIVERED: "It never reached its replica", Why.SETTLED: "It skipped an effect that was in doubt",
    EndCause.CLAIMED: "Stopped, because another occurrence was first to begin or request an effect",
    EndCause.REPLAYED: "Only replayed earlier calls, to prepare the next attempt (not counted)",
    EndCause.HANDED_OVER: "Handed over, because its replica was stopping (not counted)",
}  # fmt: skip
DEPARTURES = (EndCause.LOST, EndCause.HANDED_OVER)
FAULTS = (EndCause.FAILED, EndCause.LOST, EndCause.TIMEOUT, "unknown")


def list_periods(steps: Sequence[job_pb2.OccurrenceStep], now_ms: int, *, undecided: bool, held: bool) -> list[Period]:
    """Return the periods by their start. ``undecided`` is true if the occurrence is waiting for an approval."""
    ends = (step for step in reversed(steps) if step.what == "ended")
    hold_step = next(ends, None) if held else None
    timeline = _Timeline(hold_step)
    for at, step in enumerate(steps):
        # With several approval requests, only the last decision ends the wait.
        is_last = at == len(steps) - 1
        more_decisions = undecided if is_last else steps[at + 1].what in DECISIONS
        timeline.add(step, more_decisions=more_decisions)

    # The period that has not ended lasts until now.
    if timeline.current is not None:
        timeline.current.open = True
        timeline.current.duration_ms = max(0, now_ms - timeline.current.started_wall_ms)
    return [each for each in timeline.periods if not _was_short_wait(each)]


def _was_short_wait(period: Period) -> bool:
    return not period.open and period.text in (QUEUED, BACKOFF) and period.duration_ms < SHORT_WAIT_MS


class _Timeline:
    def __init__(self, hold: job_pb2.OccurrenceStep | None) -> None:
        self._hold = hold  # the entry since which the occurrence is held
        self.periods: list[Period] = []
        self.current: Period | None = None  # the attempt or wait that has not ended
        self._attempts = 0
        self._sessions: dict[tuple[str, int], str] = {}  # the first of each host and process id
        self._answered_ms: int | None = None
        self._handed_back: tuple[Period, str] | None = None  # the last attempt and its session, if it ended so

    def add(self, step: job_pb2.OccurrenceStep, *, more_decisions: bool) -> None:
        """Apply one timeline entry, which can start or end an attempt or a wait, or add an event.

        ``more_decisions`` is true if another approval decision follows this entry or is still pending.
        """
        what = step.what
        # Detect a new attempt by its number, because a long timeline may have dropped its "assigned" entry.
        is_new_run = step.attempt > self._attempts and step.run_id
        skips_attempts = step.attempt > self._attempts + 1
        if is_new_run or skips_attempts:
            self._start_attempt(step)

        attempt = self.current if self.current is not None and self.current.kind == PERIOD_KIND_ATTEMPT else None
        if what in ("run_ended", "ended") and attempt is not None:
            self._end_attempt(attempt, step)
        elif what == "run_ended":  # The attempt's start is not in the timeline.
            self._end_attempt(self._append(PERIOD_KIND_ATTEMPT, step, text=""), step)
        elif what == "ended":
            self._end_current(step)
            self._append(PERIOD_KIND_EVENT, step, _describe_outcome(step, held=step == self._hold).full)
        elif what == "acknowledged":
            # The replica has confirmed an interrupt.
            if attempt is not None and step.reason != "stopped":  # A client sends that word if it has nothing to add.
                attempt.detail = stored.without_command(step.reason)
        elif what == "retrying":
            self._wait(step, BACKOFF if step.reason else QUEUED)
        elif what in ANSWERS:  # An operator has settled an effect in doubt.
            self._answered_ms = step.wall_ms
            self._append(PERIOD_KIND_EVENT, step, _describe_event(step))
        elif what in WAITS:
            self._wait(step, WAITS[what], step.reason)
        elif what != "assigned" and step.cause != Why.TIMEOUT:  # The attempt's row shows its start and its timeout.
            self._add_event(step, more_decisions=more_decisions)

    def _add_event(self, step: job_pb2.OccurrenceStep, *, more_decisions: bool) -> None:
        """Add a row for the event. If the event puts the occurrence in the queue, also start that wait."""
        is_resolved_for_retry = step.what == "resolved" and step.cause == "retry"
        # If an answer about an effect has caused the retry, the answer's row already says who settled it, and why.
        repeats_answer = is_resolved_for_retry and step.wall_ms == self._answered_ms
        if not repeats_answer:
            event = self._append(PERIOD_KIND_EVENT, step, _describe_event(step))
            event.routine = _is_routine(step)
        is_last_decision = step.what in DECISIONS and not more_decisions
        if is_last_decision or is_resolved_for_retry or step.what in ("created", "retried"):
            self._wait(step, QUEUED)

    def _start_attempt(self, step: job_pb2.OccurrenceStep) -> None:
        """End the current period and open the step's attempt. Note a gap if the timeline has dropped entries."""
        has_gap = step.what != "assigned" or step.attempt > self._attempts + 1
        if has_gap:
            # A long timeline keeps only its first and its latest entries.
            if self.current is not None and self.current.kind == PERIOD_KIND_ATTEMPT:
                self.current.text = "Its end is no longer listed"
            self.current = None  # Its end is unknown, so it gets no duration.
            self._append(PERIOD_KIND_EVENT, step, f"Some attempts and events until attempt {step.attempt} are omitted")
        self._end_current(step)
        self._attempts = step.attempt
        if step.run_id:
            self.current = attempt = self._append(PERIOD_KIND_ATTEMPT, step, "Running")
            attempt.attempt = step.attempt
            attempt.run_id = step.run_id
            # Containers on one host's network can all have the same process id.
            is_unique = self._sessions.setdefault((step.host, step.pid), step.session_id) == step.session_id
            attempt.replica = name_replica(step.agent, step.host)
            attempt.process = name_process(step.pid if is_unique else 0, step.session_id)
            if self._handed_back is not None:
                before, session = self._handed_back
                before.replica_left = session != step.session_id
        self._handed_back = None

    def _end_attempt(self, attempt: Period, step: job_pb2.OccurrenceStep) -> None:
        """Close the attempt. Its text is the occurrence's outcome if that ends too, or else why the run ended."""
        self._end_current(step)
        reason = reasons.parse(step.cause)
        attempt.attempt = step.attempt
        attempt.failed = reason.head in FAULTS
        if step.what == "ended":
            attempt.text, attempt.brief_text = _describe_outcome(step, held=step == self._hold)
        else:
            attempt.text = ENDS.get(step.cause) or capitalize(describe(reason))
            attempt.replica_left = step.cause in DEPARTURES
            self._handed_back = (attempt, step.session_id) if step.cause == EndCause.STOPPED else None
            attempt.detail = stored.without_command(step.reason) or attempt.detail

    def _wait(self, step: job_pb2.OccurrenceStep, what: str, why: str = "") -> None:
        self._end_current(step)
        text, brief = _with_reason(what, why)
        self.current = self._append(PERIOD_KIND_WAIT, step, text)
        self.current.brief_text = brief

    def _end_current(self, step: job_pb2.OccurrenceStep) -> None:
        if self.current is not None:
            self.current.duration_ms = max(0, step.wall_ms - self.current.started_wall_ms)
        self.current = None

    def _append(self, kind: PeriodKind.ValueType, step: job_pb2.OccurrenceStep, text: str) -> Period:
        period = Period(kind=kind, started_wall_ms=step.wall_ms, text=text)
        self.periods.append(period)
        return period


def capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def _is_routine(step: job_pb2.OccurrenceStep) -> bool:
    is_scheduled = step.what == "created" and step.cause == "schedule"
    return is_scheduled or step.what == "checkpointed" or step.reason == stored.DEFAULT_TRIGGER_REASON


def _with_reason(what: str, why: str) -> Wording:
    return Wording(f"{what}: {why}" if why else what, brief=what)


def _describe_outcome(step: job_pb2.OccurrenceStep, *, held: bool) -> Wording:
    outcome = capitalize(step.cause)
    if step.cause == "unknown":
        outcome = "Held for review" if held or reasons.parse(step.reason).why is Why.IN_DOUBT else "Outcome unknown"
    return _with_reason(outcome, describe(reasons.parse(step.reason)))


def _describe_event(step: job_pb2.OccurrenceStep) -> str:
    """Describe an event with its author and reason. The meaning of ``step.cause`` depends on ``step.what``."""
    event = step.cause if step.what == "created" else step.what
    text = EVENTS.get(event) or capitalize(step.what.replace("_", " "))
    if step.what == "resolved":
        text += f" {SETTLEMENTS.get(step.cause, f'as {step.cause}')}"
    elif step.what in ANSWERS:
        text = f"Settled: {ANSWERS[step.what].format(step.cause or 'an effect')}"
    elif step.what == "interrupted":
        text += f", because {describe(reasons.parse(step.cause))}"
    elif step.what == "retried" and step.cause:
        text += f" from the step {step.cause}"

    if step.actor:
        # The comma keeps "by ..." from reading as a part of the cause.
        if step.cause and step.what != "created":
            text += ","
        text += f" by {display.author(step.identity, step.actor)}"
    if step.reason:
        text += f": {step.reason}"
    return text
