"""The stalls that sessions report."""

from __future__ import annotations

from sidecar.core.kernel.results import Reason
from tests.core.coordination.campaign import Campaign


def test_report_replaces_stalls_and_keeps_starts() -> None:
    e = Campaign()
    e.wait(1_000)
    e.report(e.a, "x", "y")
    e.wait(1_000)
    e.report(e.a, "y", "z")
    assert [(each.lease, each.since_ms) for each in e.machine.stalls[e.a]] == [("y", 900), ("z", 1_900)]
    e.report(e.a)
    assert not e.machine.stalls


def test_stalls_end_with_their_session() -> None:
    e = Campaign()
    e.report(e.a, "x")
    e.close(e.a)
    e.report(e.a, "x", rejected=Reason.SESSION_NOT_FOUND)
    assert not e.machine.stalls


def test_invalid_report_changes_nothing() -> None:
    e = Campaign()
    e.report(e.a, *"x" * 33, rejected=Reason.INVALID_COMMAND)
    e.report(e.a, "x" * 257, rejected=Reason.INVALID_COMMAND)
    e.report(e.open("c", tenant="u"), "x", rejected=Reason.SESSION_FOREIGN)
    assert not e.machine.stalls
