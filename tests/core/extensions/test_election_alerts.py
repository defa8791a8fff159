"""Notifications about elections, and their text in each format."""

from __future__ import annotations

import json

import pytest

from sidecar.core import commands as c
from sidecar.core.commands import TermEnd
from sidecar.core.coordination.families import FAMILY_MIN
from sidecar.core.extensions.notifications.election_alerts import OWNERS_MAX, QUIET_MS
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.kernel.levels import Feature
from sidecar.duties.formats import alertmanager, discord, generic, pagerduty, slack, teams
from sidecar.duties.formats.wording import Sender
from tests.core.coordination.campaign import BY, HOUR_MS, SPEC, WALL_MS, Campaign, X

BAD, GOOD = "https://example.org/bad", "https://example.org/good"
PAGER = f"https://example.org/#format=pagerduty&routing_key={'0' * 32}"
SENDER = Sender(WALL_MS, "https://tenure.example.org")


def notifying(on_failure: str = BAD, on_recovery: str = GOOD) -> Campaign:
    e = Campaign()
    e.do(c.SetWebhooks(tenant="t", hooks=WebhookTargets(on_failure, "", on_recovery), **BY))
    return e


def sent(e: Campaign) -> list[tuple[str, str]]:
    return [(row.target, row.what) for row in e.machine.notifications.values()]


def test_each_problem_is_sent_once_until_recovery() -> None:
    e = notifying()
    e.acquire(e.b)
    e.report(e.b, "x")
    e.close(e.b)
    e.wait(299_999)
    assert sent(e) == [(BAD, "stalled")]
    e.wait(1)
    e.lead(TermEnd.FAILED, times=5)
    assert sent(e)[1:] == [(BAD, "no_leader"), (GOOD, "recovered"), (BAD, "failing")]


def test_election_without_owner_sends_nothing() -> None:
    e = notifying()
    e.acquire(e.a, election=c.ElectionSpec())
    e.report(e.a, "x")
    assert e.state == "stalled" and not sent(e)


@pytest.mark.gate
@pytest.mark.parametrize(("how", "on_recovery"), [("return", ""), ("retire", ""), ("pause", PAGER), ("disown", "")])
def test_pager_alert_is_resolved_once(how: str, on_recovery: str) -> None:
    e = notifying(PAGER, on_recovery)
    e.acquire(e.b, name="y")
    e.report(e.b, "y")
    e.lead(TermEnd.FAILED, times=3)
    {
        "return": lambda: e.lead(TermEnd.RETURNED),
        "retire": lambda: (e.close(e.a), e.do(c.RetireElection(**X, **BY))),
        "pause": e.switch,
        "disown": lambda: e.acquire(e.a, election=c.ElectionSpec()),
    }[how]()
    rows = e.machine.notifications.values()
    other, opened, ended = (pagerduty.body([row], SENDER) for row in rows)
    assert other["dedup_key"] != opened["dedup_key"] == ended["dedup_key"] and ended["event_action"] == "resolve"
    other, opened, ended = (alertmanager.body([row], SENDER)[0]["labels"] for row in rows)
    assert other != opened == ended and opened["alertname"] == "TenureElectionNeedsAttention"


def test_every_format_names_cause_and_remedy() -> None:
    e = notifying()
    e.lead(TermEnd.FAILED)
    e.wait(300_000)
    (row,) = e.machine.notifications.values()
    event = json.loads(generic.encode_payload(row, SENDER.page_url))
    assert (event["type"], event["data"]["election"]) == ("election.no_leader", "x")
    for body in (event, *(each.body([row], SENDER) for each in (slack, discord, teams, pagerduty, alertmanager))):
        for part in ("has no leader", "app on a", "KeyError", "lease retire x", SPEC.runbook_url, "#/election/t/x"):
            assert part in json.dumps(body)


@pytest.fixture(autouse=True)
def _rare_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare the twins a tick for the balance every few seconds."""
    monkeypatch.setattr("sidecar.core.coordination.election_balance.IDLE_MS", QUIET_MS)


def family(level: int = Feature.FAMILIES, size: int = FAMILY_MIN, target: str = BAD, owners: int = 1) -> Campaign:
    """Return a machine in which the session ``a`` leads c:0, c:1 and so on."""
    e = Campaign(level)
    e.do(c.SetWebhooks(tenant="t", hooks=WebhookTargets(target, "", GOOD), **BY))
    for number in range(size):
        e.acquire(e.a, name=f"c:{number}", election=c.ElectionSpec(f"team-{number % owners}"))
    return e


def events(e: Campaign) -> list[tuple[str, str]]:
    return [(row.election, row.what) for row in e.machine.notifications.values()]


@pytest.mark.gate
def test_departed_family_alerts_and_recovers_once() -> None:
    e = family(target=PAGER)
    e.close(e.a)
    e.wait(HOUR_MS)
    assert events(e) == [("c:*", "no_leader")]
    for number in range(FAMILY_MIN):
        e.do(c.RetireElection(tenant="t", name=f"c:{number}", **BY))
    e.wait(QUIET_MS - 1)
    assert len(events(e)) == 1
    e.wait(HOUR_MS)
    opened, recovered, resolved = e.machine.notifications.values()
    assert (recovered.target, recovered.what, resolved.what) == (GOOD, "recovered", "recovered")
    assert pagerduty.body([opened], SENDER)["dedup_key"] == pagerduty.body([resolved], SENDER)["dedup_key"]
    for body in (each.body([opened], SENDER) for each in (slack, discord, teams, pagerduty, alertmanager)):
        text = json.dumps(body)
        assert "has no leader" in text and "in c:0" in text and "tenure lease ls c: --tenant t | grep" in text
        assert "retire" not in text and "#/election" not in text


@pytest.mark.gate
def test_flapping_members_share_one_incident() -> None:
    e = family()
    for number in range(4):
        e.report(e.a, f"c:{number}")
        e.report(e.a)
        e.wait(QUIET_MS - 1)
    assert events(e) == [("c:*", "stalled")]
    e.wait(1)
    assert events(e)[1:] == [("c:*", "recovered")]


@pytest.mark.gate
def test_stalled_member_that_stays_vacant_is_no_recovery() -> None:
    e = family()
    e.report(e.a, "c:0")
    e.close(e.a)
    e.wait(HOUR_MS)
    assert events(e) == [("c:*", "stalled"), ("c:*", "no_leader")]


@pytest.mark.gate
def test_first_owners_of_a_family_are_notified() -> None:
    e = family(owners=FAMILY_MIN)
    e.report(e.a, *(f"c:{number}" for number in range(FAMILY_MIN)))
    e.report(e.a)
    e.wait(QUIET_MS)
    expected = [(what, f"team-{number}") for what in ("stalled", "recovered") for number in range(OWNERS_MAX)]
    assert [(row.what, row.owner) for row in e.machine.notifications.values()] == expected


@pytest.mark.gate
@pytest.mark.parametrize(("level", "size"), [(9, FAMILY_MIN), (Feature.FAMILIES, FAMILY_MIN - 1)])
def test_separate_incidents_end_separately(level: int, size: int) -> None:
    e = family(level, size)
    e.report(e.a, "c:0", "c:1")
    if level < Feature.FAMILIES:
        e.do(c.SetLevel(level=Feature.FAMILIES, release="0", actor="ann"))
    e.acquire(e.a, name="c:new")
    e.report(e.a, "c:0", "c:1")
    e.report(e.a)
    e.wait(QUIET_MS)
    assert events(e) == [(name, what) for what in ("stalled", "recovered") for name in ("c:0", "c:1")]
