"""History gives way to live work. Level 10 evicts it, a little at a time, and nothing that prevents a repeat."""

import random

import pytest
from msgspec.structs import replace

from chaos.sim import thresholds
from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs import long_histories, sweeps
from sidecar.core.jobs.occurrence_rows import UNFINISHED, row_key
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy, Decision, Overlap, Schedule, ScheduleKind
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason, Rejected, TriggerRepeated
from tests.core.derived import check_derived
from tests.core.job_specs import SPEC
from tests.core.job_world import AGENT, DAY_MS, EPOCH_MS, WHO, World

DAILY = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS)
# 10,000 daily tasks and the default limit, both divided by 500.
TASKS = 20
BYTES_MAX = c.Limits().job_bytes_max // 500


class Store(World):
    """A world that is compared with a twin only on request, so that it can hold thousands of rows."""

    def __init__(self, level=LEVEL, **limits):
        super().__init__(c.Limits(**limits), level, overlap=Overlap.ALLOW, concurrent_max=100, history_count=1_000)
        self.serve(self.session, jobs=("*",), slots=100, plain_keys=True, follows_paths=True)
        self.rows = self.machine._occurrences.table

    def do(self, command, by=None, after_ms=5):
        self.now_ms += after_ms
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command, by=by))[0]

    def wait(self, ms):
        for _ in range(ms // 600_000):
            self.do(c.RenewSessions(sessions=(self.session,)), after_ms=600_000)
        self.do(c.Tick(), after_ms=ms % 600_000)

    def catch_up(self):
        """Propose the ticks that the machine asks for in the near future, and return their number."""
        ticks = 0
        while (at_ms := self.machine.next_deadline_ms()) and at_ms <= self.now_ms + sweeps.SLICE_MS:
            self.do(c.Tick(), after_ms=at_ms - self.now_ms)
            ticks += 1
        return ticks

    def start(self, name="j", **options):
        self.created = self.do(c.TriggerJob(tenant="t", name=name, **WHO, **options))
        self.name = name
        return self.created

    def come_due(self, name, due_ms=0, next_due_ms=0):
        job = self.machine.job("t", name)
        due_ms = due_ms or EPOCH_MS + self.now_ms
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, next_due_ms=next_due_ms, **at),)))
        self.created = self.machine.occurrence("t", name, due_ms, 0)
        self.name = name

    @property
    def row(self):
        return self.machine.occurrence("t", self.name, self.created.due_ms, self.created.sequence)

    def succeed(self, size, count=1):
        for _ in range(count):
            self.start()
            self.do(c.CompleteRun(**self.holder, result=bytes(size)))

    def ask(self, arguments=""):
        self.fail(actions=(c.ActionRequest(f"a{self.now_ms}", "send", arguments),), spent=Cost(tokens=1))

    def decide(self, decision=Decision.APPROVE):
        self.do(c.DecideApproval(tenant="t", approval=self.row.question.approval, decision=decision, **WHO))

    def change(self, name, by=None, **changes):
        spec = replace(self.machine.job("t", name).spec, **changes)
        command = c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=name, spec=spec),), actor="ann")
        rejection = self.machine.find_rejection(command, by or replace(AGENT, role=c.Role.ADMIN), {})
        result = self.do(command, by)
        assert rejection == (result if isinstance(result, Rejected) else None)
        return result

    def limit(self, **limits):
        self.do(c.SetLimits(limits=replace(self.machine.limits, **limits)))

    def add_budget(self):
        self.do(c.SetBudget(tenant="t", name="b", spec=BudgetSpec(caps=(Cap(Unit.TOKENS, Window.DAY, 10**9),)), **WHO))

    @property
    def used(self):
        return self.machine.usage["job_bytes"].total

    @property
    def shortenings(self):
        """The losses that level 10 stores, by tenant."""
        return self.machine._occurrences.shortenings


def run_task(store, size, deferrals, asks):
    """Run the store's latest occurrence to its end. Return False if anything was rejected."""
    for poll in range(deferrals + 1):
        if not store.row.run or isinstance(store.do(c.CheckpointRun(**store.holder, state=b"%d" % poll)), Rejected):
            return False
        if poll < deferrals:
            store.fail(not_now=True, retry_after_ms=1_000, spent=Cost(tokens=1))
            store.wait(store.row.ready_ms - store.now_ms)
    if asks:
        store.ask("a" * size)
        if store.row.question is None:
            return False
        store.decide()
    store.do(c.CompleteRun(**store.holder, result=bytes(size)))
    return len(store.row.result) == size


@pytest.mark.gate
@pytest.mark.parametrize(
    ("sizes", "deferrals", "asks", "days_kept"),
    [((2_000,), 0, False, 11), ((2_000,) * 9 + (20_000,), 0, False, 6), ((100,), 10, False, 7), ((500,), 0, True, 22)],
)
@pytest.mark.parametrize("level", [8, 10])
def test_daily_tasks_outlast_their_store(level, sizes, deferrals, asks, days_kept):
    store = Store(level, job_bytes_max=BYTES_MAX)
    store.add_budget()
    for task in range(TASKS):
        store.define(f"task-{task}", schedule=DAILY, payload=bytes(2_000), budget="b" if deferrals or asks else "")

    def live(day):
        store.wait(day * DAY_MS - store.now_ms)
        for task in range(TASKS):
            store.come_due(f"task-{task}", next_due_ms=EPOCH_MS + store.now_ms + 2 * DAY_MS)
            yield run_task(store, sizes[task % len(sizes)], deferrals, asks)
        yield not isinstance(store.change("task-0", description=str(day)), Rejected) if day % 5 == 0 else True

    assert all(all(live(day)) for day in range(1, days_kept + 8)) == (level == 10)
    if level == 10:
        assert days_kept - 1 <= len(store.rows) // TASKS <= days_kept + 1
        assert min(row.ended_ms for row in store.rows.values()) >= 5 * DAY_MS
        assert all(row.result for row in store.rows.values() if row.ended_ms > store.now_ms - 3 * DAY_MS)
        assert store.used <= BYTES_MAX and len(store.shortenings) == 1
        check_derived(store.machine)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("size", "lowered"),
    [(100, {"job_bytes_max": 5_000}), (5_000, {"job_bytes_max": 20_000}), (0, {"occurrences_max": 50})],
)
def test_lowered_limit_applies_in_slices_and_rejects_nothing(size, lowered):
    store = Store(level=8)
    store.succeed(size, count=900)
    store.upgrade(10)

    def count_intact():
        return sum(row.state is State.SUCCEEDED and len(row.result) == size for row in store.rows.values())

    store.limit(**lowered)
    for _ in range(20):  # The requests of a batch share one time, and so one slice.
        assert not isinstance(
            store.do(c.TriggerJob(tenant="t", name="j", payload=b"work", **WHO), after_ms=0), Rejected
        )
    assert 0 < 900 - count_intact() <= sweeps.ROWS_PER_SLICE
    check_derived(store.machine)
    while any(usage.total > usage.limit for usage in store.machine.usage.values()):
        before = count_intact()
        store.do(c.Tick(), after_ms=sweeps.SLICE_MS)
        assert 0 < before - count_intact() <= sweeps.ROWS_PER_SLICE
    assert count_intact() and not store.catch_up()
    assert sum(row.state is State.RUNNING for row in store.rows.values()) == 20


@pytest.mark.gate
def test_large_request_fits_into_store_filled_at_level_8():
    store = Store(level=8, job_bytes_max=70_000)
    store.succeed(100, count=690)
    assert store.start(payload=bytes(60_000)).reason is Reason.OCCURRENCES_FULL
    store.upgrade(10)
    assert not isinstance(store.start(payload=bytes(60_000)), Rejected)
    assert len(store.rows) >= 690 - sweeps.ROWS_PER_SLICE
    assert store.catch_up() and 69_800 < store.used <= 70_000


def test_rejected_request_evicts_nothing():
    store = Store(10, job_bytes_max=10_000)
    store.succeed(1_000, count=9)
    assert store.start(payload=bytes(9_900)).reason is Reason.OCCURRENCES_FULL
    assert store.define("large", payload=bytes(9_900)).reason is Reason.JOBS_FULL
    assert len(store.rows) == 9 and not store.shortenings


def test_caller_gets_a_result_that_is_evicted_at_once():
    store = Store(10, job_bytes_max=1_000)
    store.start()
    key = row_key(store.row)
    store.do(c.CompleteRun(**store.holder, result=bytes(2_000)))
    assert not store.rows and store.machine._occurrences.trimmed.find(key, store.now_ms).result == bytes(2_000)


def test_evicted_work_is_not_repeated_or_late():
    store = Store(10, job_bytes_max=10_000)
    store.define("daily", schedule=DAILY, expected_within_ms=60_000)
    once = {"schedule": Schedule(kind=ScheduleKind.ONCE, at_ms=EPOCH_MS + store.now_ms + 10)}
    store.define("kept", **once)
    store.define("removed", **once, remove_when_over=True)
    at_ms = once["schedule"].at_ms
    store.wait(100)
    for name in ("daily", "kept", "removed"):
        store.come_due(name, at_ms + 5 * (name == "daily"), next_due_ms=(at_ms + DAY_MS) * (name == "daily"))
        store.complete()
    first = store.start(key="order-7")
    store.complete()
    before = store.machine.job("t", "daily")
    store.succeed(1_000, count=12)
    assert {row.job for row in store.rows.values() if row.result} == {row.job for row in store.rows.values()} == {"j"}

    assert store.machine.job("t", "daily") == before and before.last_success_ms and before.met_ms == at_ms + 5
    repeated = store.start(key="order-7")
    assert isinstance(repeated, TriggerRepeated) and repeated.sequence == first.sequence
    backfill = c.BackfillJob(tenant="t", name="daily", revision=1, due_ms=(at_ms + 5,), **WHO)
    assert store.do(backfill).due == ((at_ms + 5, 0, "forgotten"),)
    store.change("kept", description="edited")
    assert store.machine.job("t", "kept").next_due_ms == 0
    # A program that restarts within the catch-up window defines its reminder again.
    store.define("removed", **once, remove_when_over=True)
    store.come_due("removed", at_ms)
    assert (store.row.held, store.row.attempt) == (True, 0)
    assert {row.job for row in store.rows.values()} == {"j", "removed"}
    check_derived(store.machine)


@pytest.mark.parametrize(("kind", "size"), [("job_bytes", 20_000), ("occurrences", 40)])
def test_tenant_cannot_displace_smaller_history(kind, size):
    store = Store(10, **{f"{kind}_max": size})
    store.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="u", name="j", spec=SPEC),), actor="ann"))
    store.do(c.TriggerJob(tenant="u", name="j", payload=bytes(200), **WHO))
    store.delete("u")
    store.succeed(1_000, count=50)
    while not isinstance(store.start(payload=bytes(500)), Rejected):
        pass
    assert [row.payload for row in store.rows.values() if row.tenant == "u"] == [bytes(200)]
    assert list(store.shortenings) == ["t"]


def test_quota_shortens_only_its_tenant():
    store = Store(10)
    store.succeed(1_000, count=10)
    store.do(c.SetQuotas(tenant="t", most=(("job_bytes", 5_000),), **WHO))
    assert len(store.rows) == 4 and store.shortenings["t"].most == 5_000
    check_derived(store.machine)


@pytest.mark.parametrize(("count", "is_noted"), [(8, False), (1_000, True)])
def test_long_history_is_noted_only_if_capacity_shortens_it(count, is_noted):
    with thresholds.applied({"jobs.long_histories.ORDINARY_ROWS": 4}):
        store = Store(10, occurrences_max=20)
        store.change("j", history_count=count)
        store.succeed(0, count=20)
        store.wait(DAY_MS + 1_000)
        store.catch_up()
    assert len(store.rows) == min(count, 20 * long_histories.FULL_PERCENT // 100)
    assert [each.kind for each in store.shortenings.values()] == ["occurrences"] * is_noted


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.gate) for seed in range(1, 8))])
def test_only_live_work_fills_the_store(seed):
    """A request is rejected only if unfinished and held work fills the store, and none of that is ever evicted."""
    rng = random.Random(seed)
    store = Store(job_bytes_max=30_000, occurrences_max=25)
    store.add_budget()
    store.change("j", budget="b", estimated_tokens=1)
    live = {}  # the bytes of each unfinished or held occurrence, at most
    with thresholds.applied({"jobs.sweeps.ROWS_PER_SLICE": rng.choice((1, 250))}):
        for step in range(60 if seed else 25):
            size = rng.choice((0, 100, 3_000, 6_000))
            if isinstance(store.start(payload=bytes(size), key=f"k{step}"), Rejected):
                assert len(live) == 25 or sum(live.values()) + size > 28_000
                continue
            key = row_key(store.row)
            live[key] = size + 1_000
            end = rng.choice(("success",) * 6 + ("failure", "rejection") * 2 + ("hold", "request", "none"))
            if end in ("request", "rejection"):
                store.ask("a" * 200)
            if store.row and store.row.shortage:
                assert sum(live.values()) > 28_000
                store.cancel()
            if end == "rejection" and store.row and store.row.question:
                store.decide(Decision.REJECT)
            if end == "hold":
                store.effect("pay", in_doubt=True)
            if store.row and store.row.run and end != "none":
                if end == "success":
                    store.do(c.CompleteRun(**store.holder, result=bytes(size), spent=Cost(tokens=1)))
                else:
                    store.fail(retryable=False, spent=Cost(tokens=1))
            if end not in ("hold", "request", "none") or (end == "request" and not (store.row and store.row.question)):
                del live[key]
            assert set(live) == {key for key, row in store.rows.items() if row.held or row.state in UNFINISHED}
            assert store.machine.record("t", f"k{step}")
            if step % 10 == 0:
                check_derived(store.machine)
        store.catch_up()
    usage = store.machine.usage["job_bytes"]
    assert len(store.rows) <= 25 and (usage.total <= usage.limit or not usage.in_history)


# ---- disabling -------------------------------------------------------------------------------------------------------


def fill_with_jobs(level=LEVEL, **spec):
    store = Store(level, job_bytes_max=20_000)
    store.define("edited", **spec)
    store.change("edited", payload=bytes(2_000))
    names = ["edited"]
    while not isinstance(store.define(f"task-{len(names)}", payload=bytes(2_000), **spec), Rejected):
        names.append(f"task-{len(names)}")
    for name in names:
        job = store.machine.job("t", name)
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": job.settled_ms}
        store.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, next_due_ms=0, **at),)))
    return store, names


@pytest.mark.parametrize("lowered", [20_000, 1])
def test_full_store_disables_and_deletes_without_growing(lowered):
    store, names = fill_with_jobs()
    store.limit(job_bytes_max=lowered, jobs_max=1, occurrences_max=1)
    used = store.used
    for name in names * 2:
        assert store.change(name, enabled=False, description="more" * 200).reason is Reason.JOBS_FULL
        assert not isinstance(store.change(name, enabled=False), Rejected)
        assert store.machine.job("t", name).spec.is_disabled and store.used <= used
        assert store.change(name, enabled=True).reason is Reason.JOBS_FULL
    check_derived(store.machine)
    for name in names:
        assert not isinstance(store.do(c.DeleteJob(tenant="t", name=name, **WHO)), Rejected)


def test_disabling_needs_capacity_at_level_8():
    store, names = fill_with_jobs(level=8)
    assert store.change(names[1], enabled=False).reason is Reason.JOBS_FULL


def test_disabling_keeps_the_other_checks():
    store, names = fill_with_jobs(protected=True)
    assert store.change(names[1], AGENT, enabled=False).reason is Reason.JOB_PROTECTED
    spec = replace(store.machine.job("t", names[1]).spec, enabled=False)
    outdated = c.JobDefinition(tenant="t", name=names[1], spec=spec, expected_revision=7)
    assert store.do(c.ApplyJobs(jobs=(outdated,), actor="ann")).reason is Reason.JOB_REVISION_MISMATCH


def test_disabling_keeps_revisions_that_fit_or_await_approval():
    store = Store()
    store.define("fits")
    store.define("reviewed", approval=ApprovalPolicy(required=ApprovalCondition.AFTER_CHANGE))
    store.wait(0)
    for name in ("fits", "reviewed"):
        store.come_due(name)
        store.change(name, enabled=False)
        assert [each.revision for each in store.machine.job_revisions("t", name)] in ([1, 2], [2, 1])
        store.limit(job_bytes_max=1)
