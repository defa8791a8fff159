"""The overview and explanations name stuck replicas."""

from sidecar.core import commands as c
from sidecar.services.calls.access.secret_text import secret
from sidecar.services.diagnoses.replica_views import ENDED_STALL_SHOWN_MS, explain_other_sick, explain_sick, list_sick
from tests.core.jobs.fleet import BLOCKED, Fleet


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


def test_sick_replicas_of_a_job_are_named_after_a_success():
    fleet = Fleet().sicken()
    fleet.end(fleet.good, succeeds=True)
    job, other = (fleet.machine.job("t", name) for name in ("j", "other"))
    [text] = explain_other_sick(fleet.machine, job, "succeeded")
    assert f"(session {fleet.sick}) keeps failing" in text and secret("full") in text
    assert explain_other_sick(fleet.machine, job, text) == []
    fleet.stall(fleet.good, BLOCKED)
    assert f"(session {fleet.good}) is stuck" in explain_other_sick(fleet.machine, job, "succeeded")[-1]
    assert explain_other_sick(fleet.machine, other, "succeeded") == []


MISSED = c.ReportedStall(c.StallCause.MISSED_HEARTBEAT, lease="poller")


def lead(fleet, session, end=None):
    fleet.do(c.AcquireLease(tenant="t", name="poller", session=session, election=c.ElectionSpec()))
    if end:
        token = fleet.machine.election("t", "poller").current_term.token
        fleet.do(c.ReleaseLease(tenant="t", name="poller", session=session, token=token, end=end))


def explanations(fleet, later_ms=0):
    return [each.explanation for each in list_sick(fleet.machine, ("t",), fleet.now_ms + later_ms, int)]


def test_session_has_one_entry_for_each_lease():
    fleet = Fleet()
    fleet.stall(fleet.sick, MISSED, *(c.ReportedStall(c.StallCause.BLOCKED_LOOP, lease=x) for x in ("poller", "mail")))
    assert [text.split(", ")[-1] for text in explanations(fleet)] == [
        "so it cannot lead poller",
        "so it cannot lead mail",
    ]


def test_stopped_leader_is_shown_briefly_while_its_session_lives():
    fleet = Fleet()
    lead(fleet, fleet.good, c.TermEnd.RETURNED)
    lead(fleet, fleet.sick, c.TermEnd.STALLED)
    [text] = explanations(fleet, ENDED_STALL_SHOWN_MS - 1)
    assert text.endswith(
        f"{fleet.sick}) was stuck: its leader function of poller missed its heartbeat, and was stopped"
    )
    assert explanations(fleet, ENDED_STALL_SHOWN_MS) == []
    assert list_sick(fleet.machine, ("u",), fleet.now_ms, int) == []
    lead(fleet, fleet.sick)
    assert explanations(fleet) == [text]
    fleet.do(c.CloseSession(tenant="t", session=fleet.sick))
    assert explanations(fleet) == []


def test_stopped_leader_is_left_to_a_failing_election_that_names_it():
    fleet = Fleet()
    for session in (fleet.good, fleet.good, fleet.sick):
        lead(fleet, session, c.TermEnd.STALLED)
    [text] = explanations(fleet)
    assert f"(session {fleet.good})" in text


def test_entry_of_a_former_leader_tells_of_the_takeover():
    fleet = Fleet()
    lead(fleet, fleet.sick, c.TermEnd.STALLED)
    fleet.stall(fleet.sick, MISSED)
    [text] = explanations(fleet)
    assert text.endswith("is still running")
    lead(fleet, fleet.good)
    assert explanations(fleet) == [f"{text}; a standby has taken over"]
