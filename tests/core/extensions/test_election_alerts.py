"""Notifications about elections, and their text in each format."""

from __future__ import annotations

import json

import pytest

from sidecar.core import commands as c
from sidecar.core.commands import TermEnd
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.duties.formats import alertmanager, discord, generic, pagerduty, slack, teams
from sidecar.duties.formats.wording import Sender
from tests.core.coordination.campaign import BY, SPEC, WALL_MS, Campaign, X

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
