"""Whose steps give way in a full step store. `World` repeats every command on a copy loaded from a snapshot."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.specification import JobSpec, Overlap, Schedule, ScheduleKind
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.results import Done, Reason
from tests.core.job_world import WHO, World

RESULT = b"x" * 9_700  # With its overhead, such a step takes a tenth of the store.
MANUAL = Schedule(kind=ScheduleKind.MANUAL)
SPEC = JobSpec(owner="a", runbook_url="https://a.example", schedule=MANUAL, overlap=Overlap.ALLOW, concurrent_max=99)


class Store(World):
    def __init__(self, level=4):
        super().__init__(replace(c.Limits(), step_bytes_max=100_000), level=level)
        self.level = level
        self.sessions = {}

    def start(self, job, steps=1, tenant="t"):
        """Start an occurrence that tries to store ``steps`` results, and return its run."""
        if (tenant, job) not in self.sessions:
            self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant=tenant, name=job, spec=SPEC),), actor="ann"))
            opening = c.OpenSession(tenant=tenant, suffix="x", ttl_ms=field_bounds.TTL_MAX_MS, connection="c", node="n")
            session = self.sessions[tenant, job] = self.do(opening).session
            self.serve(session, tenant=tenant, jobs=(job,), slots=99, plain_keys=True, follows_paths=self.level >= 4)
        created = self.do(c.TriggerJob(tenant=tenant, name=job, **WHO))
        run = self.machine.run(self.machine.occurrence(tenant, job, created.due_ms, created.sequence).run)
        self.saved = [
            self.do(c.SaveStep(**holder(run), key=f"s{n}", name="draft", result=RESULT)) for n in range(steps)
        ]
        return run

    def failed(self, job, steps=1, tenant="t", held=False):
        run = self.start(job, steps, tenant)
        if held:
            effect = {"tenant": tenant, "key": f"{self.machine.idempotency_key(run)}-mail", "session": run.session}
            self.do(c.BeginRecord(**effect, owner_loss=c.OwnerLoss.UNKNOWN))
            self.do(c.FailRecord(**effect, attempt=1, retryable=False, in_doubt=True))
        self.do(c.FailRun(**holder(run), error="no", retryable=False))
        return run

    def kept(self, *runs):
        return [len(self.machine.steps_of(run)) for run in runs]


def holder(run):
    return {"tenant": run.tenant, "session": run.session, "run": run.run, "token": run.token}


@pytest.mark.gate
@pytest.mark.parametrize(("level", "kept"), [(3, [1, *[1] * 9, 0]), (4, [1, 0, 0, *[1] * 7, 2])])
def test_largest_failing_job_gives_way_oldest_first(level, kept):
    store = Store(level)
    runs = [store.failed("quiet"), *(store.failed("noisy") for _ in range(9)), store.start("healthy", 2)]
    assert store.kept(*runs) == kept


@pytest.mark.gate
def test_held_results_go_last_and_effects_stay():
    store = Store()
    held = store.failed("a", 4, held=True)
    failed = store.failed("b", 2)
    running = store.start("c", 3)
    assert store.kept(held, failed, running, store.start("d", 3)) == [4, 0, 3, 3]
    assert store.kept(held, running, store.start("e", 2)) == [0, 3, 2]
    assert (store.machine.loss_of(progress_key(held)).count, store.machine.effect_counts(held)) == (4, (1, 1))


@pytest.mark.gate
@pytest.mark.parametrize(("occurrences", "steps"), [(1, 9), (9, 1)])
def test_unfinished_work_leaves_space_for_other_jobs(occurrences, steps):
    store = Store()
    held = store.failed("quiet", held=True)
    runs = [store.start("runaway", steps) for _ in range(occurrences)]
    assert store.saved[-1].reason is Reason.STEPS_FULL and "of which this job has 69" in store.saved[-1].message
    assert (sum(store.kept(*runs)), store.kept(held, store.start("healthy"))) == (7, [1, 1])


@pytest.mark.gate
def test_results_that_never_fitted_are_counted_once():
    store = Store()
    store.start("runaway", 7)
    run = store.start("runaway", 0)
    for _ in range(2):
        for name in ("draft", "draft", "search"):
            marker = c.SaveStep(**holder(run), key=f"k{store.now_ms}", name=name, not_stored="full", detail="x" * 250)
            store.do(marker)
        loss = store.machine.loss_of(progress_key(run))
        assert (loss.count, loss.names) == (3, ("draft", "search"))
        store.do(c.FailRun(**holder(run), error="no", retryable=True))
        store.wait(60_000)
        run = store.machine.run(store.machine.occurrence("t", "runaway", run.due_ms, run.sequence).run)


@pytest.mark.gate
def test_deleted_job_gives_up_even_held_results():
    store = Store()
    runs = [store.failed("gone", 5, held=True), store.failed("gone", 5)]
    store.delete(name="gone")
    assert store.kept(*runs, store.start("healthy", 7)) == [0, 0, 7]


@pytest.mark.gate
def test_tenant_never_evicts_a_smaller_tenant():
    store = Store()
    small = store.failed("a", 4, tenant="small")
    large = [store.start(job, 4, tenant="large") for job in "bc"]
    assert store.kept(small, *large) == [4, 4, 2]
    # The largest tenant has nothing to give, so the next one does.
    assert store.kept(small, store.start("d", tenant="new")) == [0, 1]


@pytest.mark.gate
def test_quota_evicts_only_the_tenants_own_results():
    store = Store()
    store.do(c.SetQuotas(tenant="t", most=(("step_bytes", 20_000),), **WHO))
    other = store.failed("a", 7, tenant="other")
    own = store.failed("b")
    assert store.kept(other, own, store.failed("b"), store.start("c")) == [7, 0, 1, 1]


@pytest.mark.gate
def test_retried_occurrence_is_protected_again():
    store = Store()
    retried = store.failed("a", 4)
    other = store.failed("a", 4)
    store.do(c.RetryOccurrence(tenant="t", job="a", due_ms=retried.due_ms, sequence=retried.sequence, **WHO))
    assert store.kept(retried, other, store.start("b", 3)) == [4, 0, 3]


def test_evicted_occurrence_waits_for_path_following_client():
    world = World(replace(c.Limits(), step_bytes_max=15_000), level=4)
    evicted = world.trigger()
    world.step("draft", RESULT)
    world.effect("mail")
    world.fail(retryable=False)
    world.trigger()
    assert isinstance(world.step("draft", RESULT), Done)
    world.complete()
    world.serve(world.session, plain_keys=True, follows_paths=False)
    world.created = evicted
    world.retry()
    assert world.row.needs_paths and not world.row.run
    world.serve(world.session, plain_keys=True, follows_paths=True)
    world.complete()
    assert world.machine.loss_of(progress_key(world.row)) is None
