"""An occurrence that crashes its replicas is found and held, and nothing else is."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sidecar.core import commands as c
from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.runs import crashes
from sidecar.core.jobs.specification import Overlap
from tests.core.job_world import World
from tests.core.jobs.supervised import Supervised

HELD = (OccurrenceState.UNKNOWN, reasons.CRASHED, True)


def poisoned(replicas, kills_after_s=0.1, poisons=1, other_work_s=3, **options):
    fleet = Supervised(replicas, **options).stream(every_s=2, takes_s=other_work_s, for_s=200)
    for _ in range(poisons):
        fleet.after(10, fleet.add, kills_after_s, is_poison=True)
    return fleet


def summarize(fleet):
    """Return the crashes, the innocents that were given up, and the poisons that are held."""
    return fleet.crashes.total(), fleet.innocents_given_up, fleet.count_outcomes(of_poison=True)["held"]


# ---- whole fleets ----------------------------------------------------------------------------------------------------


@pytest.mark.gate
@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize(("kills_after_s", "other_work_s"), [(0.1, 3), (20, 30), (60, 3)])
def test_poison_is_held_after_five_crashes(replicas, kills_after_s, other_work_s):
    assert summarize(poisoned(replicas, kills_after_s, other_work_s=other_work_s).run()) == (5, 0, 1)


@pytest.mark.gate
def test_level_9_gives_up_after_ten_crashes():
    assert summarize(poisoned(3, level=9).run()) == (10, 0, 0)


@pytest.mark.parametrize("replicas", [1, 3])
def test_poison_in_idle_fleet_is_held(replicas):
    fleet = Supervised(replicas)
    fleet.add(0.1, is_poison=True)
    assert summarize(fleet.run()) == (5, 0, 1)


@pytest.mark.gate
@pytest.mark.parametrize(("level", "fewest_alive"), [(9, 0), (10, 1)])
def test_last_replica_outlives_a_slow_supervisor(level, fewest_alive):
    assert poisoned(3, restart_s=40, level=level).run().fewest_alive == fewest_alive


@pytest.mark.gate
@pytest.mark.parametrize("restart_s", [2, 14])
def test_first_retry_spares_the_second_of_two_replicas(restart_s):
    assert poisoned(2, restart_s=restart_s).run().fewest_alive == 1


@pytest.mark.slow
@pytest.mark.parametrize("kills_after_s", [0.1, 58])
def test_long_neighbours_are_cleared_in_batches(kills_after_s):
    fleet = poisoned(2, kills_after_s)
    for _ in range(100):
        fleet.after(9, fleet.add, 300)
    assert summarize(fleet.run()) == (5, 0, 1)


@pytest.mark.gate
def test_five_poisons_are_all_held():
    crashed, given_up, held = summarize(poisoned(3, poisons=5).run())
    assert (given_up, held) == (0, 5) and crashed <= 20


@pytest.mark.slow
def test_twins_agree_through_five_poisons():
    fleet = Supervised(3, with_twins=True).stream(every_s=4, takes_s=6, for_s=80)
    for _ in range(5):
        fleet.add(0.1, is_poison=True)
    assert summarize(fleet.run())[1:] == (0, 5)


@pytest.mark.slow
def test_bad_release_holds_nothing():
    fleet = Supervised(3).stream(every_s=2, takes_s=3, for_s=200)
    for at_s, is_broken in ((10, True), (130, False)):
        fleet.after(at_s, setattr, fleet, "is_broken", is_broken)
        fleet.after(at_s, fleet.deploy, 1)
    assert fleet.run().crashes.total() > 50 and not fleet.innocents_given_up


@pytest.mark.gate
@pytest.mark.parametrize("lives_s", [3, 20, 50])
def test_replicas_that_die_by_themselves_hold_nothing(lives_s):
    fleet = Supervised(3).stream(every_s=2, takes_s=0.5, for_s=6 * lives_s)
    fleet.add(300)
    for round_ in range(6):
        fleet.after(round_ * (lives_s + 2), fleet.deploy, lives_s / 3)
    assert not fleet.run().count_outcomes(of_poison=False)["held"]


@pytest.mark.slow
def test_five_kills_of_lone_replica_delay_little():
    fleet = Supervised(1)
    for _ in range(64):
        fleet.add(300)
    for index in range(5):
        fleet.after(2 + 4 * index, fleet.kill_busiest)
    assert not fleet.run().innocents_given_up
    assert max(fleet.ended_ms.values()) < (18 + 300 + 70) * 1_000


@pytest.mark.gate
def test_job_of_only_poison_can_pause_itself():
    fleet = Supervised(3)
    fleet.define(pause_after_failures=2)
    for _ in range(2):
        assert not fleet.machine.effective_switch("t", "j")
        fleet.add(0.1, is_poison=True)
        fleet.run()
    assert fleet.machine.effective_switch("t", "j").is_automatic


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(
    replicas=st.integers(2, 8),
    slots=st.sampled_from([4, 16, 64]),
    restart_s=st.floats(0.2, 40),
    other_work_s=st.floats(0.1, 5),
    long_runs=st.integers(0, 3),
    arrives_s=st.floats(0, 20),
    kills_after_s=st.floats(0.01, 60),
    variations=st.lists(st.floats(0.6, 1), min_size=1, max_size=5),
)
def test_any_poison_costs_five_crashes(
    replicas, slots, restart_s, other_work_s, long_runs, arrives_s, kills_after_s, variations
):
    fleet = Supervised(replicas, slots, restart_s).stream(every_s=4, takes_s=other_work_s, for_s=800)
    for _ in range(long_runs * replicas * slots // 16):
        fleet.after(arrives_s, fleet.add, 100)
    fleet.after(arrives_s, fleet.add, *(kills_after_s * each for each in variations), is_poison=True)
    assert summarize(fleet.run()) == (5, 0, 1)
    assert fleet.fewest_alive or (replicas == 2 and restart_s * 1_000 > crashes.FIRST_WAIT_MS)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    replicas=st.integers(1, 9),
    slots=st.sampled_from([1, 4, 16]),
    restart_s=st.floats(0.2, 40),
    every_s=st.floats(0.1, 60),
    long_runs=st.integers(1, 10),
    evictions=st.lists(st.floats(0, 100), max_size=4),
    is_deploy=st.booleans(),
)
def test_no_deploy_or_eviction_holds_anything(replicas, slots, restart_s, every_s, long_runs, evictions, is_deploy):
    fleet = Supervised(replicas, slots, restart_s).stream(every_s=10, takes_s=1, for_s=200)
    for _ in range(long_runs):
        fleet.add(300)
    if is_deploy:
        fleet.after(5, fleet.deploy, every_s)
    else:
        for at_s in evictions:
            fleet.after(at_s, fleet.kill_busiest)
    assert not fleet.run().innocents_given_up


# ---- one occurrence, with twins after each command -------------------------------------------------------------------


class Suspect(World):
    """One trigger, and replicas that the test starts and kills."""

    def __init__(self, level=10, replicas=0, **spec):
        super().__init__(level=level, **spec)
        self.leave()
        self.replicas = [self.start() for _ in range(replicas)]
        self.trigger()

    def start(self):
        about = {"ttl_ms": 3_600_000, "disconnect_grace_ms": 0, "connection": "c", "node": "n1"}
        self.session = self.do(c.OpenSession(tenant="t", suffix="x", **about)).session
        self.serve(self.session, plain_keys=True, follows_paths=True)
        return self.session

    def wait_for_run(self):
        """Return the seconds until the occurrence runs."""
        start_ms = self.now_ms
        while not self.row.run:
            self.wait(self.machine.next_deadline_ms() - self.now_ms)
        return (self.now_ms - start_ms) // 1_000

    def kill(self):
        self.do(c.DetachSession(session=self.holder["session"], connection="c"))

    def crash(self, times):
        for _ in range(times):
            self.start()
            self.wait_for_run()
            self.kill()
        return self

    def on_last_trial(self):
        self.crash(4).start()
        self.wait_for_run()
        assert self.row.steps[-1].cause == crashes.LAST_TRIAL
        return self


@pytest.mark.gate
def test_failover_is_immediate_and_last_replica_waits_a_minute():
    world = Suspect()
    for _ in range(3):
        world.start()
    world.wait(10)
    world.kill()
    assert world.row.run
    world.kill()
    assert 60 <= world.wait_for_run() <= 61


@pytest.mark.parametrize(("is_leading", "delay_s"), [(False, 0), (True, 15)])
def test_failover_to_last_replica_waits_only_for_other_work(is_leading, delay_s):
    world = Suspect(replicas=2)
    if is_leading:
        for session in world.replicas:
            world.do(c.AcquireLease(tenant="t", name=session, session=session))
    world.kill()
    assert delay_s <= world.wait_for_run() <= delay_s + is_leading


@pytest.mark.gate
@pytest.mark.parametrize("retry", [World.retry, World.resume])
def test_retry_of_held_occurrence_counts_afresh(retry):
    world = Suspect().crash(5)
    assert world.outcome == HELD
    retry(world)
    assert not world.crash(4).row.held
    assert world.crash(1).outcome == HELD


@pytest.mark.gate
@pytest.mark.parametrize(
    "relief",
    [
        pytest.param(lambda world: world.step("a", b""), id="progress"),
        pytest.param(lambda world: world.wait(crashes.TRIAL_MIN_MS), id="survival"),
        pytest.param(lambda world: world.fail(not_now=True, retry_after_ms=1_000), id="deferral"),
    ],
)
def test_sign_of_life_resets_the_count(relief):
    world = Suspect().on_last_trial()
    relief(world)
    world.wait_for_run()
    world.kill()
    assert not world.row.held and not world.crash(3).row.held


@pytest.mark.gate
def test_suspect_is_named_until_it_outlives_its_trial():
    world = Suspect().on_last_trial()
    job = world.machine.job("t", "j")
    assert world.machine.crashing(job) == world.row
    world.wait(crashes.TRIAL_MIN_MS)
    assert world.machine.crashing(job) is None


@pytest.mark.gate
def test_closed_session_proves_nothing():
    world = Suspect().on_last_trial()
    world.leave()
    assert world.row.state is OccurrenceState.RETRYING


@pytest.mark.gate
def test_pause_stops_the_crashes_and_keeps_their_count():
    world = Suspect().crash(4)
    switch = world.switch(c.SwitchMode.PAUSE)
    world.start()
    world.wait(3_000_000)
    assert world.row.attempt == 4
    world.clear(switch)
    world.kill()
    assert world.outcome == HELD


@pytest.mark.gate
def test_restore_during_last_trial_is_no_crash():
    world = Suspect().on_last_trial()
    world.restore()
    assert world.outcome == (OccurrenceState.UNKNOWN, "restored", True)


@pytest.mark.gate
def test_crashes_before_an_upgrade_count():
    world = Suspect(level=9).crash(4)
    world.upgrade(10)
    assert world.crash(1).outcome == HELD


@pytest.mark.gate
def test_held_occurrence_blocks_no_other():
    world = Suspect(overlap=Overlap.SKIP).crash(5)
    world.start()
    world.trigger()
    assert world.row.run


@pytest.mark.gate
def test_polling_session_gets_last_trial_once_it_has_lasted():
    world = Suspect().crash(4)
    world.wait(world.row.ready_ms - world.now_ms)
    about = {"ttl_ms": 3_600_000, "disconnect_grace_ms": 0, "connection": "c", "node": "n1"}
    session = world.do(c.OpenSession(tenant="t", suffix="x", **about)).session
    claim = c.ClaimRun(tenant="t", session=session, jobs=("j",))
    assert not world.do(claim).run
    world.wait(10_000)
    assert world.do(claim).run
    world.kill()
    assert world.outcome == HELD
