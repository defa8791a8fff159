"""Worker groups, and the assignment of many occurrences at once."""

from __future__ import annotations

from itertools import pairwise
from unittest import mock

import msgspec
import pytest

from sidecar.core import commands as c
from sidecar.core.jobs import specification as s
from sidecar.core.jobs.runs import assignment
from sidecar.core.jobs.runs.groups import Groups
from sidecar.core.kernel import results
from sidecar.core.machine import Machine
from tests.core.derived import check_derived, restored
from tests.core.job_specs import SPEC
from tests.core.job_world import WHO, World


def test_worker_groups_match_jobs_by_name_or_prefix_within_tenant() -> None:
    groups = Groups()
    keys = [("t", ("a/x", "b*")), ("t", ("*",)), ("t", ("a*", "a/x")), ("u", ("*",)), ("t", ("ab*",))]
    for key in keys:
        groups.add(key)
    found = {job: sorted(group.key for group in groups.serving("t", job)) for job in ("a/x", "b", "abc", "c")}
    assert found == {
        "a/x": sorted([keys[0], keys[1], keys[2]]),
        "b": sorted([keys[0], keys[1]]),
        "abc": sorted([keys[1], keys[2], keys[4]]),
        "c": [keys[1]],
    }
    for key in keys:
        groups.remove(key)
    assert groups.serving("t", "abc") == []
    assert (groups._exact, groups._prefix, groups._lengths) == ({}, {}, {})


@pytest.mark.gate
def test_burst_starts_in_order_at_rate_limit_across_restore() -> None:
    machine = Machine(c.Limits(starts_per_second_max=50))
    names = [f"job-{number:03}" for number in range(300)]

    def apply(now_ms: int, command: c.Command) -> results.Result:
        return machine.apply(c.Stamp(now_ms, 1_000_000 + now_ms), c.Request(command=command))[0]

    spec = msgspec.structs.replace(SPEC, schedule=s.Schedule(kind=s.ScheduleKind.INTERVAL, interval_ms=60_000))
    definitions = [
        c.JobDefinition(tenant="t", name=name, spec=msgspec.structs.replace(spec, priority=number % 3))
        for number, name in enumerate(names)
    ]
    apply(0, c.ApplyJobs(jobs=tuple(definitions), actor="ann"))
    for suffix in ("a", "b"):
        opened = apply(0, c.OpenSession(tenant="t", suffix=suffix, ttl_ms=3_600_000, connection="c"))
        assert isinstance(opened, results.SessionOpened)
        apply(0, c.ServeJobs(tenant="t", session=opened.session, jobs=("job-*",), slots=1_000))
    due = c.Due(1_000_500)
    settlements = tuple(
        c.Settlement(
            tenant="t", name=name, revision=1, settled_ms=1_000_000, through_ms=1_001_000, next_due_ms=0, due=(due,)
        )
        for name in names
    )
    apply(1_000, c.SettleDue(settlements=settlements))
    while machine.counts()["pending"]:
        machine = restored(machine)
        next_ms = machine.next_deadline_ms()
        assert next_ms is not None
        apply(next_ms, c.Tick())
    runs = machine.runs("t", "", 0, 1_000)
    assert sorted(run.job for run in runs) == names
    started = [run.started_ms for run in runs]
    assert all(later - earlier >= 1_000 for earlier, later in zip(started, started[50:], strict=False))
    assert started[-1] <= 1_000 + 6 * 1_100
    ranks = [(-definitions[int(run.job[4:])].spec.priority, run.job) for run in runs]
    assert all(before < after for before, after in pairwise(ranks))
    of_session = {run.session: len(machine.session_runs(run.session)) for run in runs}
    assert sorted(of_session.values()) == [150, 150]
    check_derived(machine)


def test_work_per_run_start_does_not_grow_with_waiting_tenants() -> None:
    machine = Machine(c.Limits(starts_per_second_max=100_000))

    def apply(command: c.Command) -> results.Result:
        return machine.apply(c.Stamp(1_000, 1_001_000), c.Request(command=command))[0]

    apply(c.SetLevel(level=2, release="0.2.0", actor="ann"))
    tenants = [f"t{number:03}" for number in range(200)]
    jobs = [(tenant, name) for tenant in tenants for name in ("a", "b")]
    apply(c.ApplyJobs(jobs=tuple(c.JobDefinition(tenant=t, name=name, spec=SPEC) for t, name in jobs), actor="ann"))
    for tenant in tenants:
        opened = apply(c.OpenSession(tenant=tenant, suffix="w", connection="c"))
        assert isinstance(opened, results.SessionOpened)
        apply(c.ServeJobs(tenant=tenant, session=opened.session, jobs=("*",), slots=1))
    rank = machine._tenants.rank
    asked = []

    def counted(tenant):
        asked.append(tenant)
        return rank(tenant)

    machine._workers.assignment._rank = counted
    settlements = tuple(
        c.Settlement(
            tenant=tenant,
            name=name,
            revision=1,
            settled_ms=1_001_000,
            through_ms=1_001_001,
            next_due_ms=0,
            due=(c.Due(1_001_001),),
        )
        for tenant, name in jobs
    )
    apply(c.SettleDue(settlements=settlements))
    assert machine.counts()["runs"] == len(tenants)
    assert len(asked) < 10 * len(tenants)


class Backlog(World):
    """Jobs with one-letter names, which share one slot."""

    def __init__(self, names, level=5):
        super().__init__(level=level)
        self.queue(names)
        self.serve(self.session, jobs=("*",), plain_keys=True)

    def queue(self, names, **spec):
        for name in names:
            if self.machine.job("t", name) is None:
                self.define(name, overlap=s.Overlap.ALLOW, concurrent_max=9, **spec)
            self.do(c.TriggerJob(tenant="t", name=name, payload=b"x", **WHO))

    def finish(self, count=1):
        order = ""
        for _ in range(count):
            run = self.machine.runs("t", "", 0, 1)[0]
            self.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token))
            order += run.job
        return order


@pytest.mark.gate
@pytest.mark.parametrize(("level", "order"), [(4, "aaabbc"), (5, "abcaba")])
@pytest.mark.parametrize("slots", [1, 9])
def test_jobs_of_equal_priority_alternate(level, order, slots):
    world = Backlog("aaabbc", level)
    world.serve(world.session, jobs=("*",), slots=slots, plain_keys=True)
    assert world.finish(6) == order


def test_priority_precedes_rotation():
    world = Backlog("aa")
    world.queue("bb", priority=1)
    assert world.finish(4) == "abba"


def test_new_jobs_do_not_starve_an_old_one():
    world = Backlog("aa")
    world.queue("bc")
    assert world.finish(4) == "aabc"


def test_rotation_starts_with_the_upgrade():
    world = Backlog("aaaab", level=4)
    world.upgrade(5)
    assert world.finish(5) == "aabaa"


def test_work_per_start_does_not_grow_with_the_backlog():
    class Unchecked(Backlog):
        def do(self, command, by=None):
            self.now_ms += 100
            return self.machine.apply(c.Stamp(self.now_ms, self.now_ms), c.Request(command=command))[0]

    def count_heads(names):
        world = Unchecked(names)
        with mock.patch.object(assignment, "_head_of", wraps=assignment._head_of) as head_of:
            world.finish(10)
        return head_of.call_count

    assert count_heads("ab" * 400) == count_heads("ab" * 10)
