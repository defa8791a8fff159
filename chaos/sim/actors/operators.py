"""Simulated operators, who define, edit, trigger, backfill, interrupt, resolve and retry jobs, and set switches.

After the last fault, they end all schedules and clear all switches, except that they may leave pause switches set.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from chaos.sim.actors.agents import Agent, Reader, Step
from chaos.sim.actors.sick_workers import BrokenWorker, BusyWorker, SickWorker
from chaos.sim.actors.workers import Worker
from chaos.sim.checkers import groups
from chaos.sim.checkers.budgets import TEAM
from chaos.sim.checkers.due_times import due_times
from chaos.sim.checkers.jobs import JobKey
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.checkers.sick_workers import SCHEDULED, SERVED, SINGLE
from chaos.sim.nodes.sidecar import TENANT, TENANTS, CoreProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import World
from sidecar.core.commands import (
    ApplyJobs,
    BackfillJob,
    CancelOccurrence,
    ClearSwitch,
    Command,
    DecideApproval,
    DeleteJob,
    HoldSharedLimit,
    InterruptRun,
    JobDefinition,
    LeaveLimit,
    OccurrenceResolution,
    RaiseBudget,
    Resolution,
    ResolveOccurrence,
    ResolveRecord,
    RetryOccurrence,
    RollbackJob,
    SetBudget,
    SetQuotas,
    SetSharedLimit,
    SetSwitch,
    SettleRun,
    SwitchMode,
    TakeFromLimit,
    TriggerJob,
)
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, WhenSpent, Window
from sidecar.core.extensions.budgets.windows import DAY_MS, HOUR_MS
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.specification import (
    ApprovalCondition,
    ApprovalPolicy,
    Canary,
    Decision,
    Delivery,
    DstPolicy,
    HolderLoss,
    JobSpec,
    Misfire,
    Mode,
    Overlap,
    Retry,
    Schedule,
    ScheduleKind,
)
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.results import Done, Reason, Rejected
from sidecar.core.machine import Machine
from sidecar.sealed_rows import Found

if TYPE_CHECKING:
    from chaos.sim.actors.clients import Client

# Parents come first. A budget's parent can be any fleet budget that is listed before it.
BUDGETS = (("", "fleet"), ("", "lab"), *((tenant, TEAM) for tenant in TENANTS))
LIMIT = "api"  # name of the shared limit that some jobs use
MANUAL = Schedule(kind=ScheduleKind.MANUAL)
_CRONS = ("* * * * *", "*/2 * * * *", "0,30 * * * *", "30 2 * * *", "30 1,2 * * *", "*/7 2 * * *", "0 */2 * * *")
_ZONES = ("UTC", "America/New_York", "Europe/Berlin", "Australia/Lord_Howe", "Asia/Kolkata")
_GROUPS = ("ann", "ann", "bob")
_KINDS = ("plain", "once", "recorded", "long", "batch", "plain")


class SpecMaker:
    """Draws random job specifications.

    A job's name fixes its delivery mode, the duration of its work and its use of records, so edits never change these.
    """

    def __init__(self, world: World) -> None:
        self._world = world

    def _one_of(self, choices: Any) -> Any:
        every = tuple(choices)
        return every[self._world.between(0, len(every) - 1)]

    def schedule(self) -> Schedule:
        world = self._world
        what = world.between(1, 20)
        if what <= 12:
            interval_ms = world.between(10, 50) * 100
            return Schedule(kind=ScheduleKind.INTERVAL, interval_ms=interval_ms, anchor_ms=world.between(0, 9_999))
        if what <= 17:
            return Schedule(
                kind=ScheduleKind.CRON,
                cron=self._one_of(_CRONS),
                zone=self._one_of(_ZONES),
                dst=self._one_of(DstPolicy),
            )
        if what == 18:
            return Schedule(kind=ScheduleKind.ONCE, at_ms=world.true_wall_ms() + world.between(-2_000, 8_000))
        if what == 19:
            start_ms = world.true_wall_ms() + world.between(-5_000, 5_000)
            end_ms = start_ms + world.between(1_000, 60_000)
            return Schedule(kind=ScheduleKind.INTERVAL, interval_ms=1_000, start_ms=start_ms, end_ms=end_ms)
        return MANUAL

    def draw(self, name: str) -> JobSpec:
        world = self._world
        if world.shape.sick_workers:
            return self._draw_for_sick_workers(name)
        once = name.startswith("once")
        overlap = Overlap.ALLOW if name.startswith("batch") else self._one_of(list(Overlap)[:4])
        misfire = self._one_of(Misfire)
        starting_deadline_ms = self._one_of((2_000, 10_000, 60_000, 4 * 3_600_000))
        losses = (HolderLoss.SKIP, HolderLoss.HOLD_FOR_PERSON) if once else tuple(HolderLoss)
        timeout_range_ms = (3_000, 8_000) if name.startswith("long") else (1_000, 2_500)
        spec = JobSpec(
            owner="sim",
            runbook_url="https://runbooks.example/sim",
            schedule=self.schedule(),
            jitter_ms=world.between(0, 1_500) if world.chance(300) else 0,
            misfire=misfire,
            catch_up_max=world.between(1, 8) if misfire is Misfire.ALL else 0,
            catch_up_window_ms=self._one_of((30_000, 600_000, 4 * 3_600_000)),
            starting_deadline_ms=starting_deadline_ms,
            overlap=overlap,
            buffer_max=world.between(1, 4),
            concurrent_max=world.between(2, 4) if overlap is Overlap.ALLOW else 1,
            timeout_ms=world.between(*timeout_range_ms),
            interrupt_grace_ms=world.between(100, 1_500),
            delivery=Delivery.AT_MOST_ONCE if once else Delivery.AT_LEAST_ONCE,
            on_holder_loss=self._one_of(losses),
            retry=self._retry(once=once),
            priority=world.between(-2, 2),
            selector=(("cohort", ("old", "new")),) if world.chance(100) else (),
            limits=(LIMIT,) if world.chance(world.shape.limited_per_thousand) else (),
            mode=Mode.SHADOW if world.chance(80) else Mode.LIVE,
            canary=Canary(percent=world.between(1, 99), label="cohort", value="new") if world.chance(100) else None,
            history_count=1 if world.chance(300) else world.between(2, 12),
            history_age_ms=60_000,
        )
        if world.shape.has_replay_bugs:
            spec = replace(spec, history_count=3)
        if world.shape.deploys:
            spec = replace(spec, priority=0)
        if world.shape.deploys and not once:
            spec = replace(spec, on_holder_loss=HolderLoss.RETRY, retry=replace(spec.retry, attempts_max=2))
        return self._with_budget(spec) if world.shape.budgets else spec

    def _draw_for_sick_workers(self, name: str) -> JobSpec:
        """Return a job that every worker can run, and whose occurrences wait only for a worker."""
        return JobSpec(
            owner="sim",
            runbook_url="https://runbooks.example/sim",
            schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=2_000) if name == SCHEDULED else MANUAL,
            starting_deadline_ms=2_000,
            overlap=Overlap.ALLOW,
            concurrent_max=20,
            timeout_ms=60_000 if self._world.shape.busy_workers else 1_500,
            interrupt_grace_ms=300,
            retry=Retry(attempts_max=1 if name == SINGLE else self._world.between(2, 4), initial_ms=200, max_ms=1_000),
            history_count=3,
            history_age_ms=60_000,
        )

    def _with_budget(self, spec: JobSpec) -> JobSpec:
        world = self._world
        required = self._one_of(ApprovalCondition)
        otherwise = self._one_of(Decision)
        approval = ApprovalPolicy(required=required, within_ms=world.between(1_000, 4_000), otherwise=otherwise)
        return replace(
            spec,
            budget=TEAM if world.chance(850) else "",
            estimated_cost_micros=world.between(1, 60),
            estimated_tokens=world.between(1, 60),
            approval=approval if world.chance(400) else None,
        )

    def _retry(self, *, once: bool) -> Retry:
        world = self._world
        return Retry(
            attempts_max=1 if once else world.between(1, 4),
            initial_ms=world.between(1, 600),
            max_ms=1_000,
            on_failure=world.chance(800),
            on_timeout=world.chance(800),
        )


class Operator(Agent):
    """An operator that takes random actions, based on responses and on the state of the sidecar that it uses."""

    def __init__(self, world: World, checker: HistoryChecker, name: str, jobs: list[JobKey]) -> None:
        super().__init__(world, checker, name)
        self._jobs = jobs
        self._maker = SpecMaker(world)
        self._others = 0
        self._triggers = 0
        self._last_keyed: TriggerJob | None = None
        self._switches: list[tuple[str, str]] = []  # (tenant, ID) of every switch that this operator has set
        self._actions: tuple[tuple[int, Callable[[], Step]], ...] = (
            (14, self._edit),
            (4, self._roll_back),
            (4, self._delete),
            (40 if world.shape.busy else 14, self._trigger),
            (8, self._backfill),
            (8, self._interrupt),
            (10, self._resolve),
            (12, self._retry),
            (world.shape.group_weight, self._queue_in_group),
            (world.shape.group_weight, self._unblock_group),
            (world.shape.switch_weight, self._set_switch),
            (world.shape.switch_weight, self._clear),
            (world.shape.new_job_weight, self._define_another),
            (0 if world.shape.busy else 4, self._limit_quotas),
            (world.shape.limited_per_thousand // 20, self._change_limit),
            (20 * world.shape.budgets, self._change_budget),
            (40 * world.shape.budgets, self._decide),
            (10 * world.shape.budgets, self._settle_run),
            (40 * world.shape.effects, self._settle_effects),
            (80 * world.shape.cancels, self._cancel),
            (30 * world.shape.cancels, self._toggle),
            (120 * world.shape.wakes, self._wake),
            (30 * world.shape.wakes, self._toggle_backoff),
        )
        if world.shape.sick_workers:
            self._actions = ((10, lambda: self._queue_work(self._pick_job())), (1, self._unblock_group))
        self.finished = False

    def _live(self) -> Step:
        world = self._world
        for key in BUDGETS if world.shape.budgets else ():
            while not isinstance((yield from self._set_budget(key, world.between(100, 400))), Done):
                yield self._sleep(200 * MILLISECOND)
        for key in self._jobs:
            yield from self._call_with_retries(lambda key=key: self._define(key))  # type: ignore[misc]
        total = sum(weight for weight, _ in self._actions)
        while not world.calm:
            yield self._sleep(world.between(50 * MILLISECOND, (300 if world.shape.busy else 1_200) * MILLISECOND))
            ticket = world.between(1, total)
            for weight, action in self._actions:
                ticket -= weight
                if ticket <= 0:
                    yield from action()
                    break
        yield self._sleep(2 * SECOND)

    def _end_life(self) -> None:
        """Stop this operator's process without restarting it. The simulation starts the final cleanup separately."""
        self._life += 1

    # ---- actions -------------------------------------------------------------------------------------------------

    def _pick_job(self) -> JobKey:
        return self._jobs[self._world.between(0, len(self._jobs) - 1)]

    def _define(self, key: JobKey, spec: JobSpec | None = None) -> Command:
        definition = JobDefinition(tenant=key[0], name=key[1], spec=spec or self._maker.draw(key[1]))
        return ApplyJobs(jobs=(definition,), actor=self.name)

    def _define_another(self) -> Step:
        """Define an additional job with a manual schedule, so that it is never due."""
        self._others += 1
        key = (TENANT, f"{self.name}-other{self._others}")
        spec = replace(self._maker.draw(key[1]), schedule=MANUAL)
        yield from self._call_with_retries(lambda: self._define(key, spec))

    def _edit(self) -> Step:
        """Replace a job's specification with a random one. Keep its schedule half of the time."""
        key = self._pick_job()
        drawn = self._maker.draw(key[1])
        job = yield from self._read_state(lambda machine: machine.job(*key))
        if job is not None and self._world.chance(500):
            drawn = replace(drawn, schedule=job.spec.schedule)
        yield from self._call_with_retries(lambda: self._define(key, drawn))

    def _roll_back(self) -> Step:
        key = self._pick_job()
        to_revision = self._world.between(0, 2)
        command = RollbackJob(tenant=key[0], name=key[1], to_revision=to_revision, actor=self.name, reason="sim")
        result = yield from self._call_with_retries(lambda: command)
        if result is not None and not isinstance(result, Rejected):
            self._world.reach("job rolled back")

    def _delete(self) -> Step:
        key = self._pick_job()
        command = DeleteJob(tenant=key[0], name=key[1], actor=self.name, reason="sim")
        yield from self._call_with_retries(lambda: command)
        yield self._sleep(self._world.between(0, 2 * SECOND))
        yield from self._call_with_retries(lambda: self._define(key))

    def _has_groups(self) -> bool:
        return self._checker.jobs is not None and self._checker.jobs.level >= groups.LEVEL

    def _trigger(self, key: JobKey | None = None, *, despite_pause: bool = False, group: str = "") -> Step:
        world = self._world
        tenant, name = key or self._pick_job()
        self._triggers += 1
        payload = f"{self.name}-{self._triggers}".encode() if self._world.chance(500) else None
        command = TriggerJob(
            tenant=tenant, name=name, actor=self.name, reason="sim", payload=payload, despite_pause=despite_pause
        )
        if self._has_groups() and (group or world.chance(250)):
            command = replace(command, group=group or world.rng.choice(_GROUPS))
        if self._has_groups() and world.chance(300):
            command = self._last_keyed = replace(command, key=f"event-{self.name}-{self._triggers}")
        self._note_rejection((yield from self._call(command)))

    def _queue_in_group(self, key: JobKey | None = None) -> Step:
        """Send a few triggers to one group. Sometimes deliver an earlier one again, or retry one that is done."""
        if not self._has_groups():
            return
        key = key or self._pick_job()
        group = self._world.rng.choice(_GROUPS)
        for _ in range(self._world.between(1, 3)):
            yield from self._trigger(key, group=group)
        if self._last_keyed is not None and self._world.chance(300):
            self._note_rejection((yield from self._call(self._last_keyed)))
        if self._world.chance(500):
            found = yield from self._read_state(lambda machine: machine.occurrences(*key, None, 50))
            passed = [row for row in found or () if row.group == group and row.resumable and not row.held]
            if passed:
                which = self._name_occurrence(self._world.rng.choice(passed))
                self._note_rejection((yield from self._call(RetryOccurrence(**which, repeat_at_most_once=True))))

    def _unblock_group(self) -> Step:
        """Retry, resolve or cancel a few held occurrences of groups, in any order."""
        world = self._world
        tenant = self._pick_job()[0]
        held = yield from self._read_state(lambda machine: _list_group_holds(machine, tenant))
        for row in world.rng.sample(held or [], min(3, len(held or []))):
            which = self._name_occurrence(row)
            commands: list[Command] = [
                ResolveOccurrence(**which, attempt=row.attempt, resolution=OccurrenceResolution.FAILED),
                CancelOccurrence(**which),
            ]
            if not world.shape.sick_workers:  # Their checker does not expect the attempts to start again.
                commands += [
                    ResolveOccurrence(**which, attempt=row.attempt, resolution=OccurrenceResolution.RETRY),
                    RetryOccurrence(**which, repeat_at_most_once=True),
                ]
            self._note_rejection((yield from self._call(world.rng.choice(commands))))

    def _name_occurrence(self, row: Occurrence) -> dict[str, Any]:
        which = {"tenant": row.tenant, "job": row.job, "due_ms": row.due_ms, "sequence": row.sequence}
        return which | {"actor": self.name, "reason": "sim"}

    def _queue_work(self, key: JobKey) -> Step:
        """Trigger a job a few times in a row, so that accepted work is queued when the next action happens."""
        for _ in range(self._world.between(0, 3)):
            yield from self._trigger(key)

    def _retry(self, key: JobKey | None = None) -> Step:
        """Retry an occurrence that has ended.

        Prefer an occurrence that has a checkpoint or a payload, to test that the retry keeps them.
        """
        world = self._world
        tenant, job = key or self._pick_job()
        found = yield from self._read_state(lambda machine: machine.occurrences(tenant, job, None, 50))
        rows = [row for row in found or () if row.ended_ms]
        if world.chance(800):
            rows = [row for row in rows if row.checkpoint or row.payload] or rows
        if rows:
            row = world.rng.choice(rows)
            command = RetryOccurrence(
                tenant=tenant, job=job, due_ms=row.due_ms, sequence=row.sequence, actor=self.name, reason="sim",
                attempt=row.attempt if world.chance(500) else None, repeat_at_most_once=world.chance(500),
            )  # fmt: skip
            self._note_rejection((yield from self._call(command)))

    def _wake(self) -> Step:
        """Wake a few occurrences of a job, if possible ones that are deferred or running."""
        tenant, job = self._pick_job()
        found = yield from self._read_state(lambda machine: machine.occurrences(tenant, job, None, 50))
        for row in sorted(found or (), key=lambda each: not (each.is_deferred or each.run))[:3]:
            command = RetryOccurrence(
                tenant=tenant, job=job, due_ms=row.due_ms, sequence=row.sequence, actor=self.name, reason="sim",
                wake=True,
            )  # fmt: skip
            self._note_rejection((yield from self._call(command)))

    def _backfill(self) -> Step:
        key = self._pick_job()
        job = yield from self._read_state(lambda machine: machine.job(*key))
        if job is None:
            return
        until_ms = self._world.true_wall_ms()
        due = due_times(job.spec.schedule, until_ms - 3_600_000, until_ms)[-self._world.between(1, 4) :]
        if due:
            command = BackfillJob(
                tenant=key[0], name=key[1], revision=job.revision, due_ms=tuple(due), actor=self.name, reason="sim"
            )
            self._note_rejection((yield from self._call(command)))

    def _note_rejection(self, result: object) -> None:
        if isinstance(result, Rejected):
            self._world.reach(f"operator refused: {result.reason.name.lower()}")

    def _interrupt(self) -> Step:
        tenant = self._pick_job()[0]
        runs = yield from self._read_state(lambda machine: machine.runs(tenant, "", 0, 10))
        if runs:
            run = runs[self._world.between(0, len(runs) - 1)]
            yield from self._call(InterruptRun(tenant=tenant, run=run.run, actor=self.name, reason="sim"))

    def _cancel(self) -> Step:
        """Cancel an occurrence, if possible one that is unfinished or held."""
        tenant, job = self._pick_job()
        yield from self._queue_work((tenant, job))
        rows = yield from self._read_state(lambda machine: machine.occurrences(tenant, job, None, 50))
        if rows:
            row = self._world.rng.choice([each for each in rows if each.held or not each.ended_ms] or rows)
            command = CancelOccurrence(
                tenant=tenant, job=job, due_ms=row.due_ms, sequence=row.sequence, actor=self.name, reason="sim"
            )
            self._note_rejection((yield from self._call(command)))

    def _toggle(self) -> Step:
        key = self._pick_job()
        job = yield from self._read_state(lambda machine: machine.job(*key))
        if job is not None:
            spec = replace(job.spec, enabled=job.spec.is_disabled)
            yield from self._call_with_retries(lambda: self._define(key, spec))

    def _toggle_backoff(self) -> Step:
        key = self._pick_job()
        job = yield from self._read_state(lambda machine: machine.job(*key))
        if job is not None:
            spec = replace(job.spec, replica_backoff=not job.spec.replica_backoff)
            yield from self._call_with_retries(lambda: self._define(key, spec))

    def _resolve(self) -> Step:
        tenant, job = self._pick_job()
        rows = yield from self._read_state(lambda machine: _find_unresolved(machine, tenant, job))
        if rows:
            row = rows[self._world.between(0, len(rows) - 1)]
            resolution = list(OccurrenceResolution)[self._world.between(0, 2)]
            command = ResolveOccurrence(
                tenant=tenant, job=row.job, due_ms=row.due_ms, sequence=row.sequence, attempt=row.attempt,
                resolution=resolution, actor=self.name, reason="sim",
            )  # fmt: skip
            yield from self._call(command)

    def _settle_effects(self) -> Step:
        tenant = self._pick_job()[0]
        rows = yield from self._read_state(lambda machine: _list_doubts(machine, tenant))
        for row in (row for row in rows or () if row.effect is not None and self._world.chance(700)):
            resolution = self._world.rng.choice((Resolution.COMPLETED, Resolution.RETRY, Resolution.FAILED))
            command = ResolveRecord(
                tenant=tenant, key=row.key, attempt=row.attempt, resolution=resolution, actor=self.name, reason="sim"
            )
            yield from self._call(command)

    def _set_switch(self) -> Step:
        world = self._world
        tenant, job = self._pick_job()
        scope = ("", "") if world.chance(200) else (tenant, "") if world.chance(400) else (tenant, job)
        if world.shape.busy and world.chance(900):  # Otherwise so many operators would keep all jobs stopped.
            scope = (tenant, job)
        modes = [mode for mode in SwitchMode if mode is not SwitchMode.DRAIN or not world.shape.has_replay_bugs]
        command = SetSwitch(
            mode=modes[world.between(0, len(modes) - 1)], actor=self.name, reason="sim", tenant=scope[0], job=scope[1],
            expires_after_ms=world.between(1_000, 4_000) if world.chance(400) else 0,
        )  # fmt: skip
        yield from self._queue_work((tenant, job))
        result = yield from self._call(command)
        if result is not None and not isinstance(result, Rejected):
            self._switches.append((scope[0], result.switch))
            if world.chance(300):
                yield from self._trigger((tenant, job), despite_pause=world.chance(700))
            if world.chance(300):
                yield from self._retry((tenant, job))
            if world.chance(300):
                yield from self._queue_in_group((tenant, job))
            yield self._sleep(world.between(0, 2 * SECOND))
            if command.mode is not SwitchMode.KILL and world.chance(500):
                yield from self._escalate(command)
                yield self._sleep(world.between(0, SECOND))
            if world.shape.busy or world.chance(800):
                yield from self._clear_one(self._switches[-1])

    def _escalate(self, switch: SetSwitch) -> Step:
        """Replace a switch with one of the next mode, in the same scope."""
        result = yield from self._call(replace(switch, mode=SwitchMode(switch.mode + 1)))
        if result is not None and not isinstance(result, Rejected):
            self._switches.append((switch.tenant, result.switch))

    def _clear(self) -> Step:
        """Clear a random switch that this operator has set. Often the switch has already ended."""
        if self._switches:
            yield from self._clear_one(self._switches[self._world.between(0, len(self._switches) - 1)])

    def _clear_one(self, which: tuple[str, str]) -> Step:
        command = ClearSwitch(tenant=which[0], switch=which[1], actor=self.name, reason="sim")
        self._note_rejection((yield from self._call(command)))

    def _limit_quotas(self) -> Step:
        """Give a tenant small quotas of jobs and sessions for a short time."""
        tenant = self._pick_job()[0]
        most = (("jobs", self._world.between(1, 4)), ("sessions", self._world.between(1, 4)))
        yield from self._set_shares(tenant, most)
        yield self._sleep(self._world.between(0, 2 * SECOND))
        yield from self._set_shares(tenant, ())

    def _change_limit(self) -> Step:
        """Change the shared limit: set its maximums, block it for a time, or both.

        Then queue some requests, and finally remove the maximums.
        """
        world = self._world
        tenant = "" if self._world.chance(500) else self._pick_job()[0]
        most = {"runs_max": 2, "starts_max": 20, "requests_max": 4, "tokens_max": 99} if world.chance(800) else {}
        yield from self._set_limit(tenant, **{name: world.between(0, high) for name, high in most.items()})
        if world.chance(350):
            held = world.rng.choice(("", *TENANTS))
            for_ms = world.between(1, 2_000)
            yield from self._call(HoldSharedLimit(tenant=held, name=LIMIT, for_ms=for_ms, held_by="a"), idempotent=True)
        for _ in range(world.between(0, 6)):
            take = TakeFromLimit(
                tenant=self._pick_job()[0], name=LIMIT, request=str(world.between(0, 10**12)),
                priority=world.between(-1, 1), requests=1, tokens=world.between(0, 40),
                wait_max_ms=world.between(0, 9_000),
            )  # fmt: skip
            yield from self._call(take, idempotent=True)
            if world.chance(200):
                yield from self._call(LeaveLimit(tenant=take.tenant, request=take.request), idempotent=True)
        yield self._sleep(world.between(0, 2 * SECOND))
        yield from self._set_limit(tenant)

    def _set_limit(self, tenant: str, **most: Any) -> Step:
        command = SetSharedLimit(tenant=tenant, name=LIMIT, actor=self.name, trusted=TENANTS[: bool(most)], **most)
        self._note_rejection((yield from self._call_with_retries(lambda: command)))

    def _change_budget(self) -> Step:
        world = self._world
        tenant, name = key = world.rng.choice(BUDGETS)
        if world.chance(500):
            yield from self._set_budget(key, world.between(50, 600))
            # Trigger a job now, because the new budget is small and often exhausted. This tests triggers that wait for
            # a budget.
            yield from self._queue_work(self._pick_job())
            return
        by = Cost(world.between(0, 300), world.between(0, 300))
        for_ms = world.between(1_000, 4_000)
        yield from self._call(RaiseBudget(tenant=tenant, name=name, by=by, for_ms=for_ms, actor=self.name, reason="x"))

    def _set_budget(self, key: JobKey, amount: int) -> Step:
        """Set a budget with random caps.

        The budget's time zone is chosen so that a new hour or day starts 9 s into the simulation. A fleet budget never
        asks for approval when it is exhausted.
        """
        world = self._world
        tenant, name = key
        at = BUDGETS.index(key)
        cap_amount = amount if tenant else 2 * amount
        caps = [Cap(unit, window, cap_amount) for unit in Unit for window in Window]
        spec = BudgetSpec(
            caps=tuple(world.rng.sample(caps, world.between(1, 3))),
            parent=world.rng.choice(["", *(parent for owner, parent in BUDGETS[:at] if not owner)]),
            when_spent=WhenSpent(world.between(1, 3 if tenant else 2)),
        )
        offsets = ((0, -(world.epoch_us // MILLISECOND + 9_000) % (HOUR_MS if at % 2 else DAY_MS)),)
        command = SetBudget(tenant=tenant, name=name, spec=spec, actor=self.name, offsets=offsets)
        return (yield from self._call_with_retries(lambda: command))

    def _decide(self) -> Step:
        """Approve or reject up to two pending approvals. The other operator may decide them at the same time."""
        rows = yield from self._read_state(lambda machine: list(machine.approvals(TENANTS)))
        for row in (rows or [])[:2]:
            name = row.question.approval
            decision = Decision.APPROVE if self._world.chance(750) else Decision.REJECT
            command = DecideApproval(tenant=row.tenant, approval=name, decision=decision, actor=self.name)
            self._note_rejection((yield from self._call(command)))

    def _settle_run(self) -> Step:
        tenant = self._pick_job()[0]
        spent = Cost(self._world.between(0, 60), self._world.between(0, 60))
        runs = yield from self._read_state(lambda machine: list(machine.run_costs.unsettled.get(tenant, ())))
        if not runs or self._world.chance(300):
            rows = yield from self._read_state(lambda machine: list(machine.run_costs.table.values()))
            runs = [row.run for row in rows or () if row.occurrence[0] == tenant]
        if runs:
            yield from self._call(SettleRun(tenant=tenant, run=runs[-1], spent=spent, actor=self.name, reason="sim"))

    def _set_shares(self, tenant: str, most: tuple[tuple[str, int], ...]) -> Step:
        self._note_rejection(
            (
                yield from self._call_with_retries(
                    lambda: SetQuotas(tenant=tenant, most=most, actor=self.name, reason="sim")
                )
            )
        )

    # ---- final cleanup -------------------------------------------------------------------------------------------

    def start_cleanup(self) -> None:
        self._life += 1
        self._run(self._clean_up(), self._life)

    def _clean_up(self) -> Step:
        keeps_pause = self._world.chance(500)
        for key in BUDGETS if self._world.shape.budgets else ():
            yield from self._set_budget(key, 10**9)
        for key in self._jobs:
            yield from self._end_schedule(key)
            yield from self._set_shares(key[0], ())
            if self._world.shape.limited_per_thousand:
                yield from self._set_limit(key[0])
                yield from self._set_limit("")
        switches = yield from self._read_state_with_retries(lambda machine: machine.switches(None, False, "", 100))
        for switch in switches:
            if not (keeps_pause and switch.mode is SwitchMode.PAUSE):
                clear = ClearSwitch(tenant=switch.tenant, switch=switch.switch, actor=self.name, reason="sim")
                yield from self._call_with_retries(lambda clear=clear: clear)  # type: ignore[misc]
        self.finished = True

    def _end_schedule(self, key: JobKey) -> Step:
        """Make the job manual and remove its canary and approval, so that any worker can finish the remaining runs."""
        found = yield from self._read_state_with_retries(lambda machine: [machine.job(*key)])
        # The job is deleted, but a request that defines it again may still be in flight. Wait, then check again.
        if found[0] is None:
            yield self._sleep(3 * SECOND)
            found = yield from self._read_state_with_retries(lambda machine: [machine.job(*key)])
        if found[0] is not None:
            spec = replace(found[0].spec, schedule=MANUAL, canary=None, approval=None)
            yield from self._call_with_retries(lambda: self._define(key, spec))

    # ---- calls ---------------------------------------------------------------------------------------------------

    def _call_with_retries(self, command: Callable[[], Command]) -> Step:
        """Send a command. Like the product's services, retry while the job has past due times left to process."""
        built = command()
        key = self._new_key()
        result: Any = None
        for _ in range(40 if self._world.calm else 10):
            result = yield from self._call(built, key=key)
            if isinstance(result, Rejected) and result.reason is Reason.JOB_BEHIND:
                self._world.reach("schedule change waited for settlement")
                yield self._sleep(result.retry_delay_ms * MILLISECOND)
            elif result is not None or not self._world.calm:
                break
            else:
                key = self._new_key()
        return result

    def _read_state(self, read: Callable[[Machine], Any]) -> Step:
        """Read from the state machine of the operator's sidecar. Return None if the sidecar does not respond."""

        def sidecar_call(process: CoreProcess, done: Callable[[Any], None]) -> None:
            done(process.read_whole(lambda: read(process.machine)))

        sidecar_host = self._sidecar_host
        found = yield lambda done: self._send(sidecar_host, sidecar_call, 200, done)
        if found is None and self._world.chance(300):
            self._sidecar_host = self._any_host()
        return found

    def _read_state_with_retries(self, read: Callable[[Machine], Any]) -> Step:
        found = None
        while found is None:
            found = yield from self._read_state(read)
            yield self._sleep(200 * MILLISECOND)
        return found


def _list_doubts(machine: Machine, tenant: str) -> list[Record]:
    """Return the first records in doubt, which are never sealed."""
    return machine.plan_page(tenant, "", "", 20, RecordState.UNKNOWN).finish(Found([])).records


def _list_group_holds(machine: Machine, tenant: str) -> list[Occurrence]:
    return [row for row in machine.held(tenant, 50) if row.group]


def _find_unresolved(machine: Machine, tenant: str, job: str) -> list[Any]:
    held = machine.held(tenant, 5)
    return held or [row for row in machine.occurrences(tenant, job, None, 50) if row.state.name == "UNKNOWN"]


class JobPopulation:
    """All operators, workers and agents in a simulation that has jobs."""

    def __init__(self, world: World, checker: HistoryChecker) -> None:
        shape = world.shape
        names = [f"{_KINDS[number % len(_KINDS)]}{number}" for number in range(shape.job_count)]
        # Every third job belongs to the second tenant.
        jobs = [(TENANTS[1 if number % 3 == 2 else 0], name) for number, name in enumerate(names)]
        if len(jobs) > 3:
            # Reuse a job name in the second tenant, to test that tenants' jobs with the same name stay separate.
            jobs.append((TENANTS[1], names[0]))
        if shape.sick_workers:
            jobs = [(TENANT, f"batch{number}") for number in range(shape.job_count)]
        count = len(jobs) if shape.busy else min(2, len(jobs))
        self._operators = [Operator(world, checker, f"o{number + 1}", jobs[number::count]) for number in range(count)]
        self._workers: list[Worker] = []
        for number in range(shape.workers):
            if shape.sick_workers:
                kind = (BusyWorker if number else BrokenWorker) if shape.busy_workers else SickWorker
                self._workers.append(kind(world, checker, f"w{number + 1}", TENANT, SERVED))
                continue
            tenant = TENANTS[number % 3 == 2]
            served = tuple(name for owner, name in jobs if owner == tenant)
            patterns = served if world.chance(500) else ("*",)
            self._workers.append(Worker(world, checker, f"w{number + 1}", tenant, patterns))
        self._others = [Agent(world, checker, f"a{number + 1}") for number in range(shape.agents)]
        self._programs: list[Client] = []
        if shape.programs:
            from chaos.sim.actors.deployments import deploy_clients

            self._programs = deploy_clients(world, checker)
        self._world = world

    def start(self) -> None:
        for each in (*self._operators, *self._workers, *self._others):
            each.start()
        for program in self._programs:
            program.start()
        Reader(self._world).start()

    def start_cleanup(self) -> None:
        for operator in self._operators:
            operator.start_cleanup()

    def is_cleaned_up(self) -> bool:
        return all(operator.finished for operator in self._operators)

    def leave(self) -> None:
        for worker in self._workers:
            worker.leaving = True
        for program in self._programs:
            program.leaving = True
