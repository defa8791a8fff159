"""Retries that drop steps, and results that an operator adds. ``World`` checks snapshots at every step."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import HolderLoss
from sidecar.core.kernel.results import Reason, Rejected
from tests.core.job_world import WHO
from tests.core.jobs.test_paths import COMPLETED, IN_DOUBT, Paths
from tests.core.jobs.test_retries import AGENT, cause


def add_result(world, name, result=b"7"):
    return world.do(
        c.ResolveRecord(tenant="t", key=world.key(name), attempt=1, resolution=COMPLETED, result=result, **WHO)
    )


def test_drop_continues_a_hold_and_frees_the_space():
    world = Paths(on_holder_loss=HolderLoss.HOLD_FOR_PERSON)
    for key in "abc":
        world.step(key, b"answer")
    world.leave()
    assert world.row.held
    assert world.retry(AGENT, drop_from_step="b").reason is Reason.OCCURRENCE_PROTECTED
    world.retry(drop_from_step="b")
    assert (list(world.machine.steps_of(world.row)), world.row.state) == (["a"], State.PENDING)
    world.session = world.join()
    world.fail(retryable=False)
    world.retry(drop_from_step="a")
    assert world.machine.counts()["step_bytes"] == 0


def test_rejected_retry_drops_nothing():
    world = Paths()
    world.step("a", b"answer")
    world.do(c.SaveStep(**world.holder, key="large", not_stored="too large"))
    assert cause(world.retry(drop_from_step="a")) == "state"
    world.effect("ann", in_doubt=True)
    world.fail(retryable=False)
    assert cause(world.retry(drop_from_step="a")) == "effect_in_doubt"
    world.settle("ann")
    world.fail(retryable=False)
    assert cause(world.retry(drop_from_step="large")) == "no_step"
    assert len(world.machine.steps_of(world.row)) == 2


@pytest.mark.gate
@pytest.mark.parametrize("level", [3, 4])
def test_drop_before_a_checkpoint_is_rejected(level):
    world = Paths(level)
    world.step("before", b"answer")
    world.checkpoint(b"state")
    world.upgrade(4)
    world.step("after", b"answer")
    world.fail(retryable=False)
    assert cause(world.retry(drop_from_step="before")) == "checkpoint"
    assert not isinstance(world.retry(drop_from_step="after"), Rejected)


def test_drop_spares_only_earlier_keyed_effects():
    world = Paths()
    for name, inside in (("earlier", ""), ("nested", "x"), ("settled", "")):
        world.begin(name, decorated=True, key_definition="k", inside=inside)
        world.end(name, **IN_DOUBT if name == "settled" else {})
    world.begin("running", decorated=True, key_definition="k")
    world.step("a", b"answer")
    world.fail(retryable=False)
    world.settle("settled", COMPLETED)
    world.fail(retryable=False)
    world.retry(drop_from_step="a")
    keyed = [each.key for each in world.machine.effects_of(world.row) if each.effect.placement.key_definition]
    assert sorted(keyed) == [world.key("earlier"), world.key("settled")]


def test_older_client_gets_no_effects_after_a_drop():
    world = Paths()
    world.step("a", b"answer")
    world.effect("ann")
    world.fail(retryable=False)
    world.leave()
    world.join(follows_paths=False)
    world.retry(drop_from_step="a")
    assert world.row.state is State.PENDING and world.row.needs_newer_client


@pytest.mark.gate
@pytest.mark.parametrize("level", [3, 4])
def test_result_is_added_once_and_between_runs(level):
    world = Paths(level)
    world.effect("returned-nothing")
    world.effect("ann", in_doubt=True)
    world.fail()
    world.settle("ann", COMPLETED)
    world.wait(60_000)
    assert add_result(world, "ann").reason is (Reason.RUN_ACTIVE if level == 4 else Reason.RECORD_NOT_RUNNING)
    world.fail(retryable=False)
    world.upgrade(4)
    before = world.record("ann")
    add_result(world, "ann")
    assert (world.record("ann").result, world.record("ann").ended_ms) == (b"7", before.ended_ms)
    assert not world.machine.has_path(world.row)
    for name in ("ann", "returned-nothing"):
        assert add_result(world, name, b"8").reason is Reason.RECORD_NOT_RUNNING


def test_hold_for_an_effect_without_result_can_get_one():
    world = Paths()
    world.begin("old", decorated=True)
    world.end("old", retryable=False, took_effect=True)
    world.hold("new", world.key("old"))
    world.fail(retryable=False)
    world.settle("new", COMPLETED)
    world.fail(retryable=False)
    assert world.record("new").lacks_result
    add_result(world, "new")
    assert (world.record("new").result, world.record("new").error) == (b"7", "")


def test_record_outside_a_job_can_get_a_result():
    world = Paths()
    about = {"tenant": "t", "key": "charge/7"}
    world.do(c.BeginRecord(**about, session=world.session))
    for result in (b"", b"7", b"8"):
        world.do(c.ResolveRecord(**about, attempt=1, resolution=COMPLETED, result=result, **WHO))
    assert world.machine.record("t", "charge/7").result == b"7"
