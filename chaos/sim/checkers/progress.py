"""The checker for a run's stored steps, effects in doubt and idempotency keys (feature level 3).

An effect is *in doubt* if it was started but its outcome is unknown. A simulated worker passes its run's id as the
``detail`` of an effect, so this checker does not have to parse keys.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from sidecar.core.commands import (
    BeginRecord,
    CompleteRecord,
    FailRecord,
    ResolveRecord,
    SaveStep,
    SetLimits,
    SwitchMode,
)
from sidecar.core.jobs.specification import Delivery
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Done, RecordBegun, Result
from sidecar.core.machine import Machine
from sidecar.dev.effects import OPEN

IN_DOUBT = "effect_in_doubt"
_SMALL_STORE_BYTES = 10_000  # Simulated workers can fill only a step store that an administrator has made this small.

OccurrenceKey = tuple[str, str, int, int]


class Jobs(Protocol):
    """The part of ``JobChecker`` that this checker uses."""

    @property
    def jobs(self) -> Mapping[tuple[str, str], Any]: ...
    @property
    def occurrences(self) -> Mapping[OccurrenceKey, Any]: ...
    @property
    def runs(self) -> Mapping[str, Any]: ...
    @property
    def live_runs(self) -> Mapping[str, None]: ...
    def effective(self, key: tuple[str, str]) -> SwitchMode | None: ...
    def violation(self, kind: str, who: str, text: str) -> None: ...
    def reach(self, what: str) -> None: ...


@dataclass
class Progress:
    """The steps, effects and keys of all attempts at one occurrence."""

    steps: dict[str, None] = field(default_factory=dict)
    # The keys of the effects that the occurrence's runs have started, and the keys of those that have completed.
    effects: dict[str, None] = field(default_factory=dict)
    completed: dict[str, None] = field(default_factory=dict)
    separator: str = ""


class ProgressChecker:
    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._occurrence_of: dict[str, OccurrenceKey] = {}  # effect key -> occurrence
        self._doubts: dict[str, None] = {}
        self._decorated: dict[str, bool] = {}  # by effect key
        self.follows_paths: dict[str, bool] = {}  # by session
        self._is_store_small = False

    def in_doubt(self, key: OccurrenceKey) -> bool:
        """Return whether this occurrence has started an effect whose outcome is unknown."""
        return any(effect in self._doubts for effect in self._jobs.occurrences[key].progress.effects)

    def event(self, event: Event) -> None:
        if event.subject not in self._occurrence_of:
            return
        if event.kind in (Kind.RECORD_FAILED, Kind.RECORD_OWNER_LOST) and event.cause in ("in doubt", "unknown"):
            self._doubts[event.subject] = None
            self._jobs.reach(f"effect in doubt: {event.kind.name.lower()}")
        elif event.kind in (Kind.RECORD_RESOLVED, Kind.RECORD_COMPLETED, Kind.RECORD_FAILED):
            self._doubts.pop(event.subject, None)
        elif event.kind is Kind.RECORD_FORGOTTEN:
            self._decorated.pop(event.subject, None)
        if event.kind is Kind.RECORD_COMPLETED:
            self._jobs.occurrences[self._occurrence_of[event.subject]].progress.completed[event.subject] = None

    def on_run_assigned(self, host: str, key: OccurrenceKey, event: Event) -> None:
        if any(map(self._decorated.get, self._jobs.occurrences[key].progress.effects)):
            self._jobs.reach("continued after a decorated effect")
            if not self.follows_paths.get(event.session):
                self._jobs.violation("path-ignored", host, f"{key} has a path, and goes to the older {event.session}")

    def on_occurrence_ended(self, host: str, key: OccurrenceKey, event: Event) -> None:
        if event.cause != "unknown" and self.in_doubt(key):
            self._jobs.violation("doubt-ignored", host, f"{key} ends {event.cause} with an effect in doubt")

    def on_apply(self, host: str, command: object, result: Result, events: Sequence[Event]) -> None:
        """Check an applied request. Call this after its events have been processed."""
        jobs = self._jobs
        if isinstance(command, SetLimits):
            self._is_store_small = command.limits.step_bytes_max <= _SMALL_STORE_BYTES
        elif isinstance(command, SaveStep) and self._is_store_small:
            # A full store may evict the steps of ended and held occurrences, but never those of unfinished ones.
            for row in jobs.occurrences.values():
                if row.state not in OPEN:
                    row.progress.steps.clear()
        if isinstance(command, BeginRecord) and isinstance(result, RecordBegun) and command.detail in jobs.live_runs:
            self._on_effect_begun(host, command, events)
        elif isinstance(command, SaveStep) and isinstance(result, Done):
            jobs.occurrences[jobs.runs[command.run].key].progress.steps[command.key] = None
        elif isinstance(command, ResolveRecord | CompleteRecord | FailRecord) and any(map(_settles, events)):
            self._on_effect_resolved(host, command.key, events)

    def _on_effect_begun(self, host: str, command: BeginRecord, events: Sequence[Event]) -> None:
        key = self._occurrence_of[command.key] = self._jobs.runs[command.detail].key
        progress = self._jobs.occurrences[key].progress
        progress.effects[command.key] = None
        begun = any(event.kind is Kind.RECORD_BEGUN and event.subject == command.key for event in events)
        if begun:
            self._decorated[command.key] = command.placement.decorated
        if command.key not in progress.completed:
            return
        self._jobs.reach("effect replayed")
        if begun:
            self._jobs.violation("progress-lost", host, f"{key} begins the completed effect {command.key} again")

    def _on_effect_resolved(self, host: str, effect: str, events: Sequence[Event]) -> None:
        jobs = self._jobs
        key = self._occurrence_of.get(effect)
        if key is None or key[:2] not in jobs.jobs:
            return
        row = jobs.occurrences[key]
        once = jobs.jobs[key[:2]].spec.delivery is Delivery.AT_MOST_ONCE
        needs_operator = once or jobs.effective(key[:2]) is SwitchMode.KILL
        if any(event.kind is Kind.OCCURRENCE_RESOLVED and event.cause == "retry" for event in events):
            jobs.reach("continued after its doubts were settled")
            if needs_operator:
                jobs.violation("doubt-ignored", host, f"{key} continues although it is killed or at most once")
        if row.reason == IN_DOUBT and not self._shares_a_doubt(key):
            if not needs_operator:
                jobs.violation("doubt-stuck", host, f"{key} is still held, and all its effects are settled")
            # The state machine makes the same change without emitting an event, so the model must be updated here.
            row.reason = "effects_settled"

    def _shares_a_doubt(self, key: OccurrenceKey) -> bool:
        """Return whether any occurrence with this due time has an effect whose outcome is unknown.

        A backfill shares its effects with the other occurrences of the same due time.
        """
        return any(self._occurrence_of[effect][:3] == key[:3] for effect in self._doubts)

    def check_key_separator(self, agent: str, run: str, separator: str) -> None:
        """Check that all attempts of an occurrence put the same separator between the idempotency key and a suffix."""
        key = self._jobs.runs[run].key
        row = self._jobs.occurrences[key]
        if row.run != run or row.first_level < 3:
            return
        if row.progress.separator not in ("", separator):
            self._jobs.violation("key-changed", agent, f"{run} of {key} joins keys with {separator!r}, unlike before")
        row.progress.separator = separator

    def compare(self, host: str, machine: Machine) -> None:
        """Check that every live run can read all steps that were stored for its occurrence."""
        for name in self._jobs.live_runs:
            model = self._jobs.runs[name]
            steps = self._jobs.occurrences[model.key].progress.steps
            if not steps or (run := machine.run(name)) is None:
                continue
            if model.attempt > 1:
                self._jobs.reach("steps kept for a later attempt")
            stored = machine.steps_of(run)
            if lost := [key for key in steps if key not in stored or stored[key].result is None]:
                self._jobs.violation("progress-lost", host, f"{name} of {model.key} lacks the steps {lost}")


def _settles(event: Event) -> bool:
    return event.kind is Kind.RECORD_RESOLVED or event.reason == "late"
