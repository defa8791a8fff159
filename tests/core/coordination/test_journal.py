"""The pages of a journal, and what the loss of steps or pages means for effects."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.kernel.results import Done, Reason
from tests.core.job_world import WHO
from tests.core.replay_world import IN_DOUBT, KEYED, ReplayWorld

SMALL = replace(c.Limits(), step_bytes_max=10_000)


def evict(world):
    world.fail(retryable=False)
    world.trigger()
    assert isinstance(world.step("large", b"x" * 9_700), Done)
    world.complete()
    world.created = world.first
    world.retry()


def drop(world):
    world.fail(retryable=False)
    assert world.retry(drop_from_step="draft").summary.startswith("steps dropped: 1,")


def after_loss(world):
    return {each.key.split("-")[-1] for each in world.machine.effects_of(world.row) if each.effect.placement.after_loss}


def hold_path(world):
    world.perform("mail", **KEYED)
    world.begin("path", decorated=True, whole_path=True, stands_for=world.key("mail"))
    world.end("path", **IN_DOUBT)
    world.fail()


def test_only_a_new_first_page_replaces_the_journal():
    world = ReplayWorld()
    for number, content in [(1, b"a"), (2, b"b"), (1, b"a")]:
        world.page(number, content)
    assert world.pages == [b"a", b"b"]
    world.page(1, b"c")
    assert world.pages == [b"c"]
    world.complete()
    assert world.machine.counts()["step_bytes"] == 0


def test_page_is_neither_a_step_nor_progress():
    world = ReplayWorld()
    world.fail(not_now=True)
    world.wait(60_000)
    world.page(1, b"a")
    assert (world.row.deferrals_in_a_row, world.machine.steps_of(world.row)) == (1, {})
    world.fail(retryable=False)
    assert dict(world.retry(drop_from_step="page-1").facts)["cause"] == "no_step"


def test_full_store_accepts_only_a_smaller_journal():
    world = ReplayWorld()
    world.page(1, b"a" * 500)
    world.page(2, b"b" * 500)
    world.do(c.SetQuotas(tenant="t", most=(("step_bytes", 1),), **WHO))
    assert world.page(3, b"c").reason is world.page(1, b"c" * 2_000).reason is Reason.STEPS_FULL
    assert len(world.pages) == 2
    world.page(1, b"c" * 1_000)
    assert world.pages == [b"c" * 1_000]


def test_restore_keeps_the_journal():
    world = ReplayWorld()
    world.page(1, b"a")
    world.restore()
    assert world.pages == [b"a"]


@pytest.mark.gate
@pytest.mark.parametrize(("lose", "pages"), [(evict, []), (drop, [b"a"])])
def test_loss_marks_the_effects_that_may_depend_on_it(lose, pages):
    world = ReplayWorld(limits=SMALL)
    world.perform("before", **KEYED)
    world.perform("unkeyed")
    world.begin("around", **KEYED)
    world.perform("inside", **KEYED, inside="x")
    world.step("draft", b"text")
    world.page(1, b"a")
    world.end("around")
    world.begin("after", **KEYED)
    world.end("after", retryable=True)
    lose(world)
    world.perform("after", **KEYED)
    assert (after_loss(world), world.pages) == ({"around", "inside", "after"}, pages)
    assert [world.record(name).effect.placement.key_definition for name in ("before", "after")] == ["id", ""]


def test_evicted_journal_counts_from_its_first_page():
    world = ReplayWorld(limits=SMALL)
    world.perform("before", **KEYED, inside="x")
    world.page(1, b"a")
    world.perform("between", **KEYED)
    world.page(1, b"b")
    evict(world)
    assert (after_loss(world), world.machine.loss_of(progress_key(world.row))) == ({"between"}, None)


@pytest.mark.gate
@pytest.mark.parametrize("resolution", [c.Resolution.COMPLETED, c.Resolution.RETRY, c.Resolution.FAILED])
def test_hold_of_the_whole_path_is_never_an_effect(resolution):
    world = ReplayWorld(limits=SMALL)
    world.step("draft", b"text")
    hold_path(world)
    assert (world.row.held, world.machine.effect_counts(world.row)) == (True, (1, 1))
    world.settle("path", resolution, result=b"ignored")
    hold = world.record("path")
    assert (hold.effect.cleared, hold.result, hold.lacks_result) == (resolution is not c.Resolution.FAILED, b"", False)
    evict(world)
    assert world.record("path") == hold
    world.complete()
    assert world.outcome == (State.SUCCEEDED, "", False)


def test_giving_up_closes_the_hold_of_the_path():
    world = ReplayWorld()
    hold_path(world)
    world.resolve(c.OccurrenceResolution.FAILED)
    assert (world.row.state, world.machine.effect_counts(world.row)) == (State.FAILED, (1, 0))
    assert not world.record("path").effect.cleared
