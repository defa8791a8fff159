"""The checker for scheduled jobs.

It examines the applied log, the runs that each agent believes it owns, and the effects of the agents' work. A due time
is *settled* once the cluster has processed it, for example by creating an occurrence.

The checker works out by itself which times are due, how each may be settled, and which switches are active. It does not
read this from the state machine's tables. At the end of a simulation, it compares those tables with its own model.

Both the simulator and the random walks in tests/core use this checker.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from chaos.sim.checkers.accepted import AcceptedWorkChecker, is_one_shot
from chaos.sim.checkers.backoff import is_failing
from chaos.sim.checkers.budgets import BudgetChecker
from chaos.sim.checkers.due_times import due_times, with_origin
from chaos.sim.checkers.groups import GroupChecker
from chaos.sim.checkers.limits import LimitChecker
from chaos.sim.checkers.progress import IN_DOUBT, OccurrenceKey, Progress, ProgressChecker
from chaos.sim.checkers.rotation import RotationChecker
from chaos.sim.checkers.sick_workers import SickWorkerChecker
from chaos.sim.checkers.sweeps import SweepChecker
from chaos.sim.checkers.tenants import TenantChecker
from chaos.sim.world.world import World
from sidecar.core.commands import (
    ApplyFile,
    ApplyJobs,
    CancelOccurrence,
    CheckpointRun,
    ClaimRun,
    Command,
    DelaySource,
    DeliverRun,
    FailRun,
    OpenSession,
    Request,
    ResolveOccurrence,
    RetryOccurrence,
    RollbackJob,
    ServeJobs,
    SetLevel,
    SetSwitch,
    SettleDue,
    Stamp,
    SwitchMode,
    TriggerJob,
)
from sidecar.core.jobs import long_histories, sweeps
from sidecar.core.jobs.jobs import BY_CODE
from sidecar.core.jobs.occurrence_rows import is_canary
from sidecar.core.jobs.specification import STARTING_DEADLINE_MAX_MS, Delivery, JobSpec, Mode, Overlap
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Rejected, Result, RunClaimed, SessionOpened
from sidecar.core.machine import Machine
from sidecar.dev import effects
from sidecar.dev.effects import OPEN

PARTS = 3  # number of writes that make up the effect of one occurrence
# How long an agent may keep working on a killed run if it has not been notified of the kill.
STALENESS_US = 1_500_000
_SLACK_US = 50_000
# Time that nodes need to measure each other's clocks after an election or a clock change.
_MEASURED_US = 1_500_000

JobKey = tuple[str, str]


class RunBelief(NamedTuple):
    agent: str
    token: int
    until_us: Callable[[], int]  # returns the virtual time at which the agent stops relying on its session


@dataclass
class JobModel:
    """The checker's model of a job, from creation to deletion."""

    specs: dict[int, JobSpec]
    revision: int
    settled_ms: int
    counts: dict[str, int] = field(default_factory=dict)
    counted: set[OccurrenceKey] = field(default_factory=set)  # unlike those that ended under an earlier job

    @property
    def spec(self) -> JobSpec:
        return self.specs[self.revision]

    def due_until(self, wall_ms: int) -> list[int]:
        """Return the unsettled due times."""
        return [] if self.spec.enabled is False else due_times(self.spec.schedule, self.settled_ms, wall_ms)


@dataclass
class OccurrenceModel:
    model: JobModel
    origin: str
    spec: JobSpec  # the job's definition when the occurrence was created
    state: str = "pending"
    reason: str = ""
    run: str = ""  # the id of the current run, if any
    attempts: int = 0
    # Attempts that do not count against the job's limit, because the worker stopped, the run was deferred, or an
    # effect's outcome is unknown.
    uncounted: int = 0
    delivered: bool = False  # the latest run may have reached an agent and had an effect
    not_before_ms: int = 0  # the earliest time for the next attempt, if the latest run was deferred
    woken_run: str = ""  # the latest run during which a wake has come
    waited_ms: int = 0  # time spent waiting for a run since creation or the latest failure
    waits_since_ms: int = 0
    reopened: bool = False
    once: bool = False  # the job's delivery was "at most once" throughout the latest run
    despite_pause: bool = False
    wait_max_ms: int = 0  # the longest that the occurrence may wait before it starts
    checkpoint: bytes = b""
    # True if waiting for a budget, an approval, a switch or its group may have extended the starting deadline. A late
    # start is then not a violation.
    gated: bool = False
    client: tuple[bool, bool] = (False, False)  # whether a worker of it has formed plain keys, and followed paths
    first_level: int = 0  # the feature level at the first attempt
    progress: Progress = field(default_factory=Progress)
    payload: bytes | None = None  # a trigger's own payload, or a one-shot job's payload at its due time
    idempotency_key: str = ""  # the key that the latest worker received
    group: str = ""
    one_shot: bool = False
    retried: bool = False  # True if a ``RetryOccurrence`` command has retried this occurrence
    cancelled: bool = False  # True from a cancellation until a command continues the occurrence
    asked: bool = False  # True if a run has asked for the approval of an action
    waits_a_day: bool = False  # True if its job had just lost its approval policy when the last run asked

    @property
    def exists_once(self) -> bool:
        """True if this occurrence is one of a kind, like a trigger, so that no later occurrence would do its work.

        From feature level 3 on, such an occurrence is accepted work, which must never be dropped.
        """
        return self.origin in ("trigger", "backfill") or self.one_shot or self.retried or self.asked


@dataclass
class RunModel:
    key: OccurrenceKey
    session: str
    token: int
    attempt: int
    claimed: bool
    ended: bool = False
    unacknowledged: bool = False
    cause: str = ""  # why the run was interrupted, if it was
    interrupted_us: int = 0


class ActiveSwitch(NamedTuple):
    tenant: str
    job: str
    mode: SwitchMode

    def covers(self, key: JobKey) -> bool:
        return self.tenant in ("", key[0]) and self.job in ("", key[1])


class JobChecker:
    def __init__(self, world: World, tables: Machine | None = None) -> None:
        """Create the checker.

        The checker reads from ``tables`` only what commands and events do not show: job definitions after a merge,
        jobs that paused themselves, sweeps, and failing replicas.
        """
        self._world = world
        self.tables = tables
        self._checkers = world.checkers
        self.jobs: dict[JobKey, JobModel] = {}
        self.occurrences: dict[OccurrenceKey, OccurrenceModel] = {}
        self.runs: dict[str, RunModel] = {}
        # for each deleted job, the time up to which its due times were processed
        self._settled_before: dict[JobKey, int] = {}
        self._open: dict[OccurrenceKey, None] = {}
        self._missed: dict[OccurrenceKey, None] = {}  # due times that were missed without becoming an occurrence
        self.live_runs: dict[str, None] = {}
        self.in_force: dict[str, ActiveSwitch] = {}
        self._ended_sessions: dict[str, None] = {}
        # Sessions that may legitimately lose runs, because the agent crashed, paused, shut down or was disconnected.
        self.excused: dict[str, None] = {}
        self._no_failure = False  # True if the current request ends a run by a deferral or a worker shutdown
        self._is_deferral = False
        self._nothing_done = False  # True if the current request ends a run that had no effect
        self._retry_after_ms = 0  # the shortest delay that the current request allows before the next attempt
        self._handed_over = ""  # the run that the current request hands over
        self._trigger: TriggerJob | None = None  # the current command, if it is a trigger
        self._serving: dict[str, tuple[tuple[str, ...], int]] = {}
        self._clients: dict[str, tuple[bool, bool]] = {}  # by live session; see ``OccurrenceModel.client``
        self._labels: dict[str, dict[str, str]] = {}
        self._starts: deque[int] = deque()
        self._last_token = 0
        self._level = 1  # the cluster's feature level
        self._beliefs: dict[JobKey, list[RunBelief]] = {}
        self._settlement_events: list[Event] = []
        self._tenants = TenantChecker(world.checkers)
        self._limits = LimitChecker(world.checkers)
        self.budgets = BudgetChecker(world.checkers)
        self.effects = Effects(self)
        self.progress = ProgressChecker(self)
        self.accepted = AcceptedWorkChecker(self)
        self.groups = GroupChecker(world, lambda key: self.jobs[key].spec if key in self.jobs else None)
        self._sweeps = SweepChecker(world.checkers)
        self._rotation = RotationChecker(self)
        self._sick_workers = SickWorkerChecker(self)

    @property
    def now_us(self) -> int:
        return self._world.now_us

    @property
    def level(self) -> int:
        return self._level

    def violation(self, kind: str, who: str, text: str) -> None:
        self._checkers.violation(kind, who, text)

    def reach(self, what: str) -> None:
        self._world.reach(what)

    def is_open(self, key: OccurrenceKey) -> bool:
        return key in self._open

    def open_of(self, job: JobKey) -> list[OccurrenceKey]:
        return [key for key in self._open if key[:2] == job]

    def is_accepted(self, row: OccurrenceModel) -> bool:
        return self._level >= 3 and row.exists_once

    # ---- applied requests ----------------------------------------------------------------------------------------

    def on_apply(
        self, host: str, stamp: Stamp, request: Request[Command], result: Result, events: Sequence[Event]
    ) -> None:
        command = request.command
        if self.tables is not None:
            events = self._sweeps.without_late_ends(host, events)
            events = [*events, *self._sweeps.early_ends(events, self._open, self.tables)]
        self._tenants.on_apply(host, request, result, events, self._is_prompt)
        for (tenant, _), of_job in self.tables._occurrences.sweeps.items() if self.tables is not None else ():
            if any(each.ending is None and each.group is sweeps.Group.QUEUED for each in of_job):
                self._tenants.note_change(tenant)  # After a resume, a later tick releases these rows without an event.
        self._limits.on_apply(host, stamp.cluster_ms, request, result, events)
        self.accepted.begin(command, self._level)
        self.groups.begin(None if isinstance(result, Rejected) else command)
        self._note_cancellation(command, result)
        self._note_command(command, result, stamp)
        claimed = result.run if isinstance(command, ClaimRun) and isinstance(result, RunClaimed) else ""
        self._settlement_events = []
        self._no_failure = isinstance(command, FailRun) and (command.worker_stopped or command.not_now)
        self._is_deferral = isinstance(command, FailRun) and command.not_now
        self._nothing_done = self._no_failure and isinstance(command, FailRun) and command.nothing_done
        self._retry_after_ms = _shortest_delay_ms(command) if isinstance(command, FailRun) else 0
        self._handed_over = command.run if isinstance(command, FailRun) and command.handed_over else ""
        self._trigger = command if isinstance(command, TriggerJob) else None
        expected = self._settle(host, command) if isinstance(command, SettleDue) else {}
        for event in events:
            self.progress.event(event)
            self.accepted.event(host, event)
            if event.kind is Kind.JOB_APPLIED:
                self._on_job_applied(host, stamp, event, command)
            elif event.kind is Kind.JOB_DELETED:
                self._on_job_deleted(host, stamp, event)
            elif event.kind is Kind.RUN_ASSIGNED:
                self._on_run_assigned(host, stamp, event, claimed=event.run == claimed)
            elif event.kind is Kind.SWITCH_SET:
                self._on_switch_set(event, command)
            elif event.kind is Kind.SWITCH_CLEARED:
                self.in_force.pop(event.subject, None)
                self.reach(f"switch {event.cause}")
            elif event.kind in (Kind.SESSION_EXPIRED, Kind.SESSION_CLOSED):
                self._ended_sessions[event.session] = None
                self._clients.pop(event.session, None)
            elif event.kind in _HANDLERS:
                _HANDLERS[event.kind](self, host, event)
            self.groups.event(host, event)
            if event.kind is Kind.OCCURRENCE_CREATED and self.groups.list_ahead(_key(event)):
                self.occurrences[_key(event)].gated = True
        for key in dict.fromkeys((*expected, *(_key(event)[:2] for event in self._settlement_events))):
            happened = [event for event in self._settlement_events if _key(event)[:2] == key]
            self._check_each_once(host, key, expected.get(key, []), happened)
        if isinstance(command, CheckpointRun) and any(event.kind is Kind.RUN_CHECKPOINTED for event in events):
            self.occurrences[self.runs[command.run].key].checkpoint = command.state
        self.progress.on_apply(host, command, result, events)
        self.accepted.finish(events)
        if self._world.shape.budgets:
            specs = {key: model.spec for key, model in self.jobs.items()}
            self.budgets.on_apply(host, stamp.wall_ms, request, result, events, specs)
        if self._world.shape.sick_workers and self.tables is not None:
            self._sick_workers.on_apply(host, stamp.cluster_ms, command, events, self.tables)
        self._check_invariants(host)

    def may_back_off(self, session: str, job: str) -> bool:
        return self.tables is not None and is_failing(self.tables, session, job)

    def _is_prompt(self, event: Event) -> bool:
        """Return whether only the round-robin between tenants could have delayed this run.

        Return False if a retry, jitter, a limit, a budget, a record, its group or a replica's backoff could also have
        delayed it. Below feature level 2 there is no round-robin.
        """
        spec = self.jobs[event.tenant, event.subject].spec
        recorded = event.subject.startswith("recorded")
        due = self.occurrences.get(_key(event))
        # Use the job's definition from when the occurrence was created, because an edit does not change that
        # occurrence's jitter.
        jitter_ms = (due.spec if due else spec).jitter_ms
        bound = jitter_ms or spec.limits or spec.budget or self.may_back_off(event.session, event.subject)
        was_behind = due is not None and bool(due.group) and (due.gated or due.reopened)
        return self._level >= 2 and event.attempt == 1 and not (bound or recorded or was_behind)

    def _note_command(self, command: object, result: Result, stamp: Stamp) -> None:
        if isinstance(result, Rejected):
            return
        if isinstance(command, ServeJobs):
            self._serving[command.session] = (command.jobs, command.slots)
            self._clients[command.session] = (command.plain_keys, command.follows_paths)
            self.progress.follows_paths[command.session] = command.follows_paths
        elif isinstance(command, OpenSession) and isinstance(result, SessionOpened):
            own = {"agent": command.agent, "version": command.version, "host": command.host}
            self._labels[result.session] = dict(command.labels) | own
        elif isinstance(command, DeliverRun):
            self.occurrences[self.runs[command.run].key].delivered = True
        elif isinstance(command, RetryOccurrence) and command.wake:
            row = self.occurrences.get((command.tenant, command.job, command.due_ms, command.sequence))
            if row is not None:
                self._note_wake(row, stamp.cluster_ms)
        elif isinstance(command, SetLevel):
            if self._level < 3 <= command.level:
                self._accept_earlier_work(stamp.cluster_ms)
            self._level = max(self._level, command.level)
            self.reach(f"feature level {self._level}")

    def _note_wake(self, row: OccurrenceModel, now_ms: int) -> None:
        row.woken_run = row.run
        if row.state == "retrying" and row.not_before_ms > now_ms:
            row.not_before_ms = now_ms
            self.reach("deferral woken")

    def _note_cancellation(self, command: object, result: Result) -> None:
        if not isinstance(command, CancelOccurrence | ResolveOccurrence | RetryOccurrence):
            return
        row = self.occurrences.get((command.tenant, command.job, command.due_ms, command.sequence))
        is_wake = isinstance(command, RetryOccurrence) and command.wake
        if row is not None and not isinstance(result, Rejected) and not is_wake:
            row.cancelled = isinstance(command, CancelOccurrence)
            if row.cancelled and row.reason == IN_DOUBT:  # No event reports that the hold now waits for all effects.
                row.reason = "cancelled"

    def _accept_earlier_work(self, now_ms: int) -> None:
        """Apply the rules for accepted work (feature level 3) to the occurrences created before the upgrade."""
        for key, row in self.occurrences.items():
            row.one_shot = key[:2] in self.jobs and is_one_shot(self.jobs[key[:2]].spec, key)
            if row.exists_once:
                row.wait_max_ms = STARTING_DEADLINE_MAX_MS
                row.waited_ms = 0
                row.waits_since_ms = now_ms

    # ---- jobs ----------------------------------------------------------------------------------------------------

    def _on_job_applied(self, host: str, stamp: Stamp, event: Event, command: object) -> None:
        key = (event.tenant, event.subject)
        model = self.jobs.get(key)
        spec = self._spec_of(event, command)
        if self._level >= 10 and event.reason != BY_CODE and not isinstance(_job_part(command), RollbackJob):
            before = model.spec.schedule if model else None
            spec = replace(spec, schedule=with_origin(spec.schedule, before, stamp.wall_ms))
        if event.cause == "created":
            if model is not None:
                self.violation("created-twice", host, f"job {event.subject}")
            self.jobs[key] = JobModel({1: spec}, 1, self._counts_from_ms(spec, stamp.wall_ms))
            self._check_schedule_start(host, key, stamp.wall_ms)
            return
        assert model is not None, f"{event.subject} is no job"
        if event.sequence != model.revision + 1:
            self.violation("revision", host, f"job {event.subject}: {event.sequence} after {model.revision}")
        if (spec.schedule, spec.enabled) != (model.spec.schedule, model.spec.enabled):
            self.reach("schedule edited")
            self._check_all_settled(host, key, model, stamp.wall_ms, "another schedule")
            model.settled_ms = self._counts_from_ms(spec, stamp.wall_ms, model)
            self._check_schedule_start(host, key, stamp.wall_ms)
        model.revision = event.sequence
        model.specs[model.revision] = spec
        for row in (self.occurrences[each] for each in self.open_of(key)):
            row.gated |= bool(spec.budget)
            row.once &= spec.delivery is Delivery.AT_MOST_ONCE

    def _spec_of(self, event: Event, command: object) -> JobSpec:
        key = (event.tenant, event.subject)
        if self.tables is not None and event.reason == BY_CODE:
            return next(row.spec for row in self.tables.job_revisions(*key) if row.revision == event.sequence)
        command = _job_part(command)
        if isinstance(command, RollbackJob):
            return self.jobs[key].specs[command.to_revision or self.jobs[key].revision - 1]
        assert isinstance(command, ApplyJobs), f"{command} has changed a job"
        spec = next(each.spec for each in command.jobs if (each.tenant, each.name) == key)
        if spec.enabled is None:
            return replace(spec, enabled=self.jobs[key].spec.enabled) if key in self.jobs else spec
        self.reach("job enabled" if spec.enabled else "job disabled")
        return replace(spec, enabled=None) if spec.enabled else spec

    def _counts_from_ms(self, spec: JobSpec, wall_ms: int, model: JobModel | None = None) -> int:
        """Return the time after which a new schedule produces due times. This is normally the current time.

        From feature level 2 on, a one-shot schedule whose time has just passed is due immediately, unless the cluster
        has already processed that due time.
        """
        at_ms = spec.schedule.at_ms
        settled_ms = model.settled_ms if model else 0
        again = model and at_ms <= settled_ms and any(old.schedule.at_ms == at_ms for old in model.specs.values())
        if spec.enabled is False or (model and model.spec.enabled is False and model.spec.schedule.at_ms == at_ms):
            return max(settled_ms, wall_ms)
        if self._level > 1 and not again and 0 < at_ms <= wall_ms <= at_ms + spec.catch_up_window_ms:
            return at_ms - 1
        return max(settled_ms, wall_ms)

    def _check_schedule_start(self, host: str, key: JobKey, from_ms: int) -> None:
        """Check that a wall clock that runs ahead does not move the start of a new schedule into the future.

        The check applies only after the nodes have had time to detect the wrong clock.
        """
        limit_ms = self._world.wall_error_max_ms
        ahead_ms = from_ms - self._world.true_wall_ms()
        unknown_us = max(self._checkers.led_us, self._world.wall_changed_us) + _MEASURED_US
        if limit_ms and ahead_ms > limit_ms:
            self.reach("schedule begins at a wrong time")
        if limit_ms and ahead_ms > limit_ms and self._world.now_us > unknown_us:
            self.violation("silenced", host, f"nothing of {key[1]} is due for {ahead_ms} ms")

    def _on_job_deleted(self, host: str, stamp: Stamp, event: Event) -> None:
        key = (event.tenant, event.subject)
        model = self.jobs.pop(key)
        self._rotation.on_job_deleted(key)
        self.reach("job deleted")
        self._check_all_settled(host, key, model, stamp.wall_ms, "none")
        self._settled_before[key] = max(self._settled_before.get(key, 0), model.settled_ms)

    def _check_all_settled(self, host: str, key: JobKey, model: JobModel, wall_ms: int, instead: str) -> None:
        """Check that all past due times of a schedule were processed before the schedule was replaced or deleted.

        This applies even while a switch is active.
        """
        left = model.due_until(wall_ms)
        if left:
            text = f"{key[1]} gets {instead} at {wall_ms}, and {_format_due_times(left)} were not settled"
            self.violation("due-lost", host, text)

    # ---- due times -----------------------------------------------------------------------------------------------

    def _settle(self, host: str, command: SettleDue) -> dict[JobKey, list[int]]:
        """Apply a ``SettleDue`` command to the model. Return the due times that the command must process, by job."""
        expected: dict[JobKey, list[int]] = {}
        for settlement in command.settlements:
            key = (settlement.tenant, settlement.name)
            model = self.jobs.get(key)
            fits = (settlement.revision, settlement.settled_ms)
            if model is None or fits != (model.revision, model.settled_ms):
                self.reach("settlement passed over")
                continue
            due = model.due_until(settlement.through_ms)
            # A rollback can restore a one-shot schedule. If that schedule already has an occurrence, it
            # gets no second one.
            expected.setdefault(key, []).extend(at for at in due if not self._is_known(model, (*key, at, 0)))
            self._check_not_early(host, key, due)
            model.settled_ms = settlement.through_ms
        return expected

    def _is_known(self, model: JobModel, key: OccurrenceKey) -> bool:
        return key in self.occurrences and self.occurrences[key].model is model

    def _check_not_early(self, host: str, key: JobKey, due: list[int]) -> None:
        """Check that no due time is processed before it has really arrived.

        The check applies only if a majority of the wall clocks is always right.
        """
        limit_ms = self._world.wall_error_max_ms
        if limit_ms and due and due[-1] > self._world.true_wall_ms() + limit_ms:
            ahead_ms = due[-1] - self._world.true_wall_ms()
            self.violation("fired-early", host, f"{key[1]} is settled through {ahead_ms} ms ahead of the true time")

    def _check_each_once(self, host: str, key: JobKey, due: list[int], happened: list[Event]) -> None:
        left = dict.fromkeys(due)
        reported: list[int] = []
        for event in happened:
            if event.kind is Kind.OCCURRENCE_CREATED:
                reported.append(event.due_ms)
            else:
                self.reach(f"missed: {event.reason}")
                until = [at_ms for at_ms in due if at_ms <= event.due_ms]
                reported += until[-event.count :]
                if len(until) < event.count or not until or until[-1] != event.due_ms:
                    text = f"{key[1]}: {event.count} missed until {event.due_ms}, of {_format_due_times(due)}"
                    self.violation("due-invented", host, text)
        for at_ms in reported:
            if at_ms in left:
                del left[at_ms]
            else:
                kind = "due-doubled" if at_ms in due else "due-invented"
                self.violation(kind, host, f"{key[1]} at {at_ms}, of {_format_due_times(due)}")
        before_ms = self._settled_before.get(key, 0)
        lost = [at_ms for at_ms in left if at_ms > before_ms]
        if lost:
            self.violation("due-lost", host, f"{key[1]}: nothing became of {_format_due_times(lost)}")

    # ---- occurrences ---------------------------------------------------------------------------------------------

    def _on_occurrence_created(self, host: str, event: Event) -> None:
        key = _key(event)
        model = self.jobs[key[:2]]
        known = self.occurrences.get(key)
        if known is not None and (known.model is model or known.state in OPEN):
            self.violation("created-twice", host, f"{key}")
        row = self.occurrences[key] = OccurrenceModel(model, event.cause, model.spec, waits_since_ms=event.cluster_ms)
        row.wait_max_ms = model.spec.starting_deadline_ms
        row.gated = bool(model.spec.budget)
        row.one_shot = is_one_shot(model.spec, key)
        if row.one_shot and self._level > 2:
            row.payload = model.spec.payload
        if self._trigger is not None:
            row.despite_pause = self._trigger.despite_pause
            row.payload = self._trigger.payload
            if self._trigger.key and row.payload is None:
                row.payload = model.spec.payload
            row.group = self._trigger.group
            self._check_intake(host, key, self._trigger)
        if self.is_accepted(row) or (self._level > 1 and row.payload is not None):
            row.wait_max_ms = STARTING_DEADLINE_MAX_MS
        self._missed.pop(key, None)
        self._open[key] = None
        self.reach(f"created: {event.cause}")
        if event.cause in ("schedule", "catch_up"):
            self._settlement_events.append(event)

    def _check_intake(self, host: str, key: OccurrenceKey, trigger: TriggerJob) -> None:
        """Check that a switch admits a new trigger. From feature level 11, a pause queues one with a key or a group."""
        mode = self.effective(key[:2])
        if mode is None or (mode is SwitchMode.PAUSE and trigger.despite_pause):
            return
        if mode is SwitchMode.PAUSE and self._level >= 11 and (trigger.key or trigger.group):
            self.reach("trigger queued in a pause")
        else:
            self.violation("triggered-while-off", host, f"{key} is accepted, and its job is {mode.name}")

    def _on_occurrence_missed(self, host: str, event: Event) -> None:
        if not self.accepted.is_past_reminder(event):
            self._settlement_events.append(event)
        self._missed[_key(event)] = None
        self._count(_key(event), "missed", event.count)

    def _on_occurrence_ended(self, host: str, event: Event) -> None:
        key = _key(event)
        row = self.occurrences.get(key)
        if row is None or row.state not in OPEN:
            was = "it never was" if row is None else f"it was {row.state} ({row.reason})"
            self.violation("outcome-changed", host, f"{key} ends {event.cause} ({event.reason}), {was}")
            return
        if row.run:
            self.violation("ended-while-running", host, f"{key} ends {event.cause} while {row.run} goes on")
        self.progress.on_occurrence_ended(host, key, event)
        attempts_max = self.jobs[key[:2]].spec.retry.attempts_max if key[:2] in self.jobs else 0
        if "attempts used up" in event.reason and row.attempts - row.uncounted < attempts_max:
            text = f"{key} ends {event.reason}: {row.attempts}, {row.uncounted} without fault, of {attempts_max}"
            self.violation("attempts", host, text)
        self.reach(f"ended: {event.cause} {_strip_numbers(event.reason)}".rstrip())
        row.state = event.cause
        row.reason = event.reason
        del self._open[key]
        self._count(key, event.cause, 1)
        if event.cause == "succeeded":
            self.effects.check_complete(host, key, recorded=event.reason == "record_completed")

    def _on_occurrence_resolved(self, host: str, event: Event) -> None:
        key = _key(event)
        if self.accepted.is_named_by(RetryOccurrence, key):
            self._on_occurrence_retried(host, key, event)
            return
        known = self.occurrences.get(key)
        state = "missed" if known is None else known.state  # A range of missed due times has no model.
        stops_group = self.groups.may_be_held(key)  # Such a hold keeps its true outcome, such as "failed".
        if state == event.cause != "unknown" and not stops_group and self.accepted.is_named_by(ResolveOccurrence, key):
            self.reach("failure given up")
            return
        row = self.occurrences[key]
        if row.state != "unknown" and not stops_group:
            self.violation("outcome-changed", host, f"{key} is resolved {event.cause}, it was {row.state}")
        self.reach(f"resolved: {event.cause}")
        self._count(key, row.state, -1)
        if event.cause == "retry":
            if row.reason != IN_DOUBT:  # Any other hold ends by an operator's order, which overrides a deferral.
                row.not_before_ms = 0
            row.state = "retrying"
            row.reason = ""
            row.reopened = True
            # Restart the wait that counts against the starting deadline, because time spent held for review does not
            # count. If the last run was deferred, the new wait starts only when that deferral's delay has ended.
            row.waited_ms = 0
            row.waits_since_ms = max(event.cluster_ms, row.not_before_ms)
            self._open[key] = None
        else:
            row.state = event.cause
            row.reason = "resolved"
            self._count(key, event.cause, 1)

    def _on_occurrence_retried(self, host: str, key: OccurrenceKey, event: Event) -> None:
        if key in self._missed:
            del self._missed[key]
            model = self.jobs[key[:2]]
            self.occurrences[key] = OccurrenceModel(model, "schedule", model.spec, state="missed")
        row = self.occurrences[key]
        # A success can be retried only to make up for the effects that it has left not done.
        has_effects_left = bool(row.progress.effects.keys() - row.progress.completed.keys())
        is_final_success = row.state == "succeeded" and not (has_effects_left and "effects_not_done" in row.reason)
        if row.state in OPEN or is_final_success:
            self.violation("outcome-changed", host, f"{key} is retried, it was {row.state}")
        if self.progress.in_doubt(key):
            self.violation("doubt-ignored", host, f"{key} is retried with an effect in doubt")
        if row.state in ("unknown", "succeeded") or (self._level >= 10 and key in self.jobs[key[:2]].counted):
            self._count(key, row.state, -1)
        self.reach(f"retried: {row.state}")
        if row.checkpoint:
            self.reach("retried with a checkpoint")
        row.state = "pending"
        row.reason = ""
        row.despite_pause = False
        row.retried = True
        row.reopened = True
        row.uncounted = row.attempts
        row.wait_max_ms = STARTING_DEADLINE_MAX_MS
        row.waited_ms = 0
        row.waits_since_ms = event.cluster_ms
        row.not_before_ms = 0
        row.gated |= bool(self.jobs[key[:2]].spec.budget)
        self._open[key] = None

    def _on_approval_requested(self, host: str, event: Event) -> None:
        row = self.occurrences[_key(event)]
        row.gated = True
        row.asked = row.asked or event.cause == "action"
        row.waits_a_day = event.cause == "action" and row.model.spec.approval is None

    def _count(self, key: OccurrenceKey, outcome: str, count: int) -> None:
        model = self.jobs.get(key[:2])
        if model is not None:
            model.counted.add(key)
            model.counts[outcome] = max(0, model.counts.get(outcome, 0) + count)

    # ---- runs ----------------------------------------------------------------------------------------------------

    def _on_run_assigned(self, host: str, stamp: Stamp, event: Event, *, claimed: bool) -> None:
        key = _key(event)
        row = self.occurrences.get(key)
        if row is None or row.state not in ("pending", "retrying"):
            was = "never was" if row is None else f"is {row.state} ({row.reason})"
            self.violation("ran-after-end", host, f"{event.run} is a run of {key}, which {was}")
            return
        if row.cancelled:
            self.violation("ran-after-end", host, f"{event.run} is a run of {key}, which was cancelled")
        self._check_may_start(host, stamp, event, key, row)
        if not (self.fits(event.session, key) and (claimed or self.has_slot(event.session, key[1]))):
            self.violation("wrong-worker", host, f"{event.run} of {key} goes to {event.session}")
        self.progress.on_run_assigned(host, key, event)
        if self._level >= 5:
            self._rotation.on_run_assigned(host, key, event, self._level, claimed=claimed)
        self._check_start_rate(host, event)
        self._limits.on_run_started(host, event, self.jobs[key[:2]].spec.limits)
        if event.token <= self._last_token:
            self.violation("run-token", host, f"{event.run}: token {event.token} after {self._last_token}")
        self._last_token = event.token
        row.state = "running"
        row.run = event.run
        row.attempts = row.attempts + 1
        row.client = max(row.client, self._clients.get(event.session, row.client))
        if claimed:  # A polling worker announces nothing, and forms plain keys.
            row.client = max(row.client, (True, False))
        row.first_level = row.first_level or self._level
        # A run that was claimed by polling reaches its agent at once. From feature level 2 on, a run that is sent over
        # a stream can reach its agent only after a ``DeliverRun`` command.
        row.delivered = claimed or self._level < 2
        row.once = self.jobs[key[:2]].spec.delivery is Delivery.AT_MOST_ONCE
        self.runs[event.run] = RunModel(key, event.session, event.token, event.attempt, claimed)
        self.live_runs[event.run] = None
        self.reach("run claimed" if claimed else "run assigned")

    def _check_may_start(self, host: str, stamp: Stamp, event: Event, key: OccurrenceKey, row: OccurrenceModel) -> None:
        spec = self.jobs[key[:2]].spec
        others = [self.runs[run].key for run in self.live_runs if self.runs[run].key[:2] == key[:2]]
        # Each group has a slot of its own, but ``concurrent_max`` counts all runs.
        running = sum(spec.overlap is Overlap.ALLOW or self.occurrences[each].group == row.group for each in others)
        most = spec.concurrent_max if spec.overlap is Overlap.ALLOW else 1
        if running >= most:
            self.violation("overlap", host, f"{event.run} of {key} starts while {running} of {most} run")
        modes = {each.mode for each in self.in_force.values() if each.covers(key[:2])}
        if row.state == "retrying":
            modes.discard(SwitchMode.DRAIN)
        elif row.despite_pause:
            modes.discard(SwitchMode.PAUSE)
        if modes:
            self.violation("started-while-off", host, f"{event.run} of {key}, under {sorted(modes)}")
        if spec.mode is Mode.SHADOW:
            self.violation("shadow-run", host, f"{event.run} of {key}")
        waited_ms = row.waited_ms + event.cluster_ms - row.waits_since_ms
        if row.state == "retrying" and not row.not_before_ms:
            waited_ms = 0  # the starting deadline doesn't apply to a retry after a failure
        if waited_ms > row.wait_max_ms and not row.gated:
            self.violation("late-start", host, f"{event.run} of {key} starts after {waited_ms} ms")
        if event.cluster_ms < row.not_before_ms:
            early_ms = row.not_before_ms - event.cluster_ms
            self.violation(
                "early-start", host, f"{event.run} of {key} starts {early_ms} ms before the time it was told"
            )
        row.waited_ms = waited_ms
        late_ms = stamp.wall_ms - key[2]
        if (
            row.state == "pending"
            and row.origin == "schedule"
            and late_ms > spec.starting_deadline_ms
            and not row.gated
            and not self.is_accepted(row)
        ):
            self.violation("late-start", host, f"{event.run} of {key} starts {late_ms} ms after its due time")
        if event.attempt != row.attempts + 1:
            self.violation("attempts", host, f"{event.run} of {key} is attempt {event.attempt} after {row.attempts}")

    def fits(self, session: str, key: OccurrenceKey) -> bool:
        """Return whether the session's labels match the job's selector and canary."""
        spec = self.jobs[key[:2]].spec
        labels = self._labels.get(session, {})
        if spec.canary and (labels.get(spec.canary.label) == spec.canary.value) != is_canary(spec, *key[:3]):
            return False
        return all(labels.get(label) in values for label, values in spec.selector)

    def has_slot(self, session: str, job: str) -> bool:
        jobs, slots = self._serving.get(session, ((), 0))
        busy = sum(self.runs[run].session == session and not self.runs[run].claimed for run in self.live_runs)
        return serves(jobs, job) and busy < slots

    def _check_start_rate(self, host: str, event: Event) -> None:
        starts = self._starts
        starts.append(event.cluster_ms)
        while starts[0] <= event.cluster_ms - 1_000:
            starts.popleft()
        limit = self._world.shape.starts_per_second
        if len(starts) > limit:
            self.violation("start-rate", host, f"{len(starts)} runs start in a second, {limit} may")
        if len(starts) == limit:
            self.reach("start rate reached")

    def _on_run_ended(self, host: str, event: Event) -> None:
        run = self.runs[event.run]
        key = _key(event)
        if run.ended or key != run.key:
            self.violation("outcome-changed", host, f"{event.run} of {key} ends twice, or is another's")
            return
        run.ended = True
        run.unacknowledged = event.reason.endswith("no acknowledgement")
        del self.live_runs[event.run]
        self._limits.on_run_ended(event)
        row = self.occurrences[key]
        row.run = ""
        row.state = "retrying"
        # A wait for space is a deferral that no report has asked for.
        no_failure = event.cause == "not_now" or (event.cause == "failed" and self._no_failure)
        doubted = not run.unacknowledged and self.progress.in_doubt(key)
        is_planned = event.cause in ("approval", "handed_over")
        is_uncounted_loss = event.cause == "lost" and self._level >= 2
        if is_uncounted_loss or no_failure or doubted or is_planned:
            row.uncounted += 1
        self._check_hand_over(host, event, run)
        if no_failure and self._nothing_done:
            row.delivered = False
        row.waits_since_ms = event.cluster_ms
        row.not_before_ms = 0
        if event.cause == "not_now":
            is_woken = row.woken_run == event.run
            row.not_before_ms = event.cluster_ms + (0 if is_woken else self._retry_after_ms)
            # Below feature level 3, the cluster treats a deferred run as if it had never reached an agent.
            row.delivered &= self._level >= 3
            # The job may have been edited. After a deferral, allow the longer of its old and new starting deadlines.
            if key[:2] in self.jobs:
                row.wait_max_ms = max(row.wait_max_ms, self.jobs[key[:2]].spec.starting_deadline_ms)
            if not self._is_deferral and self._level >= 11:  # Accepted work waits for space beyond its deadline.
                row.wait_max_ms = STARTING_DEADLINE_MAX_MS
        else:
            row.waited_ms = 0
        if event.cause == "lost" and self._world.shape.healthy and run.session not in self.excused:
            self.violation("run-lost", host, f"{event.run} of {key}, whose agent is at work")
        self.reach(f"run ended: {event.cause}{' without acknowledgement' if run.unacknowledged else ''}")

    def _check_hand_over(self, host: str, event: Event, run: RunModel) -> None:
        """Check that a run ends as handed over exactly if a stopping worker may hand it over, and has done so."""
        is_stopping = not all(self._serving.get(run.session, ((), 0)))
        is_offered = event.run == self._handed_over and is_stopping and not run.cause and event.cause != "lost"
        expected = is_offered and self.jobs[run.key[:2]].spec.delivery is not Delivery.AT_MOST_ONCE
        if expected != (event.cause == "handed_over"):
            self.violation("hand-over", host, f"{event.run} of {run.key} ends {event.cause}")

    def _on_run_interrupted(self, host: str, event: Event) -> None:
        run = self.runs[event.run]
        if run.cause or run.ended:
            self.violation("outcome-changed", host, f"{event.run} is interrupted ({event.cause}) after {run.cause}")
        run.cause = event.cause
        run.interrupted_us = self._world.now_us
        self.reach(f"interrupted: {event.cause}")

    # ---- switches ------------------------------------------------------------------------------------------------

    def _on_switch_set(self, event: Event, command: object) -> None:
        if isinstance(command, SetSwitch) and event.actor != "tenure":
            self.in_force[event.subject] = ActiveSwitch(command.tenant, command.job, command.mode)
            self.reach(f"switch set: {command.mode.name.lower()}")
        # No operator set this switch: Tenure paused a job that failed too often. No command describes the switch, so
        # read it from the state machine.
        elif self.tables is not None:
            row = self.tables.switch(event.tenant, event.subject)
            assert row is not None and row.actor == "tenure"
            self.in_force[event.subject] = ActiveSwitch(row.tenant, row.job, SwitchMode.PAUSE)
        # A trigger overrides only the pauses that were active when it was made.
        switch = self.in_force.get(event.subject)
        if switch is not None and self._level > 2 and not getattr(command, "reason_for", ""):
            for key in self._open:
                if self.occurrences[key].state == "pending" and switch.covers(key[:2]):
                    self.occurrences[key].despite_pause = False

    def effective(self, key: JobKey) -> SwitchMode | None:
        return max((each.mode for each in self.in_force.values() if each.covers(key)), default=None)

    def _check_invariants(self, host: str) -> None:
        """Check the invariants that must hold after every request."""
        for run in self.live_runs:
            if self.runs[run].session in self._ended_sessions:
                self.violation("run-of-the-dead", host, f"{run} of {self.runs[run].session}, which has ended")
        for key in self._open:
            row = self.occurrences[key]
            mode = self.effective(key[:2])
            if row.despite_pause and mode is SwitchMode.PAUSE:
                mode = None
            retries_under_kill = row.state == "retrying" and mode is SwitchMode.KILL
            if mode not in (None, SwitchMode.KILL) and row.state == "pending" and self.is_accepted(row):
                self.reach(f"accepted work waits: {mode.name.lower()}")
                # The starting deadline restarts when the switch ends, so do not report this occurrence's start as late.
                row.gated = True
            elif mode is not None and (row.state == "pending" or retries_under_kill):
                self.violation("pending-while-off", host, f"{key} is {row.state}, and its job is {mode.name}")
            if mode is SwitchMode.KILL and row.state == "running" and not self.runs[row.run].cause:
                self.violation("not-interrupted", host, f"{row.run} of {key}, which is killed")
            if row.state == "retrying" and row.not_before_ms and self._has_older_worker(key, row):
                row.gated = True  # The wait for a newer client has a starting deadline of its own.
            if row.state == "retrying" and row.delivered and row.once and not row.reopened:
                self.violation("attempts", host, f"{key} is delivered at most once, and retried after {row.attempts}")

    def _has_older_worker(self, key: OccurrenceKey, row: OccurrenceModel) -> bool:
        older = (session for session, client in self._clients.items() if client < row.client)
        return any(serves(self._serving[session][0], key[1]) for session in older)

    def kill_bound_us(self, run: RunModel, grace_us: int, silence_us: int) -> int:
        """Return the latest time at which an agent may still act on a killed run."""
        drift_us = silence_us * self._world.shape.drift_ppm // 500_000
        return run.interrupted_us + silence_us + grace_us + drift_us + _SLACK_US

    # ---- agent beliefs -------------------------------------------------------------------------------------------

    def check_run_exists(self, agent: str, run: str, token: int) -> bool:
        """Check that a run that an agent received exists in the log with this token, and return whether it does."""
        known = self.runs.get(run)
        if known is None or known.token != token:
            self.violation("wrong-answer", agent, f"{run} with token {token} is no run of the history")
            return False
        return True

    def believe(self, key: JobKey, run: str, belief: RunBelief) -> None:
        """Record that an agent has started working on a run, and check that no other agent is running the job.

        Overlap is permitted between groups, outside groups if the job allows it, or if the cluster ended one of the
        runs without an acknowledgement.
        """
        now_us = self._world.now_us
        others = [each for each in self._beliefs.get(key, []) if each.until_us() > now_us]
        mine = self.runs[run]
        group = self.groups.group_of(mine.key)
        for other in others:
            ended = self.runs[f"r{other.token}"]
            may_overlap = self.groups.group_of(ended.key) != group or (not group and self.allows_overlap(key))
            if not (ended.unacknowledged or mine.unacknowledged or may_overlap):
                text = f"{key[1]}: {belief.agent} ({run}) and {other.agent} (r{other.token}) both run it"
                self.violation("two-runs", belief.agent, text)
        self._beliefs[key] = [*others, belief]

    def has_session_ended(self, session: str) -> bool:
        return session in self._ended_sessions

    def disbelieve(self, key: JobKey, token: int) -> None:
        self._beliefs[key] = [each for each in self._beliefs.get(key, []) if each.token != token]

    def allows_overlap(self, key: JobKey) -> bool:
        """Return whether any revision of the job allows overlap. An active run may date from an old revision."""
        model = self.jobs.get(key)
        return model is None or any(spec.overlap is Overlap.ALLOW for spec in model.specs.values())

    def check_checkpoint(self, agent: str, run: str, checkpoint: bytes) -> None:
        row = self.occurrences[self.runs[run].key]
        if row.run == run and row.checkpoint != checkpoint and row.attempts == self.runs[run].attempt:
            text = f"{run} gets the checkpoint {checkpoint!r}, the last one is {row.checkpoint!r}"
            self.violation("checkpoint", agent, text)

    # ---- final checks --------------------------------------------------------------------------------------------

    def list_unsettled(self, wall_ms: int) -> list[str]:
        """Describe each job that has due times up to ``wall_ms`` that the cluster has not processed yet."""
        lines = []
        for (_, name), model in self.jobs.items():
            if left := model.due_until(wall_ms):
                lines.append(f"{name}: {_format_due_times(left)}")
        return lines

    def list_unfinished(self) -> list[str]:
        """Describe each occurrence that is still open, except those that wait for a switch, a hold or a day."""
        lines = [f"{key} is in a sweep" for key in self._sweeps.awaited]
        for key in self._open:
            row = self.occurrences[key]
            ahead = self.groups.list_ahead(key)
            is_stopped = any(self.groups.may_be_held(each) or self.occurrences[each].waits_a_day for each in ahead)
            may_wait = self.effective(key[:2]) is not None or row.waits_a_day or is_stopped
            if row.state == "running" or not may_wait:
                lines.append(f"{key} is {row.state}")
        return lines

    def compare(self, host: str, machine: Machine) -> None:
        """Check that the state machine's tables match the checker's model."""
        self.accepted.compare(host, machine)
        self.groups.compare(host, machine)
        rows = 0
        for tenant in dict.fromkeys(tenant for tenant, _ in (*self.jobs, *self._settled_before)):
            for job in machine.jobs_with_history(tenant, "", ""):
                for row in machine.occurrences(tenant, job, None, 100_000):
                    rows += 1
                    known = self.occurrences.get((tenant, job, row.due_ms, row.sequence))
                    state = row.state.name.lower()
                    if state == "missed" and row.sequence == 0 and (known is None or known.state != "missed"):
                        # This row can stand for many missed due times, so it matches no single occurrence.
                        continue
                    if known is None or known.state != state:
                        was = "is not in the history" if known is None else f"was {known.state}"
                        self.violation("outcome-changed", host, f"{job} {row.due_ms} is {state}, and {was}")
        kept = machine.counts()["occurrences"]
        if rows != kept:
            self.violation("history", host, f"{rows} occurrences can be listed, {kept} are kept")
        for key, model in self.jobs.items():
            self._compare_job(host, machine, key, model)

    def _compare_job(self, host: str, machine: Machine, key: JobKey, model: JobModel) -> None:
        job = machine.job(*key)
        if job is None or (job.revision, job.spec, job.settled_ms) != (model.revision, model.spec, model.settled_ms):
            self.violation("history", host, f"job {key[1]} is {job}, the history says {model}")
            return
        counts = {name: getattr(job, name) for name in _OUTCOMES}
        expected = {name: model.counts.get(name, 0) for name in _OUTCOMES}
        if counts != expected:
            self.violation("history", host, f"job {key[1]} counts {counts}, the history {expected}")
        rows = machine.occurrences(*key, None, 100_000)
        # The limit does not apply to held rows, to rows that keep their own payload for a retry, nor to surplus rows.
        limited = []
        for row in rows:
            keeps_payload = (row.resumable or row.spared) and row.payload is not None
            is_surplus = machine.level >= 10 and row.surplus
            if not (row.held or keeps_payload or is_surplus):
                limited.append(row)
        ended = Counter(row.state.name.lower() for row in limited)
        kept = [count for state, count in ended.items() if state not in OPEN]
        most = max(kept, default=0) if machine.level > 1 else sum(kept)
        # A long history shrinks over several applies, and asks for the next one within a slice.
        has_tick_soon = (machine.next_deadline_ms() or math.inf) <= machine.stamp.cluster_ms + sweeps.SLICE_MS
        is_shrinking = machine.level >= 7 and most > long_histories.ORDINARY_ROWS and has_tick_soon
        is_shrinking |= key in machine.sealed_histories  # The leader does that, and no surplus may be left at the end.
        if most > model.spec.history_count and not is_shrinking:
            self.violation("history", host, f"job {key[1]} keeps {dict(ended)}, and {model.spec.history_count} of each")


class Effects:
    """A simulated external store that agents write to, protected by fencing tokens.

    The store rejects a write if it has already seen a newer token. It tracks tokens per group. Outside groups, it
    tracks them per job, or per occurrence if the job allows overlapping runs.
    """

    def __init__(self, checker: JobChecker) -> None:
        self._checker = checker
        self._highest: dict[tuple[object, ...], int] = {}
        self._written: dict[OccurrenceKey, list[effects.Effect]] = {}

    def open(self, run: str) -> bool:
        """Present the run's fencing token to the store. Return False if the token is stale."""
        model = self._checker.runs[run]
        group = self._checker.groups.group_of(model.key)
        is_alone = not group and self._checker.allows_overlap(model.key[:2])
        scope = model.key if is_alone else (*model.key[:2], group)
        if model.token < self._highest.get(scope, 0):
            self._checker.reach("effect fenced")
            return False
        self._highest[scope] = model.token
        return True

    def write(self, agent: str, run: str, part: int, grace_us: int, silence_us: int = STALENESS_US) -> bool:
        """Write one part of the run's effect. Return False if the run's fencing token is stale.

        ``grace_us`` is the run's grace period after an interrupt. ``silence_us`` is how long the agent may keep working
        without contact with its sidecar.
        """
        if not self.open(run):
            return False
        self._check_write(agent, run, self._checker.runs[run], grace_us, silence_us)
        self.store(run, part)
        return True

    def store(self, run: str, part: int) -> None:
        """Store one part without checking that the run may still act. Call `open` first."""
        model = self._checker.runs[run]
        effect = effects.Effect(job=model.key[1], due_ms=model.key[2], token=model.token, part=part, parts=PARTS)
        self._written.setdefault(model.key, []).append(effect)

    def _check_write(self, agent: str, run: str, model: RunModel, grace_us: int, silence_us: int) -> None:
        checker = self._checker
        row = checker.occurrences[model.key]
        if row.state == "succeeded" and row.reason != "resolved":
            checker.violation("effect-twice", agent, f"{run} acts for {model.key}, which has succeeded")
        others = [each.token for each in self._written.get(model.key, ()) if each.token != model.token]
        if others and row.spec.delivery is Delivery.AT_MOST_ONCE and not row.reopened:
            checker.violation(
                "effect-twice", agent, f"{run} acts for {model.key} after {others}, at most once is allowed"
            )
        if model.cause == "killed" and checker.now_us > checker.kill_bound_us(model, grace_us, silence_us):
            late_ms = (checker.now_us - model.interrupted_us) // 1000
            checker.violation("acted-after-kill", agent, f"{run} of {model.key}, {late_ms} ms after the kill")

    def check_complete(self, host: str, key: OccurrenceKey, *, recorded: bool) -> None:
        """Check that a successful occurrence wrote its whole effect.

        If ``recorded`` is true, the occurrence succeeded because its idempotency record was already complete. In that
        case another occurrence with the same due time may have written the effect.
        """
        written_for = [other for other in self._written if other[:3] == key[:3]] if recorded else [key]
        account = effects.EffectHistory()
        for effect in (effect for each in written_for for effect in self._written.get(each, ())):
            account.take(effect)
        for problem in effects.find_violations(effects.RecordedOutcomes(("succeeded",), noted=True), account):
            # Repeated work is allowed here. If an agent's report of success never reaches the cluster, the next attempt
            # does the work again.
            if problem.count != "twice":
                kind = "effect-never" if problem.count == "never" else "effect-partial"
                self._checker.violation(kind, host, f"{key}: {problem.text}")


def serves(patterns: Sequence[str], name: str) -> bool:
    return any(name.startswith(each[:-1]) if each.endswith("*") else name == each for each in patterns)


def _job_part(command: object) -> object:
    return command.jobs if isinstance(command, ApplyFile) else command


def _shortest_delay_ms(command: FailRun) -> int:
    """Return the lower bound of a delay. A guess may be shortened to fit the deadline, but not below a second."""
    return 1_000 if command.delay_source is DelaySource.GUESS else command.retry_after_ms


def _key(event: Event) -> OccurrenceKey:
    return (event.tenant, event.subject, event.due_ms, event.sequence)


def _strip_numbers(reason: str) -> str:
    """Return the reason without words that contain digits, such as ids, so that similar reasons compare equal."""
    return " ".join(word for word in reason.split() if not any(letter.isdigit() for letter in word))


def _format_due_times(due: Sequence[int]) -> str:
    return f"{len(due)} due times ({', '.join(map(str, due[:4]))}{', ...' if len(due) > 4 else ''})"


_OUTCOMES = ("succeeded", "failed", "skipped", "missed", "cancelled", "unknown")
_HANDLERS: dict[Kind, Callable[[JobChecker, str, Event], None]] = {
    Kind.OCCURRENCE_CREATED: JobChecker._on_occurrence_created,
    Kind.OCCURRENCE_ENDED: JobChecker._on_occurrence_ended,
    Kind.OCCURRENCE_MISSED: JobChecker._on_occurrence_missed,
    Kind.APPROVAL_ASKED: JobChecker._on_approval_requested,
    Kind.OCCURRENCE_RESOLVED: JobChecker._on_occurrence_resolved,
    Kind.RUN_ENDED: JobChecker._on_run_ended,
    Kind.RUN_INTERRUPTED: JobChecker._on_run_interrupted,
}
