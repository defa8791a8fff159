"""Random walks that only twins judge, so they can use every feature of jobs and any thresholds."""

from __future__ import annotations

import random

from msgspec.structs import replace

from chaos.sim import thresholds
from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, WhenSpent, Window
from sidecar.core.jobs import specification as s
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.field_bounds import TTL_MAX_MS
from sidecar.core.kernel.levels import LEVEL, RELEASES, Feature
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.core.machine import Machine
from tests.core.job_world import EPOCH_MS, WHO

HOUR_MS = 3_600_000
STEPS = 200
OPTIONS = (
    {"mode": s.Mode.SHADOW},
    {"pause_after_failures": 1},
    {"limits": ("api",)},
    {"budget": "team", "estimated_tokens": 10},
    {"approval": s.ApprovalPolicy(within_ms=60_000)},
    {"priority": 5},
    {"selector": (("version", ("1",)),)},
    {"canary": s.Canary(percent=50, label="zone", value="a")},
    {"on_failure": "https://hooks.example/a", "on_missed": "https://hooks.example/b"},
)


def walk(seed: int, level: int = LEVEL) -> None:
    """Run a walk that starts at ``level``, and finishes the upgrade halfway."""
    with thresholds.applied(thresholds.draw(seed)):
        Walk(seed).run(level)


class Walk:
    groups = ("", "", "a", "b")

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        limits = {"starts_per_second_max": self.pick(1, 10, 1_000), "occurrences_max": self.pick(20, 1_000, 1_000)}
        self.machine = Machine(c.Limits(events_max=20, **limits))
        self.twins = Twins(self.machine)
        self.now_ms = 1_000
        # A walk that has few jobs and options repeats their combinations often.
        self.jobs = [(tenant, name) for tenant in self.pick("t", "t", "tuv") for name in self.pick("a", "ab")]
        self.options = self.chance.sample(OPTIONS, self.pick(0, 2, 4))

    def pick(self, *options):
        return self.chance.choice(options)

    def do(self, command):
        stamp = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms)
        request = c.Request(command=command)
        result, events = self.machine.apply(stamp, request)
        assert not (isinstance(result, Rejected) and result.reason is Reason.INVALID_COMMAND), result
        self.twins.follow(stamp, request, result, events)
        return result

    def run(self, level: int) -> None:
        self.do(c.SetLevel(level=level, release=RELEASES[level], actor="ann"))
        for job in self.jobs:
            for action in (self.set_budget, self.define, self.serve):
                action(*job)
        actions = (
            *(self.end_run,) * 8, *(self.switch, self.resume, self.trigger, self.backfill, self.define) * 2,
            self.serve, self.claim, self.become_due, self.set_budget, self.limit, self.effect, self.operate,
            self.record, self.disturb,
        )  # fmt: skip
        actions += self.pick((), (self.switch,) * 12, tuple(self.chance.sample(actions, 3)) * 4)
        for step in range(STEPS):
            self.now_ms += self.pick(*(0, 1, 25, 100) * 5, 1_200, 1_200, 6_000)
            if step == STEPS // 2:
                self.do(c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="ann"))
            self.pick(*actions)(*self.pick(*self.jobs))
            if self.chance.random() < 0.1:
                self.twins.restart()
        self.twins.restart()

    def define(self, tenant, name, **fixed):
        spec = s.JobSpec(
            owner="a",
            runbook_url="https://a.example",
            schedule=s.Schedule(kind=s.ScheduleKind.INTERVAL, interval_ms=HOUR_MS),
            overlap=self.pick(*s.Overlap, *(s.Overlap.ALLOW,) * 5),
            concurrent_max=3,
            retry=s.Retry(attempts_max=3, initial_ms=self.pick(0, 0, 200)),
            history_count=self.pick(1, 20, 20),
        )
        for option in self.options:
            spec = self.pick(spec, replace(spec, **option))
        self.do(
            c.ApplyJobs(jobs=(c.JobDefinition(tenant=tenant, name=name, spec=replace(spec, **fixed)),), actor="ann")
        )

    def session(self, tenant):
        rows = self.machine.sessions(tenant, "", 2)
        if len(rows) == 2:
            return self.pick(*rows).session
        about = {"version": self.pick("1", "2"), "labels": (("zone", self.pick("a", "b")),), "ttl_ms": TTL_MAX_MS}
        return self.do(c.OpenSession(tenant=tenant, suffix="x", connection="c", node="n1", **about)).session

    def serve(self, tenant, name):
        offer = {"jobs": (self.pick(name, "*"),), "slots": self.pick(1, 4), "plain_keys": True, "follows_paths": True}
        self.do(c.ServeJobs(tenant=tenant, session=self.session(tenant), **offer))

    def claim(self, tenant, name):
        self.do(c.ClaimRun(tenant=tenant, session=self.session(tenant), jobs=(self.pick(name, f"{name}*"),)))

    def trigger(self, tenant, name):
        for _ in range(self.pick(1, 4)):
            group = self.groups[self.machine.revision % len(self.groups)] if self.machine.level >= 11 else ""
            options = {"payload": b"x", "despite_pause": self.pick(True, False), "group": group}
            self.do(c.TriggerJob(tenant=tenant, name=name, **options, **WHO))

    def backfill(self, tenant, name):
        if job := self.machine.job(tenant, name):
            due_ms = tuple(sorted(EPOCH_MS - HOUR_MS * hour for hour in self.chance.sample(range(100), 4)))
            self.do(c.BackfillJob(tenant=tenant, name=name, revision=job.revision, due_ms=due_ms, **WHO))

    def become_due(self, tenant, name):
        job = self.machine.job(tenant, name)
        wall_ms = EPOCH_MS + self.now_ms
        if job and job.settled_ms < wall_ms:
            times = {"settled_ms": job.settled_ms, "through_ms": wall_ms, "next_due_ms": wall_ms + HOUR_MS}
            due = c.Settlement(tenant=tenant, name=name, revision=job.revision, due=(c.Due(wall_ms, False),), **times)
            self.do(c.SettleDue(settlements=(due,)))

    def end_run(self, tenant, name):
        for run in self.machine.runs(tenant, name, 0, 1):
            holder = {"tenant": tenant, "session": run.session, "run": run.run, "token": run.token}
            completed = c.CompleteRun(**holder, spent=Cost(0, self.pick(5, 20)), in_doubt=Cost(0, self.pick(0, 0, 3)))
            failed = c.FailRun(**holder, error="no", retryable=self.pick(True, False), spent=completed.spent)
            actions = self.pick((), (c.ActionRequest("pay", "pay", "1"),))
            deferred = replace(failed, retryable=True, not_now=True, actions=actions)
            self.do(self.pick(*(completed,) * 3, *(failed,) * 5, deferred))

    def switch(self, tenant, name):
        scope = self.pick(*((tenant, name),) * 4, (tenant, ""), ("", ""))
        mode = self.pick(*(c.SwitchMode.PAUSE, c.SwitchMode.DRAIN) * 3, c.SwitchMode.KILL)
        self.do(c.SetSwitch(mode=mode, tenant=scope[0], job=scope[1], expires_after_ms=self.pick(0, 1_000), **WHO))
        self.end_run(tenant, name)

    def resume(self, tenant, name):
        for row in self.machine.switches(None, False, "", self.pick(1, 10)):
            self.do(c.ClearSwitch(tenant=row.tenant, switch=row.switch, **WHO))

    def set_budget(self, tenant, name):
        spec = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.HOUR, self.pick(25, 200)),), when_spent=self.pick(*WhenSpent))
        self.do(c.SetBudget(tenant=self.pick(tenant, ""), name="team", spec=spec, **WHO))

    def limit(self, tenant, name):
        most = {"runs_max": self.pick(0, 1), "starts_max": self.pick(0, 24), "requests_max": 12}
        changed = c.SetSharedLimit(tenant=self.pick(tenant, ""), name="api", actor="ann", **most)
        held = c.HoldSharedLimit(tenant=tenant, name="api", for_ms=self.pick(0, 1_000), held_by="ann", **WHO)
        wanted = {"request": f"r{self.now_ms}", "requests": 1, "tokens": 0, "wait_max_ms": 20_000}
        self.do(self.pick(changed, held, c.TakeFromLimit(tenant=tenant, name="api", **wanted)))

    def effect(self, tenant, name):
        for run in self.machine.runs(tenant, name, 0, 1):
            self.do(c.SaveStep(tenant=tenant, session=run.session, run=run.run, token=run.token, key="s", result=b"r"))
            for effect in "xy":
                self.attempt(tenant, run.session, f"{self.machine.idempotency_key(run)}-{effect}")
            self.time_out(tenant, run)

    def time_out(self, tenant, run):
        """Try an effect with job scope, whose outcome stays open for the job's next run."""
        about = {"tenant": tenant, "key": f"{self.machine.idempotency_key(run)}-z", "session": run.session}
        inputs = run.run if self.machine.level >= Feature.FIRST_TRIES else ""
        self.do(c.BeginRecord(**about, placement=c.Placement(job_scope=True, arguments=run.run, inputs=inputs)))
        if record := self.machine.record(tenant, about["key"]):
            self.do(c.FailRecord(**about, attempt=record.attempt, retryable=True))

    def record(self, tenant, name):
        """Do an occurrence's work outside its job."""
        for row in self.machine.occurrences(tenant, name, None, 2):
            self.attempt(tenant, self.session(tenant), self.machine.idempotency_key(row))

    def attempt(self, tenant, session, key):
        about = {"tenant": tenant, "key": key, "session": session}
        self.do(c.BeginRecord(**about, owner_loss=c.OwnerLoss.UNKNOWN))
        failed = c.FailRecord(**about, attempt=1, retryable=False)
        self.do(self.pick(c.CompleteRecord(**about, attempt=1), failed, failed, replace(failed, in_doubt=True)))

    def operate(self, tenant, name):
        for row in list(self.machine.approvals([tenant]))[:3]:
            decision = self.pick(*s.Decision)
            self.do(c.DecideApproval(tenant=tenant, approval=row.question.approval, decision=decision, **WHO))
        if rows := self.machine.occurrences(tenant, name, None, 20):
            row = self.pick(*rows)
            where = {"tenant": tenant, "job": name, "due_ms": row.due_ms, "sequence": row.sequence, **WHO}
            resolved = c.ResolveOccurrence(**where, attempt=row.attempt, resolution=self.pick(*c.OccurrenceResolution))
            self.do(resolved if row.held else c.RetryOccurrence(**where))

    def disturb(self, tenant, name):
        closed = c.CloseSession(tenant=tenant, session=self.session(tenant))
        away = c.SetUnreachableNodes(nodes=self.pick((), (), ("n1",)))
        self.do(self.pick(closed, away, away, away, c.DeleteJob(tenant=tenant, name=name, **WHO)))
