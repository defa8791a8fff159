"""Declared elections: their terms, their limits and their switches."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.commands import SwitchMode, TermEnd
from sidecar.core.coordination import elections
from sidecar.core.kernel.results import Reason
from tests.core.coordination.campaign import BY, SPEC, WALL_MS, Campaign, X


@pytest.mark.gate
def test_terms_record_why_they_ended() -> None:
    e = Campaign()
    e.lead(TermEnd.RETURNED, times=4)
    e.lead(TermEnd.FAILED, duration_ms=70)
    e.lead(TermEnd.NONE)
    e.do(c.ReleaseLease(**X, **BY, token=e.acquire(e.a).token))
    e.acquire(e.open("c", ttl_ms=1_000))
    e.wait(1_000)
    e.acquire(e.a)
    e.transfer(e.b, stop_timeout_ms=0)
    e.close(e.b)
    e.acquire(e.a)
    e.switch(SwitchMode.KILL)
    e.release(TermEnd.FAILED)
    assert " ".join(f"{term.host}:{term.end.name}" for term in e.row.terms) == (
        "a:SWITCHED_OFF b:SHUTDOWN a:TRANSFERRED c:SESSION_EXPIRED a:OPERATOR a:RELEASED a:FAILED" + " a:RETURNED" * 3
    )
    assert (e.row.terms[6].duration_ms, e.row.terms[6].error) == (70, "KeyError")


def test_declaration_adopts_an_older_clients_hold() -> None:
    e = Campaign()
    e.acquire(e.a, election=None)
    assert not e.machine.elections()
    e.wait(1_000)
    e.acquire(e.b)
    e.wait(600_000)
    assert [(term.session, term.started_wall_ms) for term in e.row.terms] == [(e.a, WALL_MS)]
    assert e.state == "none"


def test_retry_may_add_the_declaration() -> None:
    e = Campaign()
    command, key = c.AcquireLease(**X, session=e.a), c.RequestKey("t", "", "r")
    assert e.do(command, key=key) == e.do(replace(command, election=SPEC, steps_down=True), key=key)


def test_semaphore_is_no_election() -> None:
    e = Campaign()
    e.lead(TermEnd.RETURNED)
    for session in (e.a, e.b):
        assert e.acquire(session, capacity=2).token and not e.machine.elections()


def test_lease_beyond_a_limit_stays_plain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elections, "ELECTIONS_PER_TENANT_MAX", 2)
    monkeypatch.setattr(elections, "ELECTIONS_MAX", 3)
    e = Campaign()
    for tenant, session in (("t", e.a), ("u", e.open("c", tenant="u"))):
        assert all(e.acquire(session, tenant=tenant, name=name).token for name in "xyz")
    assert [row.key for row in e.machine.elections()] == [("t", "x"), ("t", "y"), ("u", "x")]


def test_abandoned_election_without_owner_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elections, "ELECTIONS_PER_TENANT_MAX", 2)
    e = Campaign()
    e.acquire(e.a)
    e.acquire(e.a, name="y", election=c.ElectionSpec())
    e.close(e.a)
    for expected in (["x", "y"], ["x", "z"]):
        e.acquire(e.b, name="z")
        assert [row.name for row in e.machine.elections()] == expected
        e.wait(45_000)


@pytest.mark.parametrize("closes", [False, True])
def test_backoff_prevents_retirement(closes: bool) -> None:
    e = Campaign()
    retire = c.RetireElection(**X, **BY)
    e.lead(TermEnd.FAILED, duration_ms=10_000)
    e.wait(44_999)
    e.do(retire, Reason.ELECTION_IN_USE)
    if closes:
        e.close(e.a)
    else:
        e.wait(1)
    e.do(retire)
    assert not e.machine.elections()


def test_only_unused_election_can_be_retired() -> None:
    e = Campaign()
    retire = c.RetireElection(**X, **BY)
    e.acquire(e.a)
    e.do(retire, Reason.ELECTION_IN_USE)
    e.release()
    e.do(retire)
    e.do(retire, Reason.ELECTION_NOT_FOUND)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("mode", "tenant", "name"), [(SwitchMode.PAUSE, "t", "x"), (SwitchMode.DRAIN, "t", ""), (SwitchMode.PAUSE, "", "")]
)
def test_switch_stops_grants_of_elections_only(mode: SwitchMode, tenant: str, name: str) -> None:
    e = Campaign()
    e.acquire(e.a)
    e.acquire(e.b, election=None)
    e.switch(mode, tenant, name)
    assert e.acquire(e.a).already_held
    e.transfer(e.b, Reason.SWITCHED_OFF)
    e.release()
    e.acquire(e.a, Reason.SWITCHED_OFF, wait_ms=0)
    assert e.acquire(e.a, name="plain", election=None).token
    e.wait(599_999)
    assert (e.leader, e.state) == ("", "none")
    e.wait(1)
    assert e.leader == e.b


def test_switch_can_name_a_remembered_election() -> None:
    e = Campaign()
    e.do(c.SetLimits(limits=replace(e.machine.limits, events_max=1)))
    e.lead(TermEnd.SHUTDOWN)
    e.close(e.a)
    e.switch()
    e.acquire(e.b)
    assert not e.leader
    e.wait(600_000)
    assert e.leader == e.b


@pytest.mark.parametrize(("level", "events"), [(5, 0), (6, 1)])
def test_new_metadata_is_an_event(level: int, events: int) -> None:
    e = Campaign(level)
    revisions = [e.do(c.AcquireLease(**X, session=e.a, metadata=text)).revision for text in ("old", "new", "new")]
    assert revisions[-1] - revisions[0] == events
