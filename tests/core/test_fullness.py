"""A limit is nearly full before it rejects anything, and not while its entries give way."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.specification import Overlap, Schedule, ScheduleKind
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Rejected
from tests.core.derived import check_derived
from tests.core.job_specs import SPEC
from tests.core.job_world import EPOCH_MS, WHO, World


class Store(World):
    """Each method that adds an entry returns its result. With ``finish``, the entry can then give way."""

    def __init__(self, kind, size, as_quota=False, level=LEVEL):
        limits = c.Limits() if as_quota else c.Limits(**{f"{kind}_max": size})
        super().__init__(limits, level, overlap=Overlap.ALLOW, concurrent_max=100)
        self.kind = kind
        self.serve(self.session, jobs=("j", "r*"), slots=100, plain_keys=True)
        if as_quota:
            self.do(c.SetQuotas(tenant="t", most=((kind, size),), **WHO))

    def do(self, command, by=None):
        self.now_ms += 10
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command, by=by))[0]

    @property
    def ratio(self):
        measured = self.machine.fullness(EPOCH_MS + self.now_ms)
        return max(each.used / each.limit for each in measured if each.kind == self.kind)

    def finish_runs(self, result=b""):
        for run in self.machine.session_runs(self.session):
            self.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token, result=result))

    def reminder(self, finish, **spec):
        name = f"r{self.now_ms}"
        at_ms = EPOCH_MS + self.now_ms + 15
        result = self.define(
            name, schedule=Schedule(kind=ScheduleKind.ONCE, at_ms=at_ms), remove_when_over=True, **spec
        )
        if job := self.machine.job("t", name):
            times = {"settled_ms": job.settled_ms, "through_ms": at_ms, "next_due_ms": 0, "due": (c.Due(due_ms=at_ms),)}
            self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, revision=1, **times),)))
        if finish:
            self.finish_runs()
        return result

    def protected_reminder(self, finish):
        return self.reminder(True, protected=not finish)

    def occurrence(self, finish):
        result = self.trigger(payload=bytes(5_000))
        if finish:
            self.finish_runs(bytes(5_000))
        return result

    def small_result(self, finish):
        result = self.trigger(payload=bytes(4_000))
        if finish:
            self.finish_runs(bytes(4_000))
        return result

    def retry_input(self, finish):
        result = self.trigger(payload=bytes(4_000))
        if finish:
            self.fail(retryable=False)
        return result

    def stored_step(self, finish):
        self.trigger()
        result = self.step("s", bytes(4_000))
        if finish:
            self.fail(retryable=False)
        return result

    def token(self, finish):
        about = {"tenant": "t", "name": f"k{self.now_ms}", "digest": self.now_ms.to_bytes(32), "role": c.Role.AGENT}
        result = self.do(c.CreateToken(**about, expires_after_ms=60_000, **WHO))
        self.now_ms += 60_000 * finish
        return result


CASES = [
    ("jobs", 20, Store.reminder),
    ("jobs", 20, Store.protected_reminder),
    ("occurrences", 20, Store.occurrence),
    ("job_bytes", 100_000, Store.occurrence),
    ("job_bytes", 100_000, Store.small_result),
    ("job_bytes", 100_000, Store.retry_input),
    ("step_bytes", 100_000, Store.stored_step),
]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "size", "add", "as_quota"),
    [*((*case, as_quota) for case in CASES for as_quota in (False, True)), ("tokens", 20, Store.token, True)],
)
def test_only_pinned_entries_fill_a_limit(kind, size, add, as_quota):
    store = Store(kind, size, as_quota)
    for _ in range(40):
        assert not isinstance(add(store, True), Rejected)
        assert store.ratio <= 0.05
    check_derived(store.machine)

    ratios = []
    while not isinstance(result := add(store, False), Rejected):
        ratios.append(store.ratio)
    assert result.reason.name.endswith("_FULL")
    assert ratios[-3] > 0.8 > ratios[-7]
    check_derived(store.machine)


def test_history_of_smaller_tenants_counts_at_level_10():
    store = Store("occurrences", 30, level=10)
    for tenant in "uv":
        store.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant=tenant, name="j", spec=SPEC),), actor="ann"))
        for _ in range(9):
            store.do(c.TriggerJob(tenant=tenant, name="j", **WHO))
        store.delete(tenant)
    assert store.ratio == 0
    for _ in range(12):
        assert store.ratio < 1 and not isinstance(store.trigger(), Rejected)
    assert store.ratio == 1 and isinstance(store.trigger(), Rejected)


@pytest.mark.parametrize("level", [6, LEVEL])
def test_large_results_give_way_to_definitions_or_count(level):
    store = Store("job_bytes", 100_000, level=level)
    for _ in range(30):
        store.occurrence(finish=True)
    large = c.JobDefinition(tenant="t", name="large", spec=replace(SPEC, payload=bytes(20_000)))
    command = c.ApplyJobs(jobs=(large,), actor="ann")
    by = c.Author(identity="ann", role=c.Role.ADMIN, address="", call="")
    is_full = level == 6
    assert (store.ratio > 0.8) == is_full
    assert isinstance(store.machine.find_rejection(command, by, {}), Rejected) == is_full
    assert isinstance(store.do(command), Rejected) == is_full
    check_derived(store.machine)


def test_definition_that_cannot_fit_drops_nothing():
    store = Store("job_bytes", 20_000)
    store.retry_input(finish=True)
    assert isinstance(store.define("large", payload=bytes(30_000)), Rejected)
    assert store.row.payload
