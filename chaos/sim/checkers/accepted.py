"""The checker for the guarantee that accepted work is never dropped (feature level 3).

Accepted work is a trigger, a backfill, the occurrence of a one-shot job, or an occurrence that was retried by command.
It may end without a run only in these ways:
  * A kill switch covers it, its job is deleted, its approval is rejected, or its job is in shadow mode.
  * It is a trigger without a payload, a key or a group, and the overlap policy skips it when it is created.
  * It is a one-shot that becomes due while a backfill of its due time is unfinished or has succeeded.
  * It is a one-shot that becomes due while one with the same payload has yet to start (feature level 10).
  * Its idempotency record already has an outcome.
  * An operator cancels it.
  * It is a one-shot whose time had long passed when it was applied.
  * It is held for review.

The checker finds these causes in the log itself. It does not trust the reason that the state machine gives.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from chaos.sim.checkers.progress import Jobs, OccurrenceKey
from sidecar.core.commands import (
    CancelOccurrence,
    ResolveOccurrence,
    RetryOccurrence,
    SetSwitch,
    SwitchMode,
    TriggerJob,
)
from sidecar.core.jobs.specification import JobSpec, Mode, Overlap, ScheduleKind
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine

LEVEL = 3
LEVEL_OF_EDITS = 10


class OpenJobs(Jobs, Protocol):
    """The part of ``JobChecker`` that this checker uses."""

    def is_open(self, key: OccurrenceKey) -> bool: ...
    def open_of(self, job: tuple[str, str]) -> list[OccurrenceKey]: ...


def is_one_shot(spec: JobSpec, key: OccurrenceKey) -> bool:
    """Return whether this is the scheduled occurrence of a one-shot job."""
    return not key[3] and spec.schedule.kind is ScheduleKind.ONCE and spec.schedule.at_ms == key[2]


class AcceptedWorkChecker:
    def __init__(self, jobs: OpenJobs) -> None:
        self._jobs = jobs
        self._enforced = False
        self._follows_edits = False
        self._command: object = None
        # The latest event of each kind for each occurrence, within the current request.
        self._seen: dict[tuple[Kind, OccurrenceKey], Event] = {}
        self._questions: dict[OccurrenceKey, str] = {}  # the cause of each occurrence's latest approval request
        self._kills: dict[str, tuple[str, str]] = {}  # switch id -> scope
        self._killed_until_ms: dict[tuple[str, str], int] = {}  # scope -> wall time at which its last kill ended
        self._recorded: dict[str, None] = {}  # the tenants that have a record with an outcome
        # The accepted work that must be in the occurrence table. The value is True if the occurrence must
        # be held for review.
        self._owed: dict[OccurrenceKey, bool] = {}

    def begin(self, command: object, level: int) -> None:
        """Prepare for the events of a request. ``level`` is the feature level before that request."""
        self._command = command
        self._seen = {}
        self._enforced = level >= LEVEL
        self._follows_edits = level >= LEVEL_OF_EDITS

    def event(self, host: str, event: Event) -> None:
        """Check an event. Call this before the job checker processes it."""
        key = (event.tenant, event.subject, event.due_ms, event.sequence)
        command = self._command
        if event.kind is Kind.SWITCH_SET and isinstance(command, SetSwitch) and event.cause == "kill":
            self._kills[event.subject] = (command.tenant, command.job)
        elif event.kind is Kind.SWITCH_CLEARED and event.subject in self._kills:
            scope = self._kills.pop(event.subject)
            self._killed_until_ms[scope] = max(self._killed_until_ms.get(scope, 0), event.wall_ms)
        elif event.kind in (Kind.RECORD_COMPLETED, Kind.RECORD_FAILED, Kind.RECORD_RESOLVED):
            self._recorded[event.tenant] = None
        elif event.kind is Kind.APPROVAL_ASKED:
            self._questions[key] = event.cause
        elif event.kind is Kind.OCCURRENCE_RESOLVED:
            self._owed.pop(key, None)
        elif event.kind is Kind.OCCURRENCE_ENDED:
            self._on_ended(host, key, event)
        elif event.kind is Kind.OCCURRENCE_MISSED:
            self._on_missed(host, key, event)
        self._seen[event.kind, key] = event

    def finish(self, events: Sequence[Event]) -> None:
        """Note the accepted work that a request has queued. Call this after its events have been processed."""
        for event in events:
            if self._enforced and event.kind in (Kind.OCCURRENCE_CREATED, Kind.OCCURRENCE_RESOLVED):
                key = (event.tenant, event.subject, event.due_ms, event.sequence)
                if self._jobs.is_open(key) and self._jobs.occurrences[key].exists_once:
                    self._owed[key] = False

    def _on_ended(self, host: str, key: OccurrenceKey, event: Event) -> None:
        self._owed.pop(key, None)
        row = self._jobs.occurrences.get(key)
        if not self._enforced or row is None or not row.exists_once:
            return
        if (Kind.RUN_ENDED, key) in self._seen and event.cause not in ("skipped", "missed"):
            return
        if event.cause == "unknown":
            self._owed[key] = True
        why = "held" if event.cause == "unknown" else self._why_it_may_end(key, event)
        if why:
            self._jobs.reach(f"accepted work ended without a run: {why}")
        else:
            self._jobs.violation("accepted-dropped", host, f"{key} ends {event.cause} ({event.reason}) without a run")

    def _why_it_may_end(self, key: OccurrenceKey, event: Event) -> str:
        """Return the valid reason why this accepted work may end without a run, or "" if there is none."""
        jobs = self._jobs
        command = self._command
        is_new = (Kind.OCCURRENCE_CREATED, key) in self._seen
        decision = self._seen.get((Kind.APPROVAL_DECIDED, key))
        if key[:2] not in jobs.jobs:
            return "delete"
        if self.is_named_by(CancelOccurrence, key):
            return "cancellation"
        sequence = key[3]
        is_newly_due = is_new and not sequence
        if jobs.effective(key[:2]) is SwitchMode.KILL or (is_newly_due and self._was_due_under_kill(key)):
            return "kill"
        # A rejected approval is a valid reason, with one exception: a request to exceed a budget that no person
        # answered. That work must be held for review, because no job policy allows it to be dropped.
        if (
            decision is not None
            and decision.cause == "rejected"
            and (decision.actor or self._questions[key] != "budget")
        ):
            return "rejected approval"
        if jobs.jobs[key[:2]].spec.mode is Mode.SHADOW:
            return "shadow mode"
        is_bare = isinstance(command, TriggerJob) and command.payload is None and not (command.key or command.group)
        if is_new and is_bare and any(not jobs.occurrences[other].group for other in self._others_of(key)):
            return "overlap"
        if is_newly_due and self._is_backfilled(key):
            return "backfill"
        if is_newly_due and self._has_twin(key):
            jobs.occurrences[key].payload = None  # A retry would get the job's.
            return "twin"
        return "record" if event.cause in ("succeeded", "failed") and key[0] in self._recorded else ""

    def _has_twin(self, key: OccurrenceKey) -> bool:
        """Return whether an unstarted one-shot does the same work, under a policy that queues no second one."""
        spec = self._jobs.jobs[key[:2]].spec
        if not self._follows_edits or spec.overlap not in (Overlap.SKIP, Overlap.BUFFER_ONE):
            return False
        others = (self._jobs.occurrences[other] for other in self._others_of(key))
        return any(row.one_shot and not row.attempts and row.payload == spec.payload for row in others)

    def _is_backfilled(self, key: OccurrenceKey) -> bool:
        """Return whether a backfill does or did this work. It is accepted work too, so it cannot be dropped."""
        return any(
            other[:3] == key[:3]
            and row.origin == "backfill"
            and (self._jobs.is_open(other) or row.state == "succeeded")
            for other, row in self._jobs.occurrences.items()
        )

    def _was_due_under_kill(self, key: OccurrenceKey) -> bool:
        return any(key[2] < self._killed_until_ms.get(scope, 0) for scope in (("", ""), (key[0], ""), key[:2]))

    def _others_of(self, key: OccurrenceKey) -> list[OccurrenceKey]:
        return [other for other in self._jobs.open_of(key[:2]) if other != key]

    def _on_missed(self, host: str, key: OccurrenceKey, event: Event) -> None:
        """Check that the occurrence of a one-shot job is not missed.

        Even when the occurrence table is full, it must accept one such occurrence per job.
        """
        jobs = self._jobs
        if not self._enforced or not is_one_shot(jobs.jobs[key[:2]].spec, key) or self.is_past_reminder(event):
            return
        if event.reason != "no_room" or not any(jobs.occurrences[other].one_shot for other in self._others_of(key)):
            jobs.violation("accepted-dropped", host, f"the one-shot {key} is missed ({event.reason})")

    def is_past_reminder(self, event: Event) -> bool:
        """Return whether the current request has given a job this one-shot time, too late for it to become due."""
        job = (event.tenant, event.subject)
        model = self._jobs.jobs[job]
        is_applied = any(kind is Kind.JOB_APPLIED and key[:2] == job for kind, key in self._seen)
        return is_applied and model.spec.schedule.at_ms == event.due_ms <= min(model.settled_ms, event.wall_ms)

    def is_named_by(
        self, kind: type[RetryOccurrence | CancelOccurrence | ResolveOccurrence], key: OccurrenceKey
    ) -> bool:
        """Return whether the current request is a command of this kind for this occurrence."""
        command = self._command
        named = isinstance(command, kind) and (command.tenant, command.job, command.due_ms, command.sequence)
        return named == key and not getattr(command, "wake", False)

    def check_inputs(self, agent: str, run: str, idempotency_key: str, payload: bytes) -> None:
        """Check that a worker receives the trigger's payload, and the same key as for earlier attempts."""
        key = self._jobs.runs[run].key
        row = self._jobs.occurrences[key]
        if row.run != run:
            return
        if row.payload not in (None, payload):
            self._jobs.violation("payload-changed", agent, f"{run} of {key} gets {payload!r}, not {row.payload!r}")
        if row.first_level >= LEVEL and row.idempotency_key not in ("", idempotency_key):
            self._jobs.violation("key-changed", agent, f"{run} has {idempotency_key}, not {row.idempotency_key}")
        row.idempotency_key = idempotency_key

    def compare(self, host: str, machine: Machine) -> None:
        """Check that the occurrence table still has all accepted work that is unfinished or held for review.

        Each such occurrence must also have kept its payload and checkpoint.
        """
        for key, held in self._owed.items():
            row = machine.occurrence(*key)
            model = self._jobs.occurrences[key]
            if row is None or row.held != held:
                found = "gone" if row is None else f"{row.state.name.lower()} ({row.reason})"
                self._jobs.violation("accepted-dropped", host, f"{key} must be {'held' if held else 'open'}: {found}")
            elif row.payload != model.payload:
                self._jobs.violation("payload-changed", host, f"{key} has {row.payload!r}, not {model.payload!r}")
            elif row.checkpoint != model.checkpoint:
                self._jobs.violation("checkpoint", host, f"{key} has {row.checkpoint!r}, not {model.checkpoint!r}")
