"""The profile ``core``: its checks bite, on histories made up here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from chaos.sim.checkers.leases import Applied, Belief, HistoryChecker
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import SECOND, Shape
from chaos.sim.simulation import simulate
from chaos.sim.world.world import World
from sidecar.core.commands import AcquireLease, CancelWait, CancelWaits, OpenSession, Request, RequestKey, Stamp, Tick
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Done, LeaseGranted, Result, SessionOpened

# ---- made-up histories --------------------------------------------------------------------------------


NOW = Stamp(9_000, 9_000)


def new_checker() -> HistoryChecker:
    world = World(0, Shape())
    world.now_us = 10 * SECOND
    return HistoryChecker(world)


def event(revision: int, kind: Kind, subject: str = "job", **fields: Any) -> Event:
    return Event(revision=revision, kind=kind, tenant=TENANT, subject=subject, cluster_ms=1, wall_ms=1, **fields)


def happens(
    checker: HistoryChecker, index: int, *events: Event, request: Request | None = None, result: Result | None = None
) -> None:
    checker.on_apply("n1", index, 1, [(NOW, request or Request(command=Tick()), result or Done(), list(events))])


def _opened(name: str, session: str, revision: int, not_after_ms: int = 0) -> Applied:
    request = Request(
        command=OpenSession(tenant=TENANT, suffix="x"),
        key=RequestKey(tenant=TENANT, origin="", name=name),
        not_after_ms=not_after_ms,
    )
    result = SessionOpened(session=session, opened_ms=1, deadline_ms=2, revision=revision)
    return NOW, request, result, [event(revision, Kind.SESSION_OPENED, session, session=session)]


def _two_holders(checker: HistoryChecker) -> None:
    checker.believe("job", Belief("a1", 1, 11 * SECOND))
    checker.believe("job", Belief("a2", 2, 11 * SECOND))


def _a_token_again(checker: HistoryChecker) -> None:
    happens(checker, 3, event(1, Kind.LEASE_GRANTED, session="s1", token=5))
    happens(checker, 4, event(2, Kind.LEASE_GRANTED, session="s2", token=5))


def _granted_to_a_dead_session(checker: HistoryChecker) -> None:
    happens(
        checker,
        3,
        event(1, Kind.SESSION_CLOSED, "s1", session="s1"),
        event(2, Kind.LEASE_GRANTED, session="s1", token=1),
    )


def _granted_to_one_who_gave_up(checker: HistoryChecker) -> None:
    cancel = CancelWait(tenant=TENANT, name="job", session="s1", waiter="w1")
    happens(checker, 3, request=Request(command=cancel))
    happens(checker, 4, event(1, Kind.LEASE_GRANTED, session="s1", waiter="w1", token=1))


def _granted_after_withdrawal(checker: HistoryChecker) -> None:
    cancel = CancelWaits(tenant=TENANT, session="s1", waits=(("other", "w0"), ("job", "w1")))
    happens(checker, 3, request=Request(command=cancel))
    happens(checker, 4, event(1, Kind.LEASE_GRANTED, session="s1", waiter="w1", token=1))


def _expired_early(checker: HistoryChecker) -> None:
    checker.session_safe["s1"] = lambda: 11 * SECOND
    happens(checker, 3, event(1, Kind.SESSION_EXPIRED, "s1", session="s1"))


def _completed_twice(checker: HistoryChecker) -> None:
    happens(checker, 3, event(1, Kind.RECORD_COMPLETED, "key", attempt=1))
    happens(checker, 4, event(2, Kind.RECORD_COMPLETED, "key", attempt=2))


def _told_two_results(checker: HistoryChecker) -> None:
    checker.on_record_completed("a1", "key", b"one")
    checker.on_record_completed("a2", "key", b"two")


def _begun_twice(checker: HistoryChecker) -> None:
    happens(checker, 3, event(1, Kind.RECORD_BEGUN, "key", session="s1", attempt=1))
    happens(checker, 4, event(2, Kind.RECORD_BEGUN, "key", session="s2", attempt=1))


def _applied_twice(checker: HistoryChecker) -> None:
    checker.on_apply("n1", 3, 1, [_opened("r1", "s1", 1)])
    checker.on_apply("n1", 4, 1, [_opened("r1", "s2", 2)])


def _happened_after_a_definite_no(checker: HistoryChecker) -> None:
    checker.on_definite_failure("a1", RequestKey(tenant=TENANT, origin="", name="r1"))
    checker.on_apply("n1", 3, 1, [_opened("r1", "s1", 1)])


def _a_definite_no_after_it_happened(checker: HistoryChecker) -> None:
    checker.on_apply("n1", 3, 1, [_opened("r1", "s1", 1)])
    checker.on_definite_failure("a1", RequestKey(tenant=TENANT, origin="", name="r1"))


def _applied_after_its_deadline(checker: HistoryChecker) -> None:
    checker.on_apply("n1", 3, 1, [_opened("r1", "s1", 1, not_after_ms=8_999)])


def _time_runs_ahead(checker: HistoryChecker) -> None:
    checker.on_apply("n1", 3, 1, [(Stamp(10_100, 0), Request(command=Tick()), Done(), [])])


def _proposed_again_and_again(checker: HistoryChecker) -> None:
    checker.on_apply("n1", 3, 1_000, [])


def _a_gap_of_revisions(checker: HistoryChecker) -> None:
    happens(checker, 3, event(1, Kind.SESSION_OPENED))
    happens(checker, 4, event(3, Kind.SESSION_OPENED))


def _other_events_elsewhere(checker: HistoryChecker) -> None:
    happens(checker, 3, event(1, Kind.SESSION_OPENED, "s1"))
    checker.on_apply("n2", 3, 1, [(NOW, Request(command=Tick()), Done(), [event(1, Kind.SESSION_OPENED, "s2")])])


def _granted_anew_after_it_was_given_up(checker: HistoryChecker) -> None:
    for number, waiter in enumerate(("w1", "w2"), 1):
        acquire = AcquireLease(tenant=TENANT, name="job", session="s1", waiter=waiter)
        request = Request(command=acquire, key=RequestKey(TENANT, "s1", "", 7))
        granted = LeaseGranted(token=number, already_held=False, ttl_ms=1, revision=2 * number - 1)
        grant = event(2 * number - 1, Kind.LEASE_GRANTED, session="s1", token=number, waiter=waiter)
        happens(checker, 2 * number, grant, request=request, result=granted)
        cancel = CancelWait(tenant=TENANT, name="job", session="s1", waiter=waiter)
        end = event(2 * number, Kind.LEASE_RELEASED, session="s1", token=number)
        happens(checker, 2 * number + 1, end, request=Request(command=cancel))


def _told_of_what_is_lost(checker: HistoryChecker) -> None:
    happens(checker, 3, event(1, Kind.LEASE_GRANTED, session="s1", token=1))
    happens(checker, 4, event(2, Kind.LEASE_RELEASED, session="s1", token=1))
    checker.on_lease_confirmed("n2", "job", 1, 3)  # it does not know yet
    assert not checker.checkers.violations
    checker.on_lease_confirmed("n1", "job", 1, 4)


@pytest.mark.parametrize(
    ("history", "kind"),
    [
        (_two_holders, "two-holders"),
        (_a_token_again, "token"),
        (_granted_to_a_dead_session, "granted-to-dead"),
        (_granted_to_one_who_gave_up, "granted-to-dead"),
        (_granted_after_withdrawal, "granted-to-dead"),
        (_granted_anew_after_it_was_given_up, "granted-twice"),
        (_told_of_what_is_lost, "told-what-is-lost"),
        (_expired_early, "expired-early"),
        (_completed_twice, "completed-twice"),
        (_told_two_results, "completed-twice"),
        (_begun_twice, "begun-twice"),
        (_applied_twice, "applied-twice"),
        (_happened_after_a_definite_no, "definite-but-happened"),
        (_a_definite_no_after_it_happened, "definite-but-happened"),
        (_applied_after_its_deadline, "applied-late"),
        (_time_runs_ahead, "cluster-time"),
        (_proposed_again_and_again, "storm"),
        (_a_gap_of_revisions, "revision"),
        (_other_events_elsewhere, "digest"),
    ],
)
def test_bad_history_reports_expected_violation(history: Callable[[HistoryChecker], None], kind: str) -> None:
    checker = new_checker()
    history(checker)
    assert list(checker.checkers.violations) == [kind]


def test_good_history_has_no_violations() -> None:
    checker = new_checker()
    checker.believe("job", Belief("a1", 1, 11 * SECOND))
    checker.believe("job", Belief("a1", 1, 12 * SECOND))
    checker.disbelieve("job", "a1")
    checker.believe("job", Belief("a2", 2, 11 * SECOND))
    checker.on_apply("n1", 3, 1, [_opened("r1", "s1", 1)])
    checker.on_apply("n2", 3, 1, [_opened("r1", "s1", 1)])
    acquire = Request(command=AcquireLease(tenant=TENANT, name="job", session="s1", waiter="w1"))
    granted = LeaseGranted(token=1, already_held=False, ttl_ms=1, revision=2)
    happens(
        checker, 4, event(2, Kind.LEASE_GRANTED, session="s1", token=1, waiter="w1"), request=acquire, result=granted
    )
    checker.on_record_completed("a1", "key", b"one")
    checker.on_record_completed("a2", "key", b"one")
    assert checker.checkers.violations == {}


# ---- found here ---------------------------------------------------------------------------------------


@pytest.mark.sim
def test_lost_disk_profile_has_no_violations() -> None:
    admissions = 0
    for seed in range(5, 25):  # Any change to the product reshuffles the seeds, and not every run loses a disk.
        outcome = simulate("lost-disks", seed)
        assert not outcome.violations, outcome.violations
        admissions += "empty node admitted as a voter" in outcome.reached
        if admissions == 3:
            break
    assert admissions == 3
