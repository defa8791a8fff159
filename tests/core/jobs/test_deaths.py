"""Replicas that die in their runs, and the occurrences that keep losing them."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.runs import deaths
from sidecar.core.jobs.specification import Retry
from tests.core.job_world import World


class Crashes(World):
    def __init__(self, level=7):
        super().__init__(level=level, retry=Retry(max_ms=1_000))
        self.leave()
        self.trigger()

    def start(self, agent="app", host="h1"):
        self.wait(2_000)
        about = {"agent": agent, "host": host, "labels": (("pid", "7"),), "ttl_ms": 600_000, "disconnect_grace_ms": 0}
        self.session = self.do(c.OpenSession(tenant="t", suffix="x", connection="c", node="n1", **about)).session
        self.serve(self.session, plain_keys=True, follows_paths=True)

    def kill(self):
        self.do(c.DetachSession(session=self.session, connection="c"))

    def crash(self, times, **who):
        for _ in range(times):
            self.start(**who)
            self.kill()
        return self

    def dying(self, tenant="t"):
        return [row.agent for row in self.machine.dying_agents((tenant,), self.now_ms)]

    @property
    def losing(self):
        return self.machine.most_lost(self.machine.job("t", "j")) == self.row


@pytest.mark.gate
def test_third_death_names_the_agent_for_15_minutes():
    world = Crashes().crash(2)
    assert not world.dying()
    assert (world.crash(1, host="h2").dying(), world.dying("u")) == (["app"], [])
    world.wait(deaths.GAP_MS - 2)
    assert world.dying()
    world.wait(0)
    assert not world.dying() and not world.crash(2).dying()


@pytest.mark.gate
@pytest.mark.parametrize(("host", "dying"), [("h1", []), ("h2", ["app"])])
def test_success_on_that_host_ends_the_series(host, dying):
    world = Crashes().crash(3)
    world.start(host=host)
    world.complete()
    assert world.dying() == dying


@pytest.mark.gate
@pytest.mark.parametrize("steps", ["leave", "fail kill", "complete trigger kill"])
def test_closed_idle_and_proven_replicas_do_not_die(steps):
    world = Crashes().crash(2)
    world.start(host="h2")
    for step in steps.split():
        getattr(world, step)()
    assert not world.dying()


@pytest.mark.gate
def test_oldest_series_gives_way(monkeypatch):
    monkeypatch.setattr(deaths, "AGENTS_MAX", 1)
    assert Crashes().crash(3).crash(3, agent="other").dying() == ["other"]


def test_level_6_counts_no_deaths():
    assert not Crashes(6).crash(3).dying()


@pytest.mark.gate
@pytest.mark.parametrize(
    "relief", [World.complete, World.fail, World.restore, lambda world: world.step("a", b"")], ids=lambda f: f.__name__
)
def test_fourth_loss_names_the_occurrence_until_it_moves_on(relief):
    world = Crashes().crash(3)
    assert not world.losing
    world.crash(1).start()
    assert world.losing
    relief(world)
    assert not world.losing


@pytest.mark.gate
def test_graceful_stops_are_no_losses():
    world = Crashes()
    for _ in range(5):
        world.start()
        world.serve(world.session, slots=0)
        world.fail(worker_stopped=True)
        world.leave()
    assert world.row.disturbed_in_a_row == 5 and not world.losing


@pytest.mark.gate
@pytest.mark.parametrize("is_replaced", [True, False])
def test_run_that_a_deploy_chases_is_named_only_with_a_new_victim(is_replaced):
    world = Crashes()
    for _ in range(6):
        world.start()

    def kill_holder():
        world.wait(2_000)
        world.session = world.holder["session"]
        world.kill()

    for _ in range(6):
        kill_holder()
    if is_replaced:
        world.start()
        assert not world.losing and not world.dying()
        kill_holder()
        world.start()
    assert world.losing


def test_replica_from_before_the_last_death_can_end_the_series():
    world = Crashes().crash(2)
    world.start()
    doomed = world.session
    world.start()
    world.session = doomed
    world.kill()
    assert world.dying()
    world.wait(2_000)
    world.complete()
    assert not world.dying()
