"""The invariants of jobs, occurrences, runs and switches, checked only through commands, results, events and reads.

The simulator's checker keeps the account of what was announced. This judge adds what needs the machine at hand after
every command: its tables, its next deadline, and a twin that is restored now and then.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from chaos.sim.checkers.jobs import OPEN, JobChecker, serves
from chaos.sim.checkers.twin import Twins
from chaos.sim.profiles import Shape
from chaos.sim.world.world import World
from sidecar.core import commands as c
from sidecar.core.coordination.sessions import Session
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import ENDED, Occurrence, OccurrenceState
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel import results
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from tests.core.invariants import check_occurrences

JobKey = tuple[str, str]
Key = tuple[str, str, int, int]
Step = tuple[c.Stamp, c.Request]


ALL = 1_000_000
NOT_JUDGED = {"effect-never"}  # no agent makes effects here


@dataclass
class Judge:
    limits: c.Limits
    log: list[Step] = field(default_factory=list)
    answered: dict[c.RequestKey, int] = field(default_factory=dict)
    deleted: dict[JobKey, None] = field(default_factory=dict)
    ended: dict[Key, Occurrence] = field(default_factory=dict)
    # Of every switch since the wall clock last stepped back: its scope, when it was set and ended (0: it has not).
    spans: dict[str, tuple[str, str, int, int]] = field(default_factory=dict)
    # By scope: the epoch of its last kill.
    floors: dict[JobKey, int] = field(default_factory=dict)
    kills: int = 0
    wall_ms: int = 0
    last_token: int = 0
    starts: list[int] = field(default_factory=list)
    away: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        self.machine = Machine(self.limits)
        self.twins = Twins(self.machine)
        world = World(0, Shape(starts_per_second=self.limits.starts_per_second_max))
        self.checker = JobChecker(world, self.machine)
        self.violations = world.checkers.violations

    # ---- the way in ------------------------------------------------------------------------------------------------

    def apply(self, stamp: c.Stamp, request: c.Request) -> results.Result:
        """To the machine, and to the one that is restored now and then: all must be the same, and right."""
        self.log.append((stamp, request))
        self.command = request.command
        unknown = self.unknown_due_times(request.command)
        result, events = self.machine.apply(stamp, request)
        self.twins.follow(stamp, request, result, events)
        self.now_ms = self.machine.stamp.cluster_ms
        if stamp.wall_ms < self.wall_ms:
            self.spans.clear()
        self.wall_ms = stamp.wall_ms
        self.checker.on_apply("n1", self.machine.stamp, self.heed(request, events), result, events)
        self.checker.compare("n1", self.machine)
        assert self.violations.keys() <= NOT_JUDGED, self.violations
        for event in events:
            self.see(event)
        self.check_settled(events, unknown)
        self.check_rows()
        self.check_runs()
        self.check_time()
        return result

    def restore(self) -> None:
        check_occurrences(self.machine)
        self.twins.restart()

    def heed(self, request: c.Request, events: Sequence[Event]) -> c.Request:
        """Returns the request for the checker. A repeat that no event could tell from its original becomes a tick."""
        command = request.command
        again = False
        if request.key is not None:
            answered_ms = self.answered.get(request.key)
            again = answered_ms is not None and self.now_ms < answered_ms + self.machine.limits.request_retention_ms
            if not again:
                self.answered[request.key] = self.now_ms
        if again and isinstance(command, c.ServeJobs | c.SetUnreachableNodes | c.DeliverRun):
            return c.Request(command=c.Tick())
        if isinstance(command, c.SetUnreachableNodes):
            self.away = command.nodes
        if any(event.kind is Kind.SWITCH_SET and event.cause == "kill" for event in events):
            self.kills += 1
            self.floors[(command.tenant, command.job)] = self.kills
        assert self.machine.kill_epoch == self.kills
        return request

    # ---- due times -------------------------------------------------------------------------------------------------

    def unknown_due_times(self, command: c.Command) -> set[tuple[str, str, int]]:
        """Those of fitting settlements that no row has yet, not even one of a deleted job of the same name."""
        return {
            (job.tenant, job.name, due_ms)
            for one in (command.settlements if isinstance(command, c.SettleDue) else ())
            if (job := self.machine.job(one.tenant, one.name))
            and (job.revision, job.settled_ms) == (one.revision, one.settled_ms)
            for due_ms in [due.due_ms for due in one.due] + [gone.last_due_ms for gone in one.missed]
            if not self.machine.occurrence(job.tenant, job.name, due_ms, 0)
        }

    def check_settled(self, events: Sequence[Event], unknown: set[tuple[str, str, int]]) -> None:
        assert unknown <= {(event.tenant, event.subject, event.due_ms) for event in events}
        # A job that an agent redefined afterwards, in the same apply, may have had a shorter history.
        redefined = {(event.tenant, event.subject) for event in events if event.kind is Kind.JOB_APPLIED}
        for due in unknown:
            if due[:2] not in redefined:
                self.check_explained(*due)

    def check_explained(self, tenant: str, name: str, due_ms: int) -> None:
        rows = self.machine.occurrences_at(tenant, name, due_ms)
        scheduled = [row for row in rows if row.sequence == 0]
        job = self.machine.job(tenant, name)
        if job is not None and job.spec.schedule.at_ms == due_ms:  # it may lie in a missed range of an earlier schedule
            scheduled = [row for row in scheduled if row.due_ms == due_ms]
        assert len(scheduled) <= 1 or (tenant, name) in self.deleted, scheduled
        # Else the history may be too short for it, or the table too small.
        roomy = self.limits.occurrences_max > 1_000
        if (
            roomy
            and job is not None
            and len(self.machine.occurrences(tenant, name, None, ALL)) < job.spec.history_count
        ):
            assert scheduled, f"nothing is known of {name} at {due_ms}"

    # ---- events ----------------------------------------------------------------------------------------------------

    def see(self, event: Event) -> None:
        key = (event.tenant, event.subject, event.due_ms, event.sequence)
        if event.token and event.kind in (Kind.LEASE_GRANTED, Kind.RUN_ASSIGNED):
            assert event.token > self.last_token, "a token that does not grow"
            self.last_token = event.token
        match event.kind:
            case Kind.OCCURRENCE_CREATED | Kind.OCCURRENCE_MISSED | Kind.OCCURRENCE_RESOLVED:
                self.ended.pop(key, None)
            case Kind.RUN_ASSIGNED:
                self.starts.append(event.cluster_ms)
                assert event.attempt == 1 or not self.machine.occurrence(*key).despite_pause, f"{key} has one attempt"
                self.check_worker(event)
                self.check_not_suppressed(event, key)
            case Kind.RUN_ENDED if event.cause == "succeeded":
                row = self.machine.occurrence(*key)
                cause = self.checker.runs[event.run].cause
                assert not (row and cause) or row.reason == f"after_interrupt:{cause}", row
            case Kind.SWITCH_SET:
                self.spans[event.subject] = (*self.checker.in_force[event.subject][:2], event.wall_ms, 0)
            case Kind.SWITCH_CLEARED if event.subject in self.spans:
                self.spans[event.subject] = (*self.spans[event.subject][:3], event.wall_ms)
            case Kind.JOB_DELETED:
                self.deleted[key[:2]] = None

    def check_worker(self, event: Event) -> None:
        session = self.machine.session(event.session)
        assert session.tenant == event.tenant and session.deadline_ms > event.cluster_ms
        if self.checker.runs[event.run].claimed:
            assert self.command.session == session.session and serves(self.command.jobs, event.subject)
        else:
            assert self.is_reached(session), f"{event.run} for a session that is not connected, or whose node is away"

    def is_reached(self, session: Session) -> bool:
        return bool(session.connection) and session.node not in self.away

    def check_not_suppressed(self, event: Event, key: Key) -> None:
        """Check that an occurrence that was due under a switch does not start, even if settled after the clear.

        A clock that steps back comes by the same times again.
        """
        tenant, job, due_ms, sequence = key
        if sequence or event.attempt > 1 or self.checker.is_accepted(self.checker.occurrences[key]):
            return
        for switch, (of_tenant, of_job, set_ms, ended_ms) in self.spans.items():
            if (of_tenant, of_job) in (("", ""), (tenant, ""), (tenant, job)):
                assert not set_ms < due_ms < ended_ms, f"{key} was due under {switch}, and starts"

    def floor(self, tenant: str, job: str) -> int:
        return max(self.floors.get(scope, 0) for scope in (("", ""), (tenant, ""), (tenant, job)))

    # ---- the tables ------------------------------------------------------------------------------------------------

    def jobs(self) -> Iterable[Job]:
        for tenant in ("t", "u"):
            yield from self.machine.jobs(tenant, "", "", ALL)

    def check_rows(self) -> None:
        for job in self.jobs():
            rows = self.machine.occurrences(job.tenant, job.name, None, ALL)
            unfinished = [row for row in rows if row.state not in ENDED]
            switch = self.machine.effective_switch(job.tenant, job.name)
            assert (None if switch is None else switch.mode) is self.checker.effective((job.tenant, job.name))
            for row in rows:
                if row.state in ENDED:
                    self.check_ended(row)
            for row in unfinished:
                self.check_unfinished(job, row)
            self.check_nothing_idle(job, unfinished)

    def check_ended(self, row: Occurrence) -> None:
        key = key_of(row)
        before = self.ended.setdefault(key, row)
        if before.resumable and not row.resumable and self.limits.job_bytes_max < ALL:  # its inputs were evicted
            before = self.ended[key] = replace(before, result=b"", payload=None, checkpoint=b"", resumable=False)
        if isinstance(self.command, c.SetLevel) and row.state is OccurrenceState.UNKNOWN:
            before = self.ended[key] = replace(before, one_shot=row.one_shot)
        assert before == row, f"{key} changed after its end: {before} became {row}"
        known = self.checker.occurrences.get(key)
        assert known is None or known.state not in OPEN, f"{key} has ended, and no event said so"
        assert row.ended_ms and (row.reason or row.state in (OccurrenceState.SUCCEEDED, OccurrenceState.FAILED)), row

    def check_unfinished(self, job: Job, row: Occurrence) -> None:
        """Something will end it."""
        key = key_of(row)
        off = self.checker.effective((job.tenant, job.name))
        next_ms = self.machine.next_deadline_ms()
        blocked = off is not None and not (row.despite_pause and off is c.SwitchMode.PAUSE)
        assert row.parked == (blocked and row.state is OccurrenceState.PENDING), f"{key} under {off}: {row}"
        if row.parked:
            return  # it has no deadline until the switch ends
        if row.state is OccurrenceState.PENDING or row.is_deferred:
            assert row.start_by_ms > self.now_ms, f"{key} should have started by {row.start_by_ms}"
            assert next_ms is not None and next_ms <= row.start_by_ms, f"nothing ends {key}"
        elif row.state is OccurrenceState.RETRYING and off is None and row.ready_ms > self.now_ms:
            assert next_ms is not None and next_ms <= row.ready_ms, f"nothing starts {key} again"

    def check_nothing_idle(self, job: Job, unfinished: list[Occurrence]) -> None:
        """If all that a job has is ready, none of it runs, and somebody has a slot for it, it would have started."""
        if not unfinished or any(row.run or row.ready_ms > self.now_ms for row in unfinished):
            return
        if self.checker.effective((job.tenant, job.name)) is not None:
            return
        if any(row.needs_plain_keys for row in unfinished):  # no session here can form those keys
            return
        # By the start rate alone it may wait, and then not for long.
        next_ms = self.machine.next_deadline_ms()
        a_step = -(-self.machine.limits.starts_per_second_max // 10)
        lately = sum(start > self.now_ms - 1_200 for start in self.starts)
        if lately >= a_step and next_ms is not None and next_ms <= self.now_ms + 1_200:
            return
        for session in self.machine.sessions(job.tenant, "", ALL):
            free = self.is_reached(session) and self.checker.has_slot(session.session, job.name)
            able = [row for row in unfinished if free and self.checker.fits(session.session, key_of(row))]
            assert len(able) < len(unfinished), f"{able[0]} waits, and {session.session} has nothing to do"

    def check_runs(self) -> None:
        rows: list[Run] = [run for tenant in ("t", "u") for run in self.machine.runs(tenant, "", 0, ALL)]
        assert {run.run: (run.session, run.token) for run in rows} == {
            name: (run.session, run.token) for name, run in self.checker.runs.items() if not run.ended
        }
        for run in rows:
            assert self.machine.run(run.run) == run
            assert self.machine.session(run.session) is not None, f"{run.run} has lost its session"
            assert run.interrupt_cause == self.checker.runs[run.run].cause
            assert run.deadline_ms > self.now_ms, f"{run.run} is over time"
            next_ms = self.machine.next_deadline_ms()
            assert next_ms is not None and next_ms <= run.deadline_ms, f"nothing ends {run.run}"
            old = run.kill_epoch < self.floor(run.tenant, run.job)
            assert not old or run.interrupt_cause, f"{run.run} goes on after a kill"

    def check_time(self) -> None:
        next_ms = self.machine.next_deadline_ms()
        assert next_ms is None or next_ms > self.now_ms, "something is due, and was not done"
        wall_ms = self.machine.stamp.wall_ms
        waiting = {(job.tenant, job.name) for job in self.machine.jobs_to_settle(wall_ms, ALL)}
        for job in self.jobs():
            behind = job.next_due_ms < 0 or 0 < job.next_due_ms <= wall_ms
            assert behind == ((job.tenant, job.name) in waiting), job


def key_of(row: Occurrence) -> Key:
    return (row.tenant, row.job, row.due_ms, row.sequence)
