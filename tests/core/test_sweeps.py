"""A switch or a deletion changes few rows in each apply, and has the same outcome as if it changed all at once."""

import random
import re
from unittest import mock

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.coordination.restored import Restored
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.occurrence_rows import row_key
from sidecar.core.jobs.retries import key_of
from sidecar.core.jobs.specification import ApprovalPolicy, JobSpec, Overlap, Schedule, ScheduleKind
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.field_bounds import TTL_MAX_MS
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from sidecar.services.overview.history import OccurrenceCounts, first_bucket
from tests.core.derived import check_derived, restored
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO

JOBS = ("a", "b")
# Ids come from revisions, which depend on when rows end. So each step of a walk starts at a multiple of this number.
REVISIONS_PER_STEP = 1_000
REQUESTS = (c.ActionRequest("pay", "pay", "1"), c.ActionRequest("mail", "mail", "2"))
OPTIONS = (
    {},
    {"overlap": Overlap.ALLOW, "concurrent_max": 3},
    {"overlap": Overlap.BUFFER_ALL},
    {"overlap": Overlap.CANCEL_RUNNING},
    {"approval": ApprovalPolicy(within_ms=60_000)},
    {"budget": "b", "estimated_tokens": 10},
)


class Cluster:
    def __init__(self, rows_per_slice=sweeps.ROWS_PER_SLICE, level=LEVEL):
        self.machine = Machine()
        self.rows_per_slice = rows_per_slice
        self.now_ms = 1_000
        self.do(c.SetLevel(level=level, release=RELEASES[level], actor="ann"))
        self.join()

    def do(self, command):
        with mock.patch.object(sweeps, "ROWS_PER_SLICE", self.rows_per_slice):
            return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command))[0]

    def join(self):
        opened = c.OpenSession(tenant="t", suffix="x", ttl_ms=TTL_MAX_MS, connection="c", node="n1")
        self.session = self.do(opened).session

    def wait(self, ms):
        self.now_ms += ms
        self.do(c.Tick())

    def define(self, job, **options):
        schedule = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS)
        spec = JobSpec(owner="a", runbook_url="https://a.example", schedule=schedule, **options)
        result = self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=job, spec=spec),), actor="ann"))
        assert not isinstance(result, Rejected), result
        self.settle(job)

    def settle(self, job, *due):
        if row := self.machine.job("t", job):
            at = {"revision": row.revision, "settled_ms": row.settled_ms, "through_ms": EPOCH_MS + self.now_ms}
            settlement = c.Settlement(tenant="t", name=job, next_due_ms=EPOCH_MS + DAY_MS, due=due, **at)
            self.do(c.SettleDue(settlements=(settlement,)))

    def trigger(self, job, count=1, payload=b"work", **options):
        for _ in range(count):
            self.do(c.TriggerJob(tenant="t", name=job, payload=payload, **options, **WHO))

    def switch(self, mode, job, **options):
        return self.do(c.SetSwitch(mode=mode, tenant="t", job=job, **options, **WHO))

    def resume(self):
        for row in self.machine.switches(None, False, "", 10):
            self.do(c.ClearSwitch(tenant=row.tenant, switch=row.switch, **WHO))

    @property
    def sweeps(self):
        return self.machine._occurrences.sweeps

    def rows(self):
        return [row for _, row in sorted(self.machine._occurrences.table.items())]

    def listed(self):
        return [row for job in JOBS for row in self.machine.walk_live("t", job)]

    def reads(self):
        """Return what the reads and dry runs say about each occurrence."""
        machine = self.machine
        found = []
        for row in self.listed():
            assert row == machine.occurrence(*row_key(row))
            assert row in machine.occurrences_at("t", row.job, row.due_ms)
            assert row in machine.sharing_progress(row)
            retry = c.RetryOccurrence(tenant="t", job=row.job, due_ms=row.due_ms, sequence=row.sequence, **WHO)
            refusal = machine._retries.check(retry, Role.OPERATOR, machine._occurrences.table.get(key_of(retry)))
            found.append(refusal.reason if isinstance(refusal, Rejected) else None)
            found.append((len(machine.actions_of(row)), machine.count_open_actions(row)))
            if job := machine.job("t", row.job):
                backfill = c.BackfillJob(tenant="t", name=row.job, revision=job.revision, due_ms=(row.due_ms,), **WHO)
                found.append(machine.why_no_backfill(job, row.due_ms, backfill))
        return self.outcomes(), found

    def outcomes(self):
        """Return all rows, without the ids that depend on the order of events within a step."""
        return [
            replace(
                row,
                sequence=row.sequence // REVISIONS_PER_STEP,
                reason=re.sub(r"k\d{16}", "the switch of the restore", row.reason),
                wait=row.wait and (row.wait.budget, bool(row.question)),
                steps=[(each.what, each.wall_ms) for each in row.steps],
            )
            for row in self.listed()
        ]

    def counts(self):
        machine = self.machine
        reads = (machine.job, machine.job_counts, machine.count_waiting, machine.count_unfinished, machine.count_asking)
        return (
            [read("t", job) for read in reads for job in JOBS],
            [(row.suppressed, row.cancelled) for row in machine.switches(None, True, "", 100)],
            machine.counts()["pending"],
            machine.count_approvals(["t"]),
            [(row.job, row.due_ms) for row in machine.approvals(["t"])],
        )


def change_job(cluster, pick):
    if pick((True, False, False)):
        return cluster.do(c.DeleteJob(tenant="t", name=pick(JOBS), **WHO))
    return cluster.define(pick(JOBS), **pick(OPTIONS))


def trigger(cluster, pick):
    cluster.trigger(pick(JOBS), pick((1, 4)), pick((None, b"work", b"work")), despite_pause=pick((True, False)))


def become_due(cluster, pick):
    cluster.settle(pick(JOBS), c.Due(EPOCH_MS + cluster.now_ms, pick((True, False))))


def switch(cluster, pick):
    return cluster.switch(pick(list(c.SwitchMode)), pick((*JOBS, "")), expires_after_ms=pick((0, 60_000)))


def resume(cluster, pick):
    cluster.resume()


def claim(cluster, pick):
    return cluster.do(c.ClaimRun(tenant="t", session=cluster.session, jobs=JOBS))


def end_run(cluster, pick):
    for run in cluster.machine.session_runs(cluster.session)[:1]:
        holder = {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}
        failed = c.FailRun(**holder, error="no", retryable=True)
        asked = replace(failed, not_now=True, actions=REQUESTS)
        cluster.do(pick((c.CompleteRun(**holder), failed, asked)))


def operate_on_row(cluster, pick):
    if not cluster.rows():
        return None
    row = pick(cluster.rows())
    job = cluster.machine.job("t", row.job)
    approval = row.question.approval if row.question else "a0"
    commands = (
        c.RetryOccurrence(tenant="t", job=row.job, due_ms=row.due_ms, sequence=row.sequence, **WHO),
        c.DecideApproval(tenant="t", approval=approval, decision=pick(list(c.Decision)), **WHO),
        c.BackfillJob(tenant="t", name=row.job, revision=job.revision if job else 1, due_ms=(row.due_ms,), **WHO),
    )
    return cluster.do(pick(commands))


def set_budget(cluster, pick):
    spec = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.MONTH, pick((1, 10_000))),))
    return cluster.do(c.SetBudget(tenant="t", name="b", spec=spec, **WHO))


def load_snapshot(cluster, pick):
    """Continue on another node, as after a change of the leader."""
    check_derived(cluster.machine)
    cluster.machine = restored(cluster.machine)


ACTIONS = (
    *(trigger, resume, operate_on_row) * 3, *(switch, claim, change_job, become_due) * 2,
    end_run, set_budget, load_snapshot,
)  # fmt: skip


def walk(seed):
    chance = random.Random(seed)
    immediate = Cluster(rows_per_slice=10**9)
    gradual = Cluster(rows_per_slice=chance.choice((1, 1, 3)))
    for job in JOBS:
        options = chance.choice(OPTIONS)
        for cluster in (immediate, gradual):
            cluster.define(job, **options)
            cluster.trigger(job, 4)

    for step in range(1, 80):
        action = chance.choice(ACTIONS)
        passing_ms = chance.choice((1,) * 30 + (sweeps.SLICE_MS,) * 8 + (61_000,))
        if action is claim and any(
            each.backlog.is_releasing() for each in gradual.machine._occurrences.by_job.values()
        ):
            continue  # This start would come later, and so would all that follows from it.
        answers = []
        for cluster in (immediate, gradual):
            cluster.wait(passing_ms)
            cluster.machine._context.jump(step * REVISIONS_PER_STEP)
            result = action(cluster, random.Random(f"{seed} {step}").choice)
            answers.append(result.reason if isinstance(result, Rejected) else type(result))
        assert answers[0] == answers[1], (step, action)
        assert gradual.counts() == immediate.counts(), (step, action)
        if gradual.sweeps:
            assert gradual.reads() == immediate.reads(), (step, action)

    if chance.choice((True, False, False)):
        for cluster in (immediate, gradual):
            cluster.machine.mark_restored(Restored("ann", "restored"))
            cluster.wait(1)
    while gradual.sweeps:
        immediate.wait(sweeps.SLICE_MS)
        gradual.wait(sweeps.SLICE_MS)
    assert gradual.outcomes() == immediate.outcomes()
    assert gradual.counts() == immediate.counts()
    check_derived(gradual.machine)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_sweeps_have_the_outcome_of_an_immediate_change(seed):
    walk(seed)


@pytest.mark.gate
@pytest.mark.parametrize("jobs", [1, 30])
@pytest.mark.parametrize("change", ["pause", "resume", "kill", "kill tenant", "delete"])
def test_one_log_entry_changes_a_bounded_number_of_rows(change, jobs):
    cluster = Cluster(rows_per_slice=10)
    names = [f"j{number}" for number in range(jobs)]
    for name in names:
        cluster.define(name)
        cluster.trigger(name, 90 // jobs)
    if change == "resume":
        cluster.switch(c.SwitchMode.PAUSE, "")
        cluster.machine._occurrences.finish_sweeps()
    commands = {
        "pause": lambda name: cluster.switch(c.SwitchMode.PAUSE, name),
        "resume": lambda name: cluster.resume(),
        "kill": lambda name: cluster.switch(c.SwitchMode.KILL, name),
        "kill tenant": lambda name: cluster.switch(c.SwitchMode.KILL, ""),
        "delete": lambda name: cluster.do(c.DeleteJob(tenant="t", name=name, **WHO)),
    }
    unchanged = set(cluster.rows())
    for name in names:  # They share a stamp, like the requests of one entry.
        commands[change](name)
    for _ in range(10):
        changed = unchanged - set(cluster.rows())
        assert len(changed) <= 10
        unchanged -= changed
        if unchanged:
            assert cluster.machine.next_deadline_ms() == cluster.now_ms + sweeps.SLICE_MS
        cluster.wait(sweeps.SLICE_MS)
    assert not unchanged


def test_overview_counts_killed_occurrences_as_skipped_throughout():
    cluster = Cluster(rows_per_slice=1)
    cluster.define("a", overlap=Overlap.BUFFER_ALL, history_count=2)
    cluster.trigger("a", 5, payload=None)
    counts = OccurrenceCounts(mock.Mock(proposer=cluster))
    bucket = first_bucket(EPOCH_MS + cluster.now_ms)

    def recount():
        job = cluster.machine.job("t", "a")
        counts.update_job(job, counts.count_job(job, bucket))

    recount()
    cluster.switch(c.SwitchMode.KILL, "a")
    for _ in range(6):
        recount()
        lately = counts.summarize("t", bucket)
        assert (sum(lately.open), sum(lately.skipped)) == (0, len(cluster.rows()))
        cluster.wait(sweeps.SLICE_MS)
    assert sum(lately.skipped) == 2


def test_requests_of_killed_occurrences_are_withdrawn_at_once():
    cluster = Cluster(rows_per_slice=1)
    cluster.define("a")
    cluster.trigger("a", 3)
    for _ in range(3):
        claim(cluster, None)
        end_run(cluster, lambda ends: next(each for each in ends if getattr(each, "actions", ())))
    assert cluster.machine.count_approvals(["t"]) == 6
    cluster.switch(c.SwitchMode.KILL, "a")
    assert cluster.sweeps
    assert cluster.machine.count_approvals(["t"]) == 0

    listed = cluster.listed()
    reads = cluster.reads()
    while cluster.sweeps:
        cluster.wait(sweeps.SLICE_MS)
    assert cluster.listed() == listed
    assert cluster.reads() == reads


def test_level_4_ends_all_rows_at_once():
    cluster = Cluster(rows_per_slice=1, level=4)
    cluster.define("a")
    cluster.trigger("a", 5)
    cluster.switch(c.SwitchMode.KILL, "a")
    assert all(row.ended_ms for row in cluster.rows())


@pytest.mark.parametrize(("mode", "first"), [(c.SwitchMode.KILL, b"new"), (c.SwitchMode.PAUSE, b"work")])
def test_worker_gets_the_right_occurrence_after_an_early_resume(mode, first):
    cluster = Cluster(rows_per_slice=1)
    cluster.define("a")
    cluster.trigger("a", 5)
    cluster.switch(mode, "a")
    cluster.do(c.ServeJobs(tenant="t", session=cluster.session, jobs=JOBS, slots=1))
    assert not cluster.machine.session_runs(cluster.session)
    cluster.resume()
    cluster.trigger("a", payload=b"new")
    while cluster.sweeps:
        cluster.wait(sweeps.SLICE_MS)
    assert [row.payload for row in cluster.rows() if row.attempt] == [first]


@pytest.mark.parametrize("is_defined_again", [False, True])
def test_deleted_job_keeps_its_history_count(is_defined_again):
    cluster = Cluster(rows_per_slice=1)
    cluster.define("a", overlap=Overlap.BUFFER_ALL, history_count=2)
    cluster.trigger("a", 5, payload=None)
    latest = [row.sequence for row in cluster.rows()[3:]]
    cluster.do(c.DeleteJob(tenant="t", name="a", **WHO))
    if is_defined_again:
        cluster.define("a", history_count=50)
    while cluster.sweeps:
        cluster.wait(sweeps.SLICE_MS)
    assert [row.sequence for row in cluster.rows()] == latest


def test_budget_waiter_behind_killed_ones_starts():
    cluster = Cluster(rows_per_slice=1)
    cluster.do(c.SetBudget(tenant="t", name="b", spec=BudgetSpec(caps=(Cap(Unit.TOKENS, Window.MONTH, 15),)), **WHO))
    cluster.do(c.ServeJobs(tenant="t", session=cluster.session, jobs=JOBS, slots=5))
    for job in JOBS:
        cluster.define(job, budget="b", estimated_tokens=10, overlap=Overlap.ALLOW, concurrent_max=5)
        cluster.trigger(job, 4)
    (run,) = cluster.machine.session_runs(cluster.session)
    cluster.switch(c.SwitchMode.KILL, "a")
    cluster.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token, spent=Cost(tokens=1)))
    while cluster.sweeps:
        cluster.wait(sweeps.SLICE_MS)
    assert [each.job for each in cluster.machine.session_runs(cluster.session)] == ["b"]
