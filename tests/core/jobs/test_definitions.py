"""An operator's edits and deletes outlast the restart of code that defines the job."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.specification import JobSpec, Retry, Schedule, ScheduleKind
from sidecar.core.kernel.results import JobDeleted, Reason
from tests.core.job_world import WHO, World

OLD = JobSpec(owner="old", runbook_url="https://a.example", schedule=Schedule(kind=ScheduleKind.MANUAL))
NEW = replace(OLD, owner="new", retry=Retry(attempts_max=7))
NEWEST = replace(NEW, owner="newest")


class Code(World):
    def send(self, spec, name="d", session=None, **options):
        self.last = session or self.join()
        return self.do(c.DefineJob(tenant="t", name=name, session=self.last, spec=spec, **options))

    def edit(self, spec):
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name="d", spec=spec),), actor="ann"))

    def delete(self, name="d", *, blocks=True):
        job = self.machine.job("t", name)
        settled = c.Settlement(
            tenant="t", name=name, revision=job.revision, settled_ms=job.settled_ms, through_ms=job.settled_ms,
            next_due_ms=0,
        )  # fmt: skip
        self.do(c.SettleDue(settlements=(settled,)))
        return self.do(c.DeleteJob(tenant="t", name=name, blocks_definitions=blocks, **WHO))

    @property
    def spec(self):
        job = self.machine.job("t", "d")
        return job and job.spec


@pytest.fixture
def world():
    """A rolling deploy: one replica with OLD, and the last one with NEW."""
    world = Code()
    world.send(OLD)
    world.send(NEW)
    return world


def test_rollback_survives_restart_of_replica_with_new_code(world):
    world.do(c.RollbackJob(tenant="t", name="d", to_revision=0, **WHO))
    world.leave(world.last)
    world.send(NEW)
    assert world.spec == OLD


@pytest.mark.gate
def test_operator_edit_persists_until_code_definition_changes(world):
    world.edit(replace(NEW, owner="ann"))
    world.leave(world.last)
    assert world.spec == replace(OLD, owner="ann")
    world.send(NEW)
    assert world.spec == replace(NEW, owner="ann")
    world.send(NEWEST)
    assert world.spec == NEWEST
    world.leave(world.last)
    assert world.spec == NEW


def test_deleted_job_is_not_recreated_until_its_code_changes(world):
    assert world.delete().definitions_blocked
    for spec in (OLD, NEW):
        assert world.send(spec, replaces=True).reason is Reason.JOB_DELETED
    assert world.spec is None
    world.send(NEWEST)
    world.send(NEW)
    assert world.spec == NEWEST


def test_job_reapplied_after_delete_is_not_overwritten_by_old_code(world):
    world.delete()
    world.edit(applied := replace(OLD, owner="ann"))
    world.send(OLD)
    world.send(NEW)
    assert world.spec == applied


def test_nonblocking_delete_lets_code_recreate_the_job(world):
    world.delete()
    world.edit(NEWEST)
    assert not world.delete(blocks=False).definitions_blocked
    world.send(OLD)
    assert world.spec == OLD


def test_the_oldest_tombstone_is_evicted():
    world = Code(c.Limits(jobs_max=2))
    for name in "abc":
        world.send(OLD, name, world.session)
        world.delete(name)
    assert world.send(OLD, "b").reason is Reason.JOB_DELETED
    world.send(OLD, "a")
    assert world.machine.job("t", "a")


def test_delete_counts_cancelled_and_interrupted_work():
    world = Code()
    for _ in range(3):
        world.trigger(payload=b"x")
    done = world.delete("j")
    assert isinstance(done, JobDeleted)
    assert (done.cancelled, done.interrupted, done.definitions_blocked) == (2, 1, False)
