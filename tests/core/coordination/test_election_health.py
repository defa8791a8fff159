"""When each problem of an election starts and ends."""

from __future__ import annotations

import pytest

from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.commands import SwitchMode, TermEnd
from sidecar.core.coordination import elections
from sidecar.core.coordination.election_causes import describe_cause
from sidecar.core.coordination.election_health import REMEMBERED_MS
from sidecar.core.coordination.restored import Restored
from tests.core.coordination.campaign import BY, HOUR_MS, SPEC, WALL_MS, Campaign, X


def test_abandoned_election_alerts_and_is_forgotten() -> None:
    e = Campaign()
    e.acquire(e.a)
    e.close(e.a)
    for at_ms, state in (
        (44_999, "none"),
        (45_000, "no_leader"),
        (299_999, "no_leader"),
        (300_000, "no_leader, alerting"),
    ):
        e.wait(at_ms - e.now_ms)
        assert e.state == state
    e.wait(7 * 24 * HOUR_MS - e.now_ms - 1)
    assert e.row.problem_since_wall_ms == WALL_MS
    assert describe_cause(e.row) == f"the last leader, app on a (session {e.a}), shut down"
    e.wait(1)
    assert not e.machine.elections()


@pytest.mark.gate
@pytest.mark.parametrize("end", [TermEnd.RETURNED, TermEnd.SHUTDOWN, TermEnd.NONE])
def test_rounds_and_deploys_raise_nothing(end: TermEnd) -> None:
    e = Campaign()
    for _ in range(3):
        e.lead(end)
        e.wait(40_000)
        assert e.state == "none"


def test_failing_ends_with_a_lasting_term() -> None:
    e = Campaign()
    e.lead(TermEnd.FAILED)
    e.lead(TermEnd.NOT_STARTED)
    e.lead(TermEnd.SHUTDOWN)
    assert e.state == "none"
    e.lead(TermEnd.FAILED)
    e.acquire(e.b)
    e.wait(59_999)
    assert e.state == "failing, alerting" and "app on a" in describe_cause(e.row)
    assert describe_cause(e.row).startswith("3 recent terms have failed")
    assert describe_cause(e.row, level=9).startswith("3 terms in a row have failed")
    e.wait(1)
    assert (e.state, e.row.failed_terms) == ("none", 0)


def test_slowly_stalling_terms_are_failing() -> None:
    e = Campaign()
    e.lead(TermEnd.STALLED, duration_ms=600_000)
    assert e.state == "none"
    e.lead(TermEnd.STALLED, duration_ms=600_000)
    assert e.state == "failing, alerting"
    e.wait(45_000)
    assert e.state == "no_leader, alerting"
    e.lead(TermEnd.RETURNED)
    assert e.state == "none"


def test_only_the_holders_stall_counts() -> None:
    e = Campaign()
    e.acquire(e.a)
    e.acquire(e.b)
    e.report(e.b, "x")
    e.report(e.a, "", "y")
    assert e.state == "none"
    e.release()
    assert (e.state, e.row.problem_since_wall_ms) == ("stalled, alerting", WALL_MS - 100)
    e.switch()
    e.acquire(e.b, election=c.ElectionSpec())
    assert e.state == "stalled"
    e.report(e.b)
    assert e.state == "none"


def test_switch_resets_failures_and_vacancy() -> None:
    e = Campaign()
    e.lead(TermEnd.FAILED, times=3)
    e.switch()
    assert e.state == "none"
    e.wait(644_999)
    assert e.state == "none"
    e.wait(1)
    assert e.state == "no_leader"


def test_holder_of_stale_token_is_no_leader() -> None:
    e = Campaign()
    e.acquire(e.a)
    e.switch(SwitchMode.KILL)
    e.wait(645_000)
    assert e.state == "no_leader" and "stale" in describe_cause(e.row)
    e.acquire(e.a)
    assert (e.state, e.row.terms[1].end) == ("none", TermEnd.SWITCHED_OFF)


def test_restore_keeps_election_and_ends_stall() -> None:
    e = Campaign()
    e.acquire(e.a)
    e.report(e.a, "x")
    e.transfer(e.b)
    e.machine.mark_restored(Restored("ann", "test"))
    e.twins = Twins(e.machine)
    e.wait(44_999)
    assert (e.leader, e.state, e.row.spec, e.row.failed_terms) == ("", "none", SPEC, 0)
    e.wait(1)
    assert e.state == "no_leader"


@pytest.mark.parametrize("level", [6, 7])
def test_owned_election_alerts_until_it_is_retired(level: int) -> None:
    e = Campaign(level)
    e.acquire(e.a)
    e.acquire(e.a, name="unowned", election=c.ElectionSpec())
    e.close(e.a)
    e.wait(HOUR_MS)
    e.do(c.SetLevel(level=7, release="0", actor="ann"))
    e.wait(60 * REMEMBERED_MS)
    assert e.state == "no_leader, alerting" and e.machine.elections() == [e.row]
    e.do(c.RetireElection(**X, **BY))
    assert not e.machine.elections()


@pytest.mark.gate
@pytest.mark.parametrize(("limit", "tenant"), [("ELECTIONS_PER_TENANT_MAX", "t"), ("ELECTIONS_MAX", "u")])
def test_owned_election_gives_way_only_after_a_week(monkeypatch: pytest.MonkeyPatch, limit: str, tenant: str) -> None:
    monkeypatch.setattr(elections, limit, 1)
    e = Campaign(7)
    e.lead(TermEnd.SHUTDOWN)
    e.wait(REMEMBERED_MS)
    e.acquire(e.open("back"))
    e.release()
    for wait_ms, name, kept in ((REMEMBERED_MS - 1, "y", "x"), (1, "z", "z")):
        e.wait(wait_ms)
        e.acquire(e.open(name, tenant=tenant), tenant=tenant, name=name)
        assert [row.name for row in e.machine.elections()] == [kept]
