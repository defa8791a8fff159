"""Nobody can tell whether finished work is sealed: one machine seals everything at once, and one seals nothing."""

from itertools import islice

import pytest
from msgspec import Struct
from msgspec.structs import asdict, replace

from sidecar.core import commands as c
from sidecar.core.coordination.records import Records
from sidecar.core.jobs import bundles, sealing
from sidecar.core.jobs.occurrence_rows import ENDED, OccurrenceState, progress_key, row_key
from sidecar.core.jobs.runs.commands import Call, CallState, Notice
from sidecar.core.kernel import sealed
from sidecar.core.kernel.costs import Cost
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.machine import Machine
from tests.core.invariants import check_occurrences
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO
from tests.core.restart_walks import HOUR_MS, Walk
from tests.core.sealed_node import SealedNode

OPERATOR = Author(identity="ann", role=Role.OPERATOR, address="", call="Test", object="")


class TwoMachines(Walk):
    """``machine`` seals nothing, and the walk chooses its commands by that."""

    def __init__(self, seed, database):
        super().__init__(seed)
        if seed < 4:  # Held groups would keep these seeds from sealing effects with job scope.
            self.groups = ("",)
        limits = c.Limits(starts_per_second_max=1_000)
        self.machine = Machine(limits)
        never = self.machine._wiring._sealing
        never.finish_apply = never._changed.clear
        self.node = SealedNode(Machine(limits), database)
        self.node.between_runs = lambda: self.node.write(self.pick(0, 0, 3))
        self.entry = []
        self.records = {}
        self.options = [each for each in self.options if "mode" not in each]
        # A deleted job's rows keep the age that they ended with. In memory, one waits for all that ended before it.
        self.ages = self.pick((HOUR_MS,), (30 * DAY_MS,), (HOUR_MS, 30 * DAY_MS))
        self.removals = 0

    def do(self, command):
        stamp = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms)
        if stamp != self.machine.stamp:
            self.flush()
            self.apply(stamp, c.Tick())
            while (self.machine.next_deadline_ms() or 1e18) <= self.now_ms:
                self.apply(stamp, c.Tick())
            self.flush()
        return self.apply(stamp, command)

    def apply(self, stamp, command):
        before = self.list_history()
        applied = self.machine.apply(stamp, c.Request(command=command))
        self.entry.append((command, applied))
        if hasattr(command, "key") and command.NAMES_RECORD and command.key:
            self.records[command.tenant, command.key] = None
        if before - self.list_history() or self.chance.random() < 0.3:  # The leader removes history between entries.
            self.flush()
        return applied[0]

    def list_history(self):
        return {(key, row.surplus) for key, row in self.machine._occurrences.table.items()}

    def flush(self):
        if self.entry:
            commands, expected = zip(*self.entry, strict=True)
            self.entry = []
            check_same(tuple(self.node.apply_entry(self.machine.stamp, commands)), expected, str(commands))
            self.removals += self.node.run_duty()

    def walk(self, steps):
        self.do(c.SetLevel(level=11, release="0.11.0", actor="ann"))
        self.do(c.SetClusterName(cluster="test"))
        actions = (
            *(self.end_run,) * 8, *(self.trigger, self.trigger_once, self.operate, self.plain_effect) * 3,
            *(self.scoped_effect,) * 4,
            *(self.backfill, self.resume, self.serve, self.define, self.become_due, self.settle, self.repair) * 2,
            self.switch, self.effect, self.record, self.disturb, self.set_budget, self.give_up,
        )  # fmt: skip
        for job in self.jobs:
            for action in (self.set_budget, self.define, self.serve):
                action(*job)
        for _ in range(steps):
            self.now_ms += self.pick(*(0, 1, 25, 100, 1_200) * 20, HOUR_MS // 2, self.pick(DAY_MS, 20 * DAY_MS))
            self.pick(*actions)(*self.pick(*self.jobs))
            self.flush()
            self.pick(self.node.write, self.node.write, lambda: self.node.write(5), self.node.save, self.node.restart)()
            check_occurrences(self.node.machine)
            if self.chance.random() < 0.2:
                self.compare()
        self.compare()

    def define(self, tenant, name):
        super().define(tenant, name, history_count=self.pick(2, 5, 100), history_age_ms=self.pick(*self.ages))

    def disturb(self, tenant, name):
        if len(self.ages) == 1:
            super().disturb(tenant, name)

    def trigger_once(self, tenant, name):
        retention_ms = self.pick(0, 0, 2_000)
        key = f"trigger/{name}/{self.chance.getrandbits(64 if retention_ms else 3):032x}"
        if not self.is_lingering(tenant, key):
            self.do(c.TriggerJob(tenant=tenant, name=name, key=key, retention_ms=retention_ms, **WHO))

    def plain_effect(self, tenant, name):
        for run in self.machine.runs(tenant, name, 0, 1):
            holder = {"tenant": tenant, "session": run.session, "run": run.run, "token": run.token}
            self.do(c.SaveStep(**holder, key=self.pick("s", "t"), result=b"r" * self.pick(1, 300)))
            call = Call(number=1, kind=2, state=CallState.DONE, name="f", notice=self.pick(0, Notice.SKIPPED))
            self.do(c.ReportCalls(**holder, calls=(call,)))
            about = {"tenant": tenant, "session": run.session, "key": f"{self.machine.idempotency_key(run)}-p"}
            self.do(c.BeginRecord(**about, keep_long=True, placement=c.Placement(decorated=True)))
            if record := self.machine.record(tenant, about["key"]):
                done = c.CompleteRecord(**about, attempt=record.attempt, result=b"done")
                self.do(self.pick(done, done, c.FailRecord(**about, attempt=record.attempt, retryable=True)))

    def scoped_effect(self, tenant, name):
        self.trigger(tenant, name)
        for run in self.machine.runs(tenant, name, 0, 1):
            key = f"{self.machine.idempotency_key(run)}-customer-{self.chance.randrange(4)}"
            about = {"tenant": tenant, "session": run.session, "key": key}
            self.do(c.BeginRecord(**about, placement=c.Placement(decorated=True, job_scope=True)))
            if record := self.machine.record(tenant, key):
                done = c.CompleteRecord(**about, attempt=record.attempt, result=run.run.encode())
                self.do(self.pick(*(done,) * 9, c.FailRecord(**about, attempt=record.attempt, retryable=True)))
            if self.chance.random() < 0.7:
                self.do(c.CompleteRun(tenant=tenant, session=run.session, run=run.run, token=run.token))

    def settle(self, tenant, name):
        self.do(c.Tick())
        rows = self.machine.occurrences(tenant, name, None, 100)
        if runs := [entry.run for row in rows for entry in row.steps if entry.run]:
            self.do(c.SettleRun(tenant=tenant, run=self.pick(*runs), spent=Cost(0, 0), tokens=self.pick(1, 50), **WHO))

    def repair(self, tenant, name):
        if self.records:
            owner, key = self.pick(*self.records)
            if not self.is_lingering(owner, key):
                self.do(c.ResolveRecord(tenant=owner, key=key, attempt=1, resolution=self.pick(*c.Resolution), **WHO))

    def is_lingering(self, tenant, key):
        self.do(c.Tick())
        record = self.machine.record(tenant, key)
        return record is not None and comparable(self.machine, record) is None

    def give_up(self, tenant, name):
        if rows := self.machine.occurrences(tenant, name, None, 20):
            row = self.pick(*rows)
            where = {"tenant": tenant, "job": name, "due_ms": row.due_ms, "sequence": row.sequence, **WHO}
            resolved = c.ResolveOccurrence(**where, attempt=row.attempt, resolution=c.OccurrenceResolution.FAILED)
            self.do(self.pick(resolved, c.CancelOccurrence(**where)))

    def compare(self):
        node = self.node
        for job in self.jobs:
            check_same(node.read(lambda job=job: describe_job(node.machine, *job)), describe_job(self.machine, *job))
        records = node.read(lambda: [comparable(node.machine, node.machine.record(*key)) for key in self.records])
        check_same(records, [comparable(self.machine, self.machine.record(*key)) for key in self.records])


def check_same(found, expected, path=""):
    """Compare two values, and name the first part that differs."""
    if found == expected:
        return
    if type(found) is type(expected) and isinstance(found, Struct):
        found, expected = asdict(found), asdict(expected)
    if type(found) is type(expected) and isinstance(found, dict | list | tuple) and len(found) == len(expected):
        for key in found if isinstance(found, dict) else range(len(found)):
            check_same(found[key], expected[key], f"{path}/{key}")
    raise AssertionError(f"{path}: {found!r:.1000} instead of {expected!r:.1000}")


def comparable(machine, record):
    """Leave out how a record outlasts its retention. In memory, it does so for up to a day longer than it must."""
    if record is None or record.state not in (2, 3, 5):
        return record
    is_overdue = record.ended_ms + record.retention_ms <= machine.stamp.cluster_ms
    if is_overdue and (record.retention_ms == 2_000 or not machine._records._is_retained(record)):
        return None
    return replace(record, kept=False, bundled=False, expires_ms=0)


def describe_job(machine, tenant, name):
    rows = machine.occurrences(tenant, name, None, 10_000)
    found = {"rows": [describe_occurrence(machine, row) for row in rows]}
    found["notable"] = [row_key(row) for row in machine.walk_listed(tenant, name, notable=True)]
    found["group"] = [row_key(row) for row in machine.walk_listed(tenant, name, group="a") if row.group == "a"]
    found["later pages"] = [keys(machine.occurrences(tenant, name, row_key(row)[2:], 2)) for row in rows[::3]]
    found["has history"] = name in machine.jobs_with_history(tenant, "", "")
    if job := machine.job(tenant, name):
        found["job"] = job
        found["failures"] = keys(islice(machine.walk_failures(job), 30))
        for state in (OccurrenceState.FAILED, OccurrenceState.MISSED, OccurrenceState.SUCCEEDED):
            found[state] = machine.count_undone_triggers(job, state), keys(machine.undone_triggers(job, state))
        backfill = c.BackfillJob(tenant=tenant, name=name, revision=job.revision, due_ms=(1,), **WHO)
        found["backfills"] = [machine.why_no_backfill(job, row.due_ms, backfill) for row in rows]
    return found


def keys(rows):
    return [row_key(row) for row in rows]


def describe_occurrence(machine, row):
    where = dict(zip(("tenant", "job", "due_ms", "sequence"), row_key(row), strict=True))
    retry = machine.find_rejection(c.RetryOccurrence(**where, drop_from_step="s", **WHO), OPERATOR, {})
    effects = filter(None, (comparable(machine, each) for each in machine.effects_of(row)))
    return {
        "row": replace(machine.occurrence(*row_key(row)) or row, stays=False),
        "same time": keys(machine.occurrences_at(row.tenant, row.job, row.due_ms)),
        "sharing": keys(machine.sharing_progress(row)),
        "steps": machine.steps_of(row),
        "loss": machine.loss_of(progress_key(row)),
        "calls": (machine.calls_of(row), machine.has_call_notice(row, Notice.SKIPPED)),
        "effects": sorted(effects, key=lambda each: each.key),
        "key": comparable(machine, machine.trigger_key_of(row_key(row))),
        "actions": (machine.actions_of(row), machine.is_rejected(row), machine.unused_approvals(row)),
        "costs": [
            cost and replace(cost, retired=False) for cost in (machine.run_cost(row, each.run) for each in row.steps)
        ],
        "unconfirmed": sorted(each.run for each in machine.unconfirmed_of(row)),
        "retry": (retry, row.state in ENDED and machine.why_no_retry(row), machine.may_have_started(row)),
    }


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.gate), *range(1, 5)])
def test_place_of_finished_work_changes_no_answer(seed, database, monkeypatch):
    monkeypatch.setattr(sealing, "RECENT_MAX", seed % 2 * 3)
    monkeypatch.setattr(sealing.Sealing, "_is_memory_short", lambda self: self._context.revision % 7 == 0)
    monkeypatch.setattr(bundles, "CHUNK_BYTES", 700)
    monkeypatch.setattr(sealed, "FETCHED_MAX", 2)
    monkeypatch.setattr(Records, "_forget", Records._remove)  # Sealed records expire without an event.
    machines = TwoMachines(seed, database)

    machines.walk(steps=250)

    assert machines.node.selects > 100 and machines.removals > 0
    assert machines.node.machine._wiring._sealing._scopes.first_row or seed >= 3  # Those seal no job scope.
    assert not machines.machine.sealed_histories
