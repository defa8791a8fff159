"""The checker for the order within groups of triggers (feature level 11).

It numbers a group's triggers as the log accepts them, and calls them *members*. Its rules are:
  * A group has one run at a time, and its fencing tokens rise, also across a restore.
  * A member starts only if each older one is *done*: it has succeeded, or somebody has decided about it.
  * A member that is retried after it was done goes after the one whose turn it is, and before all others.
  * A member that ends without success or a decision is held, with its payload. One that is done is not held.

The checker finds the decisions in the log. A kill, a timeout, a restore and used-up attempts are none. It reads a hold
from the state machine only where the rules allow both, for example because an effect may be in doubt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from chaos.sim.checkers.progress import OccurrenceKey
from chaos.sim.world.world import World
from sidecar.core.commands import CancelOccurrence, FailRun, ResolveOccurrence, TriggerJob
from sidecar.core.jobs.specification import HolderLoss, JobSpec, Mode
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine

LEVEL = 11


class Member(NamedTuple):
    group: str
    payload: bytes | None
    state: Literal["waiting", "running", "held", "done"] = "waiting"
    has_begun: bool = False  # it has had a run since it was last queued
    is_dismissed: bool = False  # a person has cancelled or interrupted it, or deleted its job during its run
    has_rejected_call: bool = False
    may_pass: frozenset[OccurrenceKey] = frozenset()  # the older members that were retried during its turn


Members = dict[OccurrenceKey, Member]  # in the order of their acceptance


class GroupChecker:
    def __init__(self, world: World, spec_of: Callable[[tuple[str, str]], JobSpec | None] = lambda _: None) -> None:
        self._world = world
        self._spec_of = spec_of
        self.members: Members = {}
        self._deleted: set[tuple[str, str]] = set()
        self._tokens: dict[tuple[str, str, str], int] = {}
        # The members that are done since the last comparison, each with whether a hold is allowed all the same.
        self._just_done: dict[OccurrenceKey, bool] = {}
        self._command: object = None
        self._seen: dict[tuple[Kind, OccurrenceKey], Event] = {}  # within the current request

    def group_of(self, key: OccurrenceKey) -> str:
        return self.members[key].group if key in self.members else ""

    def may_be_held(self, key: OccurrenceKey) -> bool:
        return key in self.members and (self.members[key].state == "held" or self._just_done.get(key, False))

    def list_ahead(self, key: OccurrenceKey) -> list[OccurrenceKey]:
        """Return the members for which an occurrence may have to wait."""
        if key not in self.members:
            return []
        return [*self._list_older(key), *(each for each in self._list_begun(key) if each != key)]

    def _list_group(self, key: OccurrenceKey) -> list[OccurrenceKey]:
        group = self.members[key].group
        return [other for other, member in self.members.items() if other[:2] == key[:2] and member.group == group]

    def _list_older(self, key: OccurrenceKey) -> list[OccurrenceKey]:
        group = self._list_group(key)
        return [other for other in group[: group.index(key)] if self.members[other].state != "done"]

    def _list_begun(self, key: OccurrenceKey) -> list[OccurrenceKey]:
        return [other for other in self._list_group(key) if self.members[other].has_begun]

    def _list_blockers(self, key: OccurrenceKey) -> list[OccurrenceKey]:
        return [other for other in self._list_older(key) if other not in self.members[key].may_pass]

    def _violation(self, kind: str, host: str, key: OccurrenceKey, text: str) -> None:
        self._world.checkers.violation(kind, host, f"{key} of group {self.members[key].group} {text}")

    # ---- the log

    def on_apply(self, host: str, command: object, events: Sequence[Event]) -> None:
        self.begin(command)
        for event in events:
            self.event(host, event)

    def begin(self, command: object) -> None:
        """Prepare for the events of a request. Pass None for a command that was rejected."""
        self._command = command
        self._seen = {}
        if isinstance(command, CancelOccurrence):
            key = (command.tenant, command.job, command.due_ms, command.sequence)
            if key in self.members:
                self.members[key] = self.members[key]._replace(is_dismissed=True)

    def event(self, host: str, event: Event) -> None:
        key = (event.tenant, event.subject, event.due_ms, event.sequence)
        command = self._command
        if event.kind is Kind.JOB_DELETED:
            self._on_job_deleted(key[:2])
        elif event.kind is Kind.JOB_APPLIED:
            self._deleted.discard(key[:2])
        elif event.kind is Kind.OCCURRENCE_CREATED and event.cause == "trigger":
            if isinstance(command, TriggerJob) and command.group:
                self.members[key] = Member(command.group, command.payload)
                self._world.reach("group: queued behind another" if self._list_older(key) else "group: queued first")
        elif key in self.members:
            self._follow(host, key, event)
            self._seen[event.kind, key] = event

    def _follow(self, host: str, key: OccurrenceKey, event: Event) -> None:
        member = self.members[key]
        if event.kind is Kind.RUN_ASSIGNED:
            self._check_start(host, key, event)
            self.members[key] = member._replace(state="running", has_begun=True)
        elif event.kind is Kind.RUN_ENDED:
            self.members[key] = member._replace(state="waiting")
        elif event.kind is Kind.RUN_INTERRUPTED and event.cause == "overlap":
            self._violation("group-overlap-policy", host, key, "is interrupted by the overlap policy")
        elif event.kind is Kind.RUN_INTERRUPTED and event.cause in ("operator", "job_deleted"):
            self.members[key] = member._replace(is_dismissed=True)
        elif event.kind is Kind.APPROVAL_DECIDED and event.cause == "rejected" and event.actor:
            self.members[key] = member._replace(has_rejected_call=True)
        elif event.kind is Kind.OCCURRENCE_RESOLVED and event.cause == "retry":
            self._on_retried(key)
        elif event.kind is Kind.OCCURRENCE_ENDED or (event.kind is Kind.OCCURRENCE_RESOLVED and self.may_be_held(key)):
            self._on_outcome(key, event)

    def _check_start(self, host: str, key: OccurrenceKey, event: Event) -> None:
        for other in self._list_group(key):
            if self.members[other].state == "running":
                self._violation("group-overlap", host, key, f"gets {event.run} while {other} runs")
            elif other != key and self.members[other].has_begun:
                self._violation("group-order", host, key, f"gets {event.run} between two attempts of {other}")
        for other in self._list_blockers(key):
            self._violation("group-order", host, key, f"overtakes {other}, which is {self.members[other].state}")
        group = (*key[:2], self.members[key].group)
        if event.token <= self._tokens.get(group, 0):
            self._violation("group-token", host, key, f"gets token {event.token} after {self._tokens[group]}")
        self._tokens[group] = event.token
        self._world.reach("group: started before a retried one" if self._list_older(key) else "group: started")

    def _on_retried(self, key: OccurrenceKey) -> None:
        member = self.members[key]
        self._world.reach(f"group: retried when {member.state}")
        if member.state == "done":
            waiting = [other for other in self._list_group(key) if self.members[other].state == "waiting"]
            # Until a member has begun, the log does not show whether a pause has kept it from getting its turn.
            for other in self._list_begun(key) or [each for each in waiting if not self._list_blockers(each)]:
                self.members[other] = self.members[other]._replace(may_pass=self.members[other].may_pass | {key})
        self._just_done.pop(key, None)
        self.members[key] = Member(member.group, member.payload, has_rejected_call=member.has_rejected_call)

    def _on_outcome(self, key: OccurrenceKey, event: Event) -> None:
        final = self._find_final_decision(key, event)
        decision = final or self._find_permission(key, event)
        member = self.members[key]._replace(has_begun=False, may_pass=frozenset())
        self.members[key] = member._replace(state="done" if decision else "held")
        self._just_done.pop(key, None)
        if decision:
            self._just_done[key] = not final
        self._world.reach(f"group: goes on after {decision}" if decision else f"group: stopped, {event.cause}")

    def _find_final_decision(self, key: OccurrenceKey, event: Event) -> str:
        """Return the cause in this request for which the group must go on, or ""."""
        command = self._command
        spec = self._spec_of(key[:2])
        approval = self._seen.get((Kind.APPROVAL_DECIDED, key))
        is_named = isinstance(command, CancelOccurrence | ResolveOccurrence) and (
            (command.tenant, command.job, command.due_ms, command.sequence) == key
        )
        if event.cause == "succeeded":
            return "a success"
        if is_named and isinstance(command, ResolveOccurrence) and event.kind is Kind.OCCURRENCE_RESOLVED:
            return "a resolution"
        if is_named and event.cause == "cancelled" and not event.reason.startswith("killed"):
            return "a cancellation"
        if event.cause == "skipped" and approval is not None and approval.cause == "rejected" and approval.actor:
            return "a rejection"
        if event.reason == "shadow" and spec is not None and spec.mode is Mode.SHADOW:
            return "shadow mode"
        report = self._find_last_report(key, event)
        return "Permanent" if report is not None and not report.stops_group else ""

    def _find_permission(self, key: OccurrenceKey, event: Event) -> str:
        """Return a decision after which the group may go on, unless something else needs a review, or ""."""
        member = self.members[key]
        spec = self._spec_of(key[:2])
        run = self._seen.get((Kind.RUN_ENDED, key))
        if key[:2] in self._deleted:
            return "a deletion"
        if member.is_dismissed and event.cause == "cancelled":
            return "an earlier cancellation"
        if run is not None and run.cause == "lost" and spec is not None and spec.on_holder_loss is HolderLoss.SKIP:
            return "a skipped loss"
        if member.has_rejected_call and self._find_last_report(key, event) is not None:
            return "a rejected call"
        return "a failed record" if event.reason == "record_failed" else ""

    def _find_last_report(self, key: OccurrenceKey, event: Event) -> FailRun | None:
        """Return the current command, if it has failed the member because its worker wants no retry."""
        command = self._command
        run = self._seen.get((Kind.RUN_ENDED, key))
        if not isinstance(command, FailRun) or command.retryable or run is None or run.run != command.run:
            return None
        return command if run.cause == event.cause == "failed" and event.reason != "over_cap" else None

    def _on_job_deleted(self, job: tuple[str, str]) -> None:
        """Allow the end of the job's holds. Those that a kill's sweep has yet to reach never come about."""
        self._deleted.add(job)
        for key, member in self.members.items():
            if key[:2] == job and member.state == "held":
                self.members[key] = member._replace(state="done")
                self._just_done[key] = True

    def on_restore(self, at_backup: Members) -> None:
        """Expect a cluster that has these members, and holds all that were unfinished."""
        self._just_done = {}
        self.members = dict(at_backup)
        for key, member in at_backup.items():
            if member.state in ("waiting", "running"):
                self._world.reach("group: stopped by a restore")
                self.members[key] = member._replace(state="held", has_begun=False, may_pass=frozenset())

    # ---- the state

    def compare(self, host: str, machine: Machine) -> None:
        """Check the holds after a log entry."""
        for key, may_be_held in self._just_done.items():
            row = machine.occurrence(*key)
            if row is not None and row.held:
                self.members[key] = self.members[key]._replace(state="held")
                if not may_be_held:
                    self._violation("group-stalled", host, key, f"is held ({row.reason}) despite a decision")
        self._just_done = {}
        for key, member in self.members.items():
            if member.state != "held":
                continue
            row = machine.occurrence(*key)
            if row is None or not row.held:
                found = "gone" if row is None else f"{row.state.name.lower()} ({row.reason})"
                self._violation("group-not-held", host, key, f"is {found}, and nobody has decided about it")
            elif member.payload not in (None, row.payload):
                self._violation("group-not-held", host, key, f"has the payload {row.payload!r}, not {member.payload!r}")
