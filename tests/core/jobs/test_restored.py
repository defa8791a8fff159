"""Whatever a state holds, a new cluster can begin with it. restored.txt has the rules, one by one."""

from __future__ import annotations

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.restored import Restored, next_safe_value
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.kernel.results import BeginOutcome
from sidecar.core.machine import Machine
from tests.core.derived import check_derived, restored
from tests.core.history import random_history, random_job_history
from tests.core.job_world import DAY_MS, World
from tests.core.jobs.test_accepted_work import ONE_SHOT, settle_one_shot


@pytest.mark.slow
@pytest.mark.parametrize("history", [random_history, random_job_history])
@pytest.mark.parametrize("seed", range(6))
def test_any_state_can_be_restored_into_new_cluster(history: object, seed: int) -> None:
    machine = Machine()
    assert callable(history)
    for stamp, request in history(seed, 700):
        machine.apply(stamp, request)
    raised = c.SetLevel(level=2, release="0.2.0", actor="ann")
    machine.apply(machine.stamp, c.Request(command=raised))
    before = (machine.last_token, machine.revision, machine.kill_epoch)
    machine.mark_restored(Restored("ann", "restored"))
    machine = restored(machine)
    wall_ms = machine.stamp.wall_ms + DAY_MS
    _, events = machine.apply(c.Stamp(machine.stamp.cluster_ms, wall_ms), c.Request(command=c.Tick()))
    check_derived(machine)
    counts = machine.counts()
    assert (counts["sessions"], counts["holders"], counts["waiters"], counts["runs"], counts["pending"]) == (0,) * 5
    assert all(wall_ms * 1_000 <= now < 2**53 for now in (machine.last_token, machine.revision, machine.kill_epoch))
    assert max(before) < machine.first_revision() == events[0].revision
    open_states = (OccurrenceState.PENDING, OccurrenceState.RUNNING, OccurrenceState.RETRYING)
    for job in machine.all_jobs():
        assert all(row.state not in open_states for row in machine.occurrences(job.tenant, job.name, None, 1_000))
    again = restored(machine)
    assert again.digest() == machine.digest()


def test_first_token_after_restore_exceeds_all_earlier_ones() -> None:
    year_ms = 365 * DAY_MS
    per_ms = 999
    first = 0
    wall_ms = 57 * year_ms
    for gap_ms in (1, 1_000, DAY_MS, year_ms):
        reached = first + gap_ms * per_ms  # since its begin, as fast as it can
        wall_ms += gap_ms
        first = next_safe_value(reached, wall_ms)
        assert first > reached
        assert next_safe_value(0, wall_ms) == first  # also from a backup of long ago
    assert next_safe_value(0, 10**15) < 2**53


def test_cluster_identity_changes_only_on_restore() -> None:
    machine = Machine()

    def identify(identity: str) -> str:
        machine.apply(machine.stamp, c.Request(command=c.SetClusterIdentity(identity=identity)))
        return restored(machine).cluster_identity

    machine.apply(machine.stamp, c.Request(command=c.SetLevel(level=3, release="0.3.0", actor="ann")))
    assert [identify("a"), identify("a"), identify("b")] == ["a", "a", "a"]
    machine.mark_restored(Restored("ann", "restored"))
    assert restored(machine).cluster_identity == ""
    assert [identify("c"), identify("d")] == ["c", "c"]


def resume_fleet(world):
    world.clear(world.machine.effective_switch("t", "j").switch, tenant="")


def test_effect_rejected_before_the_backup_is_in_doubt():
    world = World()
    world.trigger()
    about = {"tenant": "t", "key": world.key("ann"), "session": world.session}
    world.do(c.FailRecord(**about, attempt=world.begin("ann").attempt, retryable=True))
    world.restore()  # The old cluster may have tried it again.
    world.retry()
    resume_fleet(world)
    assert world.begin("ann").outcome is BeginOutcome.UNKNOWN
    world.settle("ann")
    assert world.begin("ann").outcome is BeginOutcome.NEW


def test_occurrence_due_between_backup_and_restore_has_doubts():
    world = World(schedule=ONE_SHOT)
    world.wait(20_000)
    world.restore()
    resume_fleet(world)
    settle_one_shot(world)
    assert world.row.due_ms < world.machine._restoration.wall_ms < world.row.created_wall_ms
    assert world.begin("ann").outcome is BeginOutcome.UNKNOWN
