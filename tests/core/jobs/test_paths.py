"""The cluster's part of an occurrence's recorded path. ``World`` checks snapshots at every step."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import WaitCause, Waiting
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.results import BeginOutcome, Reason
from tests.core.job_world import WHO, World

COMPLETED, FAILED, RETRY, FORGET = c.Resolution
REJECTED = {"retryable": True, "rejected": True}
IN_DOUBT = {"retryable": False, "in_doubt": True}


class Paths(World):
    def __init__(self, level=4, **options):
        super().__init__(level=level, **options)
        self.trigger()

    def record(self, name):
        return self.machine.record("t", self.key(name))

    def end(self, name, result=b"", **failure):
        about = {"tenant": "t", "key": self.key(name), "session": self.session, "attempt": self.record(name).attempt}
        self.do(c.FailRecord(**about, **failure) if failure else c.CompleteRecord(**about, result=result))

    def hold(self, name, stands_for):
        self.begin(name, decorated=True, stands_for=stands_for)
        self.end(name, **IN_DOUBT)

    def checkpoint(self, state):
        self.do(c.CheckpointRun(**self.holder, state=state))
        return self.row.checkpoint_revision

    def claim(self, session):
        return self.do(c.ClaimRun(tenant="t", session=session, jobs=("j",))).run


def changed_path(**ending):
    """Return a world in which the effect "new" is held, and stands for "old"."""
    world = Paths()
    world.begin("old", decorated=True)
    world.end("old", b"receipt", **ending)
    world.hold("new", world.key("old"))
    return world


def abandoned_path(**options):
    """Return a world without workers, whose occurrence has a decorated effect and waits for its second attempt."""
    world = Paths(starting_deadline_ms=60_000, **options)
    world.begin("ann", decorated=True)
    world.end("ann")
    world.leave()
    return world


# ---- placements


def test_effect_placement_changes_only_when_effect_is_retried():
    world = Paths()
    world.begin("ann", decorated=True, inside="a")
    world.begin("ann", inside="b")
    assert world.record("ann").effect.placement == c.Placement(decorated=True, inside="a")
    assert world.machine.has_path(world.row)
    world.end("ann", retryable=True)
    world.begin("ann", inside="c")
    assert world.record("ann").effect.placement == c.Placement(inside="c")
    assert not world.machine.has_path(world.row)


def test_path_data_counts_against_byte_limit():
    world = Paths(limits=replace(c.Limits(), record_bytes_max=5_000))
    assert world.begin("ann", inside="x" * 1_000).reason is Reason.RECORDS_FULL
    world.begin("ann")
    world.end("ann")
    plain = world.machine.counts()["record_bytes"]
    world.begin("bob", key_definition="a", inside="bb", stands_for="cccc")
    world.end("bob")
    assert world.machine.counts()["record_bytes"] == 2 * plain + 7


@pytest.mark.parametrize(
    ("field", "most"), [("key_definition", 64), ("inside", 1_024), ("stands_for", field_bounds.KEY_BYTES_MAX)]
)
def test_path_fields_are_length_limited(field, most):
    world = Paths()
    assert world.begin("ann", **{field: "x" * (most + 1)}).reason is Reason.INVALID_COMMAND
    assert world.begin("ann", **{field: "x" * most}).outcome is BeginOutcome.NEW


@pytest.mark.parametrize("undo", [lambda world: world.begin("ann"), lambda world: world.settle("ann")])
def test_effect_stays_marked_rejected_until_retried_or_resolved(undo):
    world = Paths()
    world.begin("ann")
    world.end("ann", **REJECTED)
    assert world.record("ann").effect.rejected
    undo(world)
    assert not world.record("ann").effect.rejected


@pytest.mark.parametrize("ending", [{"retryable": False}, {"retryable": True, "in_doubt": True}])
def test_only_retryable_failure_can_be_marked_rejected(ending):
    world = Paths()
    world.begin("ann")
    world.end("ann", rejected=True, **ending)
    assert not world.record("ann").effect.rejected


# ---- checkpoints and steps


@pytest.mark.gate
@pytest.mark.parametrize("ending", [{}, REJECTED, IN_DOUBT, {"retryable": False, "took_effect": True}])
def test_effect_records_whether_it_ended_before_checkpoint(ending):
    world = Paths()
    world.begin("before")
    world.begin("after")
    world.end("before", **ending)
    revision = world.checkpoint(b"1")
    assert world.record("after").effect.ended_revision == 0
    world.end("after", **ending)
    assert 0 < world.record("before").effect.ended_revision <= revision < world.record("after").effect.ended_revision


def test_owner_loss_sets_effect_end_revision_once():
    world = Paths()
    world.begin("ann")
    revision = world.checkpoint(b"1")
    world.leave()
    ended = world.record("ann").effect.ended_revision
    world.settle("ann")
    assert world.record("ann").effect.ended_revision == ended > revision
    world.session = world.join()
    world.begin("ann")
    assert world.record("ann").effect.ended_revision == 0


def test_resolving_running_effect_sets_its_end_revision():
    world = Paths()
    world.begin("ann")
    revision = world.checkpoint(b"1")
    world.settle("ann", COMPLETED)
    assert world.record("ann").effect.ended_revision > revision


def test_an_unchanged_checkpoint_keeps_its_revision():
    world = Paths(level=3)
    assert world.checkpoint(b"1") == 0
    world.upgrade(4)
    first = world.checkpoint(b"1")
    assert 0 < first == world.checkpoint(b"1") < world.checkpoint(b"2")


def test_step_saved_again_keeps_its_original_position():
    world = Paths()
    world.step("a", b"1")
    world.do(c.SaveStep(**world.holder, key="b", not_stored="too large"))
    for key in "cba":
        world.step(key, b"1")
    assert {key: step.position for key, step in world.machine.steps_of(world.row).items()} == {"a": 0, "b": 1, "c": 2}


# ---- settling a changed path


def test_resolving_as_completed_reuses_earlier_result():
    world = changed_path()
    world.complete()
    assert world.outcome == (State.UNKNOWN, "effect_in_doubt", True)
    world.settle("new", COMPLETED)
    assert world.row.state is State.RUNNING
    assert world.begin("new").result == b"receipt"
    assert world.record("new").effect.placement.stands_for == world.key("old")


def test_operator_result_overrides_earlier_result():
    world = changed_path()
    world.do(c.ResolveRecord(tenant="t", key=world.key("new"), attempt=1, resolution=COMPLETED, result=b"mine", **WHO))
    assert world.record("new").result == b"mine"


def test_unstorable_result_stays_an_error_after_resolution():
    world = changed_path(retryable=False, took_effect=True, error="too large")
    world.settle("new", COMPLETED)
    assert (world.begin("new").outcome, world.record("new").error) == (BeginOutcome.FAILED, "too large")


def test_effect_resolved_as_completed_does_not_inherit_earlier_error():
    world = changed_path(**IN_DOUBT, error="timeout")
    world.settle("new", COMPLETED)
    assert world.begin("new").outcome is BeginOutcome.COMPLETED


def test_resolved_effect_never_inherits_result_of_another_occurrence():
    world = Paths()
    world.begin("old")
    world.end("old", b"secret")
    other = world.key("old")
    world.complete()
    world.trigger()
    world.hold("new", other)
    world.settle("new", COMPLETED)
    assert world.record("new").result == b""


def test_resolving_as_new_path_applies_until_effect_is_held_again():
    world = changed_path()
    world.settle("new", RETRY, new_path=True)
    world.begin("new", decorated=True)
    assert world.record("new").effect.placement == c.Placement(decorated=True)
    world.end("new", **REJECTED)
    assert world.record("new").effect.cleared
    world.hold("new", world.key("old"))
    assert not world.record("new").effect.cleared


@pytest.mark.gate
@pytest.mark.parametrize(("name", "resolution"), [("old", RETRY), ("new", RETRY), ("new", FAILED), ("new", COMPLETED)])
def test_only_resolving_as_new_path_lets_earlier_effects_be_skipped(name, resolution):
    world = changed_path(**IN_DOUBT)
    world.settle(name, resolution)
    assert not world.record(name).effect.cleared


def test_forgetting_effect_in_doubt_lets_occurrence_continue():
    world = changed_path()
    world.complete()
    world.settle("new", FORGET)
    assert (world.row.state, world.record("new")) == (State.RUNNING, None)


# ---- older clients


def test_occurrence_with_decorated_effects_is_held_if_clients_are_old():
    world = abandoned_path()
    world.join()
    assert world.machine.waits_for(world.row) == Waiting(WaitCause.NEWER_CLIENT)
    world.wait(60_000)
    assert world.outcome == (State.UNKNOWN, "key_format", True)
    world.retry()
    assert (world.row.attempt, world.machine.waits_for(world.row)) == (1, Waiting(WaitCause.NEWER_CLIENT))
    world.join(follows_paths=True)
    assert world.row.state is State.RUNNING and not world.row.needs_paths


def test_occurrence_with_decorated_effects_goes_to_newer_worker():
    world = Paths()
    world.begin("ann", decorated=True)
    world.end("ann")
    world.join()
    newer = world.join(follows_paths=True)
    world.leave()
    assert world.holder["session"] == newer


def test_worker_announcing_path_support_gets_the_run():
    world = abandoned_path()
    session = world.join()
    world.serve(session, plain_keys=True, follows_paths=True)
    assert world.holder["session"] == session


def test_poller_must_announce_path_support():
    world = abandoned_path()
    session = world.do(c.OpenSession(tenant="t", suffix="p")).session
    assert not world.claim(session) and not world.claim(session)
    world.serve(session, jobs=(), slots=0, follows_paths=True)
    assert world.claim(session) == world.row.run != ""


def test_backfill_after_decorated_effects_waits_for_newer_client():
    world = World(level=4)
    job = world.machine.job("t", "j")
    due_ms = world.machine.stamp.wall_ms - 5_000
    backfill = c.BackfillJob(tenant="t", name="j", revision=job.revision, due_ms=(due_ms,), **WHO)
    world.do(backfill)
    (world.created,) = world.machine.occurrences_at("t", "j", due_ms)
    world.begin("ann", decorated=True)
    world.effect("ann")
    world.fail(retryable=False)
    world.leave()
    world.join()
    world.do(backfill)
    assert world.machine.waits_for(world.machine.occurrences_at("t", "j", due_ms)[-1]) == Waiting(
        WaitCause.NEWER_CLIENT
    )


def test_old_client_may_continue_if_no_effect_is_decorated():
    world = Paths()
    world.begin("ann", inside="a")
    world.end("ann")
    world.leave()
    assert world.join() == world.holder["session"]


# ---- outcomes


@pytest.mark.gate
@pytest.mark.parametrize(
    ("level", "not_kept", "reason"),
    [(4, "", "effects_not_done: 2"), (4, "big", "result_not_kept: big; effects_not_done: 2"), (3, "", "")],
)
def test_successful_occurrence_reports_number_of_effects_not_done(level, not_kept, reason):
    world = Paths(level=level)
    for name, ending in (("done", {}), ("rejected", {"retryable": True}), ("failed", {"retryable": False})):
        world.begin(name)
        world.end(name, **ending)
    world.do(c.CompleteRun(**world.holder, not_kept=not_kept))
    assert world.outcome == (State.SUCCEEDED, reason, False)


@pytest.mark.gate
@pytest.mark.parametrize(("tried", "reason"), [(False, ""), (True, "effects_not_done: 1")])
def test_resolved_effect_counts_as_not_done_only_if_attempted(tried, reason):
    world = changed_path()
    world.complete()
    world.settle("new", RETRY)
    if tried:
        world.begin("new")
        world.end("new", **REJECTED)
    world.complete()
    assert world.outcome == (State.SUCCEEDED, reason, False)


def test_effect_completed_later_is_not_counted_as_not_done():
    world = Paths()
    world.begin("ann")
    world.end("ann", **REJECTED)
    world.effect("ann")
    world.complete()
    assert world.outcome == (State.SUCCEEDED, "", False)
