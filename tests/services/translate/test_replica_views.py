"""The overview and explanations name stuck replicas."""

from sidecar.core import commands as c
from sidecar.services.translate.replica_views import explain_sick, list_sick
from tests.core.jobs.test_standings import BLOCKED, Fleet


def test_stuck_replica_is_named_for_its_work_and_tenant():
    fleet = Fleet()
    fleet.trigger()
    job = fleet.machine.job("t", "j")
    fleet.stall(fleet.good, BLOCKED)
    assert explain_sick(fleet.machine, job, fleet.row) == []
    fleet.stall(fleet.sick, c.ReportedStall(c.StallCause.IGNORED_STOP, job="other", detail="secret"))
    cause = "its handler of other was asked to stop, and is still running"
    assert explain_sick(fleet.machine, job, fleet.row) == [f"an agent (session {fleet.sick}) is stuck: {cause}"]
    listed = list_sick(fleet.machine, ("t",), fleet.now_ms, int)
    assert [(each.replica.session_id, each.stall.detail) for each in listed] == [
        (fleet.good, ""),
        (fleet.sick, "secret"),
    ]
    assert list_sick(fleet.machine, ("u",), fleet.now_ms, int) == []


def test_stall_of_an_elections_holder_is_left_to_the_election():
    fleet = Fleet()
    fleet.do(c.AcquireLease(tenant="t", name="poller", session=fleet.good, election=c.ElectionSpec()))
    for session in (fleet.good, fleet.sick):
        fleet.stall(session, c.ReportedStall(c.StallCause.MISSED_HEARTBEAT, lease="poller"))
    [sick] = list_sick(fleet.machine, ("t",), fleet.now_ms, int)
    assert sick.replica.session_id == fleet.sick and "poller missed its heartbeat" in sick.explanation
