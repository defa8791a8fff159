"""The counts of each job's workers, which reads share until the next apply."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.reasons import WaitCause
from sidecar.core.jobs.specification import Canary, JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.machine import Machine
from tests.core.job_world import WHO, World
from tests.support.call_counts import count_lines

MANUAL = {"owner": "a", "runbook_url": "https://a.example", "schedule": Schedule(kind=ScheduleKind.MANUAL)}


def join(world, jobs, slots, **about):
    session = world.do(c.OpenSession(tenant="t", suffix="x", connection="c", node="n2", **about)).session
    world.serve(session, jobs=jobs, slots=slots)
    return session


def test_counts_follow_each_apply():
    world = World(level=LEVEL)
    other = join(world, ("*",), 3)

    def count():
        return world.machine.job_counts("t", "j")[2:]

    assert count() == (2, 4)
    world.trigger()
    assert count() == (2, 3)
    world.do(c.SetUnreachableNodes(nodes=("n1", "n2")))  # This emits no event, so the revision stays.
    assert count() == (0, 0)
    world.do(c.SetUnreachableNodes(nodes=()))
    world.leave()
    world.serve(other, jobs=("*",), slots=0)
    assert count() == (0, 0) and world.machine.is_served(world.machine.job("t", "j"))
    world.leave(other)
    assert not world.machine.is_served(world.machine.job("t", "j"))


def test_jobs_of_one_group_keep_their_own_selectors():
    world = World(level=LEVEL)
    join(world, ("s*",), 1, host="a", labels=(("zone", "east"),))
    join(world, ("s*",), 2, host="b", labels=(("zone", "east"),))
    join(world, ("*",), 4, host="b")
    expected = {
        (): (3, 7),
        (("host", ("b",)),): (2, 6),
        (("host", ("a", "b", "c")),): (3, 7),
        (("host", ("b",)), ("zone", ("east",))): (1, 2),
        (("zone", ("west",)),): (0, 0),
    }
    for number, selector in enumerate(expected):
        world.define(f"s{number}", selector=selector)
    assert [world.machine.job_counts("t", f"s{number}")[2:] for number in range(5)] == list(expected.values())


def test_canary_occurrence_lacks_a_worker_beside_other_workers():
    world = World(level=LEVEL, canary=Canary(percent=99, label="ring", value="1"))
    world.trigger()
    assert world.row.canary and world.machine.count_workers(world.machine.job("t", "j")) == 1
    assert world.machine.waits_for(world.row).cause is WaitCause.NO_WORKER


def count_listing(size, by_host):
    """Count the lines that describe ``size`` waiting jobs, all of which as many workers serve."""
    machine = Machine()

    def do(command):
        return machine.apply(c.Stamp(1, 1), c.Request(command=command))[0]

    do(c.SetLevel(level=LEVEL, release="test", actor="ann"))
    for number in range(size):
        spec = JobSpec(**MANUAL, selector=(("host", (f"h{number}",)),) if by_host else ())
        do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=f"j{number}", spec=spec),), actor="ann"))
        session = do(c.OpenSession(tenant="t", suffix="x", connection="c", node="n1", host=f"h{number}")).session
        do(c.ServeJobs(tenant="t", session=session, jobs=("j*",), slots=1, plain_keys=True, follows_paths=True))
        do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=f"jw{number}", spec=spec),), actor="ann"))
    for prefix in ("j", "jw"):  # The first jobs keep the others waiting.
        for number in range(size):
            do(c.TriggerJob(tenant="t", name=f"{prefix}{number}", **WHO))

    def describe():
        for job in machine.jobs("t", "jw", "", size):
            assert machine.job_counts("t", job.name)[2] == (1 if by_host else size) and machine.is_served(job)
            assert machine.waits_for(machine.first_waiting("t", job.name)).cause is not WaitCause.NO_WORKER

    return count_lines(describe)


@pytest.mark.parametrize("by_host", [False, True], ids=["alike", "by host"])
def test_listing_costs_jobs_plus_workers(by_host):
    assert count_listing(80, by_host) <= 4 * count_listing(20, by_host)
