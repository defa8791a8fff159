"""Random loads at feature levels 6 and 7. Level 7 accepts what level 6 accepts, and forgets no record sooner."""

import random
from collections import Counter

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.record_rows import Record
from sidecar.core.coordination.records import RECORDS
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.levels import RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from tests.core.derived import check_derived
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO

TENANTS = ("tickets", "calls")
DECORATED = c.Placement(decorated=True)
PLACEMENTS = (*[DECORATED] * 12, c.Placement(), c.Placement(decorated=True, job_scope=True))


class Load:
    """Applies each command at level 6, and also at level 7 if it was accepted. Bursts fill the store to its limit."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        rows, size = rng.choice([(80, 10**7), (10**5, 120_000), (120, 100_000)])
        self.limits = c.Limits(records_max=rows, record_bytes_max=size)
        self.old, self.new = Machine(self.limits), Machine(self.limits)
        self.now_ms = 0
        self.seen = Counter()
        self.twin_keys = {}
        for machine, level in ((self.old, 6), (self.new, 7)):
            self.apply(machine, c.SetLevel(level=level, release=RELEASES[level], actor="ann"))
        manual = Schedule(kind=ScheduleKind.MANUAL)
        spec = JobSpec(owner="a", runbook_url="https://a.example", schedule=manual, history_count=rng.choice((1, 50)))
        self.do(c.SetClusterName(cluster="test"))
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="tickets", name="j", spec=spec),), actor="ann"))
        quota = rng.choice([(), (("records", 8),), (("record_bytes", 12_000),)])
        self.do(c.SetQuotas(tenant=rng.choice((*TENANTS, "calls")), most=quota, **WHO))

    def apply(self, machine, command):
        return machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command))[0]

    def do(self, old, new=None):
        """Return both results, or None. The commands differ where they contain an id that derives from a revision."""
        self.now_ms += 1
        before = self.apply(self.old, old)
        if isinstance(before, Rejected):
            assert before.reason.name == "RECORDS_FULL", before
            self.seen["full"] += 1
            self.apply(self.new, c.Tick())
            return None
        after = self.apply(self.new, new or old)
        assert not isinstance(after, Rejected), f"only level 7 rejects: {after}"
        return before, after

    def write(self, tenant, sessions, keys, placement=c.NO_PLACEMENT):
        rng = self.rng
        both = [{"tenant": tenant, "session": session, "key": key} for session, key in zip(sessions, keys, strict=True)]
        retention = {"keep_long": True} if rng.random() < 0.95 else {"retention_ms": rng.choice((1, 30)) * DAY_MS}
        self.twin_keys[keys[0]] = keys[1]
        if not self.do(*(c.BeginRecord(**each, **retention, placement=placement) for each in both)):
            return False
        result = bytes(rng.choice((0, 0, 1_000, 6_000)))
        if rng.random() < 0.05 or not self.do(*(c.CompleteRecord(**each, attempt=1, result=result) for each in both)):
            self.do(*(c.FailRecord(**each, attempt=1, retryable=True) for each in both))
        return True

    def call(self, sessions):
        return self.write("calls", sessions, [f"call-{self.now_ms}"] * 2)

    def ticket(self, sessions):
        if not self.do(c.TriggerJob(tenant="tickets", name="j", key=f"ticket-{self.now_ms}", **WHO)):
            return False
        self.do(*(c.ClaimRun(tenant="tickets", session=each, jobs=("j",)) for each in sessions))
        runs = [*self.old.session_runs(sessions[0]), *self.new.session_runs(sessions[1])]
        for _ in range(self.rng.randint(2, 6)):
            keys = [f"{self.old.idempotency_key(run)}-{self.now_ms}" for run in runs]
            self.write("tickets", sessions, keys, self.rng.choice(PLACEMENTS))
        holders = [{"tenant": run.tenant, "session": run.session, "run": run.run, "token": run.token} for run in runs]
        if self.rng.random() < 0.05:
            return self.do(*(c.FailRun(**each, error="no", retryable=False) for each in holders))
        return self.do(*(c.CompleteRun(**each) for each in holders))

    def run(self):
        for _ in range(40):
            self.now_ms += self.rng.choice((DAY_MS // 3, DAY_MS, 2 * DAY_MS, 6 * DAY_MS)) + self.rng.randrange(10**6)
            self.do(c.Tick())
            for tenant, work in zip(TENANTS, (self.ticket, self.call), strict=True):
                opened = self.do(c.OpenSession(tenant=tenant, suffix="x", ttl_ms=60_000, connection="c", node="n1"))
                for _ in range(self.rng.choice((0, 0, 1, 1, 1, 2, 2, 3, 1_000))):
                    if not work([each.session for each in opened]):
                        break
            self.compare()
        check_derived(self.new)
        return self.seen

    def compare(self):
        old, new = (machine.collect_state()[RECORDS] for machine in (self.old, self.new))
        for record in old:
            twin = self.new.record(record.tenant, self.twin_keys.get(record.key, record.key))
            assert twin is not None and twin.expires_ms >= record.expires_ms, f"level 7 forgets {record.key} sooner"
        assert len(new) - len(old) <= self.limits.records_max // 4
        extra_bytes = sum(len(each.result) for each in new) - sum(len(each.result) for each in old)
        assert extra_bytes <= self.limits.record_bytes_max // 4 + 6_000
        self.seen["kept longer"] += len(new) - len(old)


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 60), marks=pytest.mark.slow)], ids=["few", "many"])
def test_load_that_fits_level_6_fits(seeds):
    seen = sum((Load(seed).run() for seed in seeds), Counter())
    assert seen["full"] and seen["kept longer"]


def test_loads_detect_counted_extensions(monkeypatch):
    monkeypatch.setattr(Record, "is_counted", True)
    with pytest.raises(AssertionError, match="only level 7 rejects"):
        for seed in range(4):
            Load(seed).run()
