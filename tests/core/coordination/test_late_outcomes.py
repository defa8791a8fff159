"""Outcomes that an agent reports after it has lost its session."""

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.kernel.results import Reason
from tests.core.replay_world import IN_DOUBT, REJECTED, ReplayWorld


class Outage(ReplayWorld):
    """The session ``lost`` has begun the effect "pay"."""

    def __init__(self, level=5, **begin):
        super().__init__(level)
        self.lost = self.session
        self.pay(**begin)

    def pay(self, owner_loss=c.OwnerLoss.UNKNOWN, **more):
        self.do(c.BeginRecord(tenant="t", key=self.key("pay"), session=self.session, owner_loss=owner_loss, **more))

    def hold(self):
        self.pass_time(1)
        self.pay()
        self.fail()
        assert self.row.held
        return self

    def report(self, **how):
        about = {
            "tenant": "t",
            "key": self.key("pay"),
            "session": self.session,
            "lost_session": self.lost,
            "attempt": 1,
        }
        return self.do((c.FailRecord if "retryable" in how else c.CompleteRecord)(**about | how))

    def check_rejected(self, reason, **how):
        before = self.record("pay"), self.row
        assert self.report(**how).reason is reason
        assert (self.record("pay"), self.row) == before


@pytest.mark.gate
@pytest.mark.parametrize(
    ("how", "state"),
    [
        ({}, "COMPLETED"),
        (REJECTED, "RETRYABLE"),
        (REJECTED | {"attempt": 0}, "RETRYABLE"),
        ({"retryable": False}, "FAILED"),
    ],
)
def test_late_outcome_continues_a_held_occurrence(how, state):
    world = Outage().hold()
    world.report(**how)
    record = world.record("pay")
    assert (record.state.name, record.resolved, record.lacks_result) == (state, False, False)
    assert (world.row.state, world.row.attempts_counted) == (State.RUNNING, 1)


def test_late_doubt_stays_held_and_is_final():
    world = Outage().hold()
    world.report(**IN_DOUBT)
    assert world.row.held
    world.check_rejected(Reason.RECORD_NOT_RUNNING)


def test_outcome_can_precede_the_expiry():
    world = Outage()
    world.session = world.join()
    world.report(result=b"receipt")
    world.leave(world.lost)
    assert world.report(result=b"receipt").already_completed
    world.complete()
    assert world.row.state is State.SUCCEEDED


def test_run_that_skipped_the_doubt_is_repeated():
    world = Outage()
    world.pass_time(1)
    world.pay()
    world.report()
    world.complete()
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 3)


@pytest.mark.gate
@pytest.mark.parametrize("resolution", [c.Resolution.COMPLETED, c.Resolution.FAILED, c.Resolution.RETRY])
def test_late_outcome_never_overrides_an_operator(resolution):
    world = Outage().hold()
    world.settle("pay", resolution)
    world.check_rejected(Reason.RECORD_NOT_RUNNING, **REJECTED)
    is_completed = resolution is c.Resolution.COMPLETED
    world.check_rejected(Reason.RECORD_RESULT_MISMATCH if is_completed else Reason.RECORD_NOT_RUNNING, result=b"other")


def test_given_up_occurrence_does_not_continue():
    world = Outage().hold()
    world.resolve(c.OccurrenceResolution.FAILED)
    world.report()
    assert (world.row.state, world.record("pay").state) == (State.FAILED, RecordState.COMPLETED)


def test_killed_occurrence_stays_held():
    world = Outage().hold()
    world.switch(c.SwitchMode.KILL)
    world.report()
    assert world.outcome == (State.UNKNOWN, "effects_settled: killed", True)


def test_only_the_latest_attempt_can_report():
    world = Outage(owner_loss=c.OwnerLoss.RETRY)
    world.pass_time(1)
    world.pay(c.OwnerLoss.RETRY)
    world.check_rejected(Reason.ATTEMPT_STALE)
    world.check_rejected(Reason.RECORD_OWNED_BY_OTHER, attempt=0, retryable=True)
    world.lost = world.session
    world.pass_time(1)
    world.report(attempt=0, **REJECTED)
    assert world.record("pay").late and world.record("pay").needs_lookup


def test_report_needs_both_sessions_and_its_attempt():
    world = Outage().hold()
    world.check_rejected(Reason.RECORD_OWNED_BY_OTHER, lost_session="s1-other")
    world.check_rejected(Reason.SESSION_NOT_FOUND, session=world.lost)
    world.check_rejected(Reason.RECORD_NOT_RUNNING, session=world.lost, lost_session="")
    world.check_rejected(Reason.INVALID_COMMAND, attempt=0, retryable=True, took_effect=True)


@pytest.mark.gate
@pytest.mark.parametrize("has_ended", [False, True])
def test_agent_cannot_report_for_an_operator(has_ended):
    world = Outage()
    world.end("pay", **REJECTED)
    agent = world.session
    opening = c.OpenSession(tenant="t", suffix="o", of_operator=True)
    world.lost = world.session = world.do(opening).session
    world.pay()
    if has_ended:
        world.leave()
    world.check_rejected(Reason.RECORD_OWNED_BY_OTHER, session=agent, attempt=2)
    assert not world.report(session=world.do(opening).session, attempt=2).already_completed


@pytest.mark.gate
@pytest.mark.parametrize("was_held", [False, True])
def test_restore_rejects_earlier_attempts(was_held):
    world = Outage().hold() if was_held else Outage()
    world.restore()
    world.check_rejected(Reason.RECORD_NOT_RUNNING, **REJECTED)


def test_path_hold_takes_no_late_outcome():
    world = Outage(placement=c.Placement(stands_for="earlier")).hold()
    world.check_rejected(Reason.RECORD_NOT_RUNNING, attempt=0, retryable=True)


def test_doubt_from_before_the_upgrade_stays():
    world = Outage(level=4).hold()
    world.upgrade(5)
    world.check_rejected(Reason.RECORD_NOT_RUNNING)


@pytest.mark.gate
@pytest.mark.parametrize("owner_loss", c.OwnerLoss)
def test_full_store_takes_a_small_late_result(owner_loss):
    world = Outage(owner_loss=owner_loss)
    world.pass_time(1)
    world.do(c.SetQuotas(tenant="t", most=(("record_bytes", 1),), actor="ann", reason="test"))
    world.report(result=bytes(10_000))
    assert world.record("pay").orphaned
    assert not world.report(result=bytes(4_000)).already_completed
