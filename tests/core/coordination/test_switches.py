"""Switches: what is in force, what a kill makes stale, and what goes on."""

from __future__ import annotations

from typing import Any, TypeVar

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.commands import SwitchMode
from sidecar.core.coordination.switches import ENDED_MAX
from sidecar.core.kernel import results
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Reason
from sidecar.core.machine import Machine
from tests.core.derived import check_derived, restored

R = TypeVar("R")


class Life:
    """A machine, and the time at which the next command reaches it."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.now_ms = 1_000
        self.events: list[Event] = []

    def do(self, command: c.Command) -> results.Result:
        stamp = c.Stamp(self.now_ms, self.now_ms + 1_000_000)
        result, events = self.machine.apply(stamp, c.Request(command=command))
        self.events.extend(events)
        check_derived(self.machine)
        return result

    def get(self, command: c.Command, kind: type[R]) -> R:
        result = self.do(command)
        assert isinstance(result, kind), result
        return result

    def refused(self, command: c.Command, reason: Reason) -> dict[str, str]:
        result = self.get(command, results.Rejected)
        assert result.reason is reason, result
        return dict(result.facts)

    def open(self, tenant: str = "t", ttl_ms: int = 60_000) -> str:
        suffix = f"q{self.machine.revision}"
        return self.get(c.OpenSession(tenant=tenant, suffix=suffix, ttl_ms=ttl_ms), results.SessionOpened).session

    def acquire(self, session: str, name: str = "x", **options: Any) -> c.AcquireLease:
        return c.AcquireLease(tenant="t", name=name, session=session, **options)

    def token(self, session: str, name: str = "x") -> int:
        return self.get(self.acquire(session, name), results.LeaseGranted).token

    def set(self, mode: SwitchMode, tenant: str = "", expires_after_ms: int = 0) -> str:
        return self.get(switch(mode, tenant, expires_after_ms), results.SwitchIsSet).switch

    def clear(self, found: str, tenant: str = "") -> None:
        self.get(c.ClearSwitch(tenant=tenant, switch=found, actor="bob", reason="over"), results.Done)

    def restart(self) -> None:
        self.machine = restored(self.machine)


def switch(mode: SwitchMode, tenant: str = "", expires_after_ms: int = 0) -> c.SetSwitch:
    return c.SetSwitch(mode=mode, actor="ann", reason="cost", tenant=tenant, expires_after_ms=expires_after_ms)


KILL = SwitchMode.KILL
DRAIN = SwitchMode.DRAIN
PAUSE = SwitchMode.PAUSE


def test_a_switch_is_in_force_over_its_scope_and_no_other() -> None:
    life = Life()
    of_tenant = life.set(DRAIN, "t")
    effective = life.machine.effective_switch
    assert effective("t", "j") is not None and effective("u", "j") is None
    of_fleet = life.set(PAUSE)
    found = [effective("t", "j"), effective("u", "j")]
    assert [row.switch for row in found if row is not None] == [of_tenant, of_fleet]
    assert [row.switch for row in life.machine.switches_concerning("t")] == [of_fleet, of_tenant]
    assert [row.switch for row in life.machine.switches_concerning("u")] == [of_fleet]


def test_widest_scope_wins_among_equal_switches() -> None:
    life = Life()
    life.set(PAUSE, "t")
    of_fleet = life.set(PAUSE)
    row = life.machine.effective_switch("t", "j")
    assert row is not None and row.switch == of_fleet


def test_only_stronger_switch_replaces_existing_one() -> None:
    life = Life()
    first = life.set(PAUSE)
    second = life.get(switch(KILL), results.SwitchIsSet)
    assert second.replaced == first
    facts = life.refused(switch(DRAIN), Reason.SWITCH_STRONGER)
    assert facts == {"switch_id": second.switch, "mode": "kill"}
    row = life.machine.switch("", first)
    assert row is not None and (row.end_cause, row.end_actor) == ("replaced", "ann")
    kinds = [(event.kind, event.subject, event.cause) for event in life.events]
    assert kinds == [
        (Kind.SWITCH_SET, first, "pause"),
        (Kind.SWITCH_CLEARED, first, "replaced"),
        (Kind.SWITCH_SET, second.switch, "kill"),
    ]


def test_updating_reason_does_not_repeat_kill() -> None:
    life = Life()
    found = life.set(KILL, "t")
    epoch = life.machine.kill_epoch
    told = c.SetSwitch(mode=KILL, actor="bob", reason="it cost too much", tenant="t", reason_for=found)
    assert life.get(told, results.SwitchIsSet).switch == found
    row = life.machine.switch("t", found)
    assert row is not None and (row.reason, row.actor, row.ended_ms) == ("it cost too much", "ann", 0)
    assert (life.events[-1].kind, life.events[-1].actor) == (Kind.SWITCH_SET, "bob")
    assert life.machine.kill_epoch == epoch
    life.clear(found, "t")
    life.refused(told, Reason.SWITCH_STALE)


def test_clearing_requires_id_of_active_switch() -> None:
    life = Life()
    first = life.set(KILL, "t")
    life.refused(c.ClearSwitch(tenant="u", switch=first, actor="b", reason="r"), Reason.SWITCH_NOT_FOUND)
    life.refused(c.ClearSwitch(tenant="t", switch="k999", actor="b", reason="r"), Reason.SWITCH_NOT_FOUND)
    second = life.set(KILL, "t")
    late = c.ClearSwitch(tenant="t", switch=first, actor="b", reason="r")
    assert life.refused(late, Reason.SWITCH_STALE)["current_switch_id"] == second
    life.clear(second, "t")
    assert life.machine.effective_switch("t", "") is None
    assert life.refused(late, Reason.SWITCH_STALE)["current_switch_id"] == ""


def test_switch_survives_restart_and_expires_by_cluster_time() -> None:
    life = Life()
    found = life.set(PAUSE, expires_after_ms=5_000)
    life.restart()
    assert life.machine.next_deadline_ms() == 6_000
    life.now_ms = 5_999
    life.do(c.Tick())
    assert life.machine.effective_switch("t", "j") is not None
    life.now_ms = 6_000
    life.do(c.Tick())
    assert life.machine.effective_switch("t", "j") is None
    row = life.machine.switch("", found)
    assert row is not None and (row.end_cause, row.ended_ms) == ("expired", 6_000)


def test_kill_rejects_acquire_and_begin_even_when_repeated() -> None:
    life = Life()
    a = life.open()
    b = life.open("u")
    token = life.token(a)
    life.get(c.BeginRecord(tenant="t", key="k", session=a), results.RecordBegun)
    life.get(c.CompleteRecord(tenant="t", key="k", session=a, attempt=1, result=b"r"), results.RecordCompleted)
    found = life.set(KILL, "t")
    facts = life.refused(life.acquire(a), Reason.SWITCHED_OFF)
    assert facts == {
        "switch_id": found, "scope": "tenant", "mode": "kill", "reason": "cost", "actor": "ann",
        "since_wall_ms": "1001000",
    }  # fmt: skip
    life.refused(c.BeginRecord(tenant="t", key="k", session=a), Reason.SWITCHED_OFF)
    life.refused(c.BeginRecord(tenant="t", key="new", session=a), Reason.SWITCHED_OFF)
    transfer = c.TransferLease(tenant="t", name="x", token=token, to_session=life.open(), session=a)
    life.refused(transfer, Reason.SWITCHED_OFF)
    life.get(c.AcquireLease(tenant="u", name="x", session=b), results.LeaseGranted)
    life.get(c.BeginRecord(tenant="u", key="k", session=b), results.RecordBegun)


@pytest.mark.parametrize("mode", [PAUSE, DRAIN])
def test_a_pause_and_a_drain_leave_leases_and_records_alone(mode: SwitchMode) -> None:
    life = Life()
    token = life.token(a := life.open())
    life.set(mode)
    assert life.token(a) == token
    life.get(c.BeginRecord(tenant="t", key="k", session=a, fence_lease="x", fence_token=token), results.RecordBegun)
    assert life.machine.kill_epoch == 0


def test_records_can_be_completed_under_kill() -> None:
    life = Life()
    a = life.open()
    token = life.token(a)
    for key in ("done", "failed"):
        life.get(c.BeginRecord(tenant="t", key=key, session=a), results.RecordBegun)
    life.set(KILL)
    life.get(c.CompleteRecord(tenant="t", key="done", session=a, attempt=1), results.RecordCompleted)
    life.get(c.FailRecord(tenant="t", key="failed", session=a, attempt=1, retryable=True), results.Done)
    assert life.get(c.RenewSessions(sessions=(a,)), results.SessionsRenewed).ended == ()
    life.get(c.ReleaseLease(tenant="t", name="x", token=token, session=a), results.Done)


def test_fence_from_before_kill_stays_stale() -> None:
    life = Life()
    a = life.open()
    token = life.token(a)
    begin = c.BeginRecord(tenant="t", key="k", session=a, fence_lease="x", fence_token=token)
    complete = c.CompleteRecord(tenant="t", key="k", session=a, attempt=1)
    life.get(begin, results.RecordBegun)
    found = life.set(KILL, "t")
    assert life.refused(complete, Reason.FENCE_STALE)["killed_by"] == found
    life.clear(found, "t")
    assert life.refused(complete, Reason.FENCE_STALE)["killed_by"] == found
    life.restart()
    assert life.refused(begin, Reason.FENCE_STALE)["current_token"] == "0"
    transfer = c.TransferLease(tenant="t", name="x", token=token, to_session=life.open(), session=a)
    assert life.refused(transfer, Reason.TOKEN_STALE)["killed_by"] == found


def test_killed_lease_stays_held_until_released_or_reacquired() -> None:
    life = Life()
    a = life.open()
    b = life.open()
    old = life.token(a)
    life.clear(life.set(KILL))
    life.refused(life.acquire(b), Reason.LEASE_HELD)
    new = life.get(life.acquire(a), results.LeaseGranted)
    assert new.token > old and not new.already_held
    assert life.token(a) == new.token
    assert [(event.kind, event.token, event.cause) for event in life.events[-2:]] == [
        (Kind.LEASE_RELEASED, old, "killed"),
        (Kind.LEASE_GRANTED, new.token, ""),
    ]
    row = life.machine.lease("t", "x")
    assert row is not None and [holder.token for holder in row.holders] == [new.token]
    assert life.machine.killed_by("t", row.holders[0].kill_epoch) == ""


def test_waiter_stays_queued_and_is_granted_after_clear() -> None:
    life = Life()
    a = life.open()
    b = life.open()
    token = life.token(a)
    life.get(life.acquire(b, wait_ms=20_000, waiter="w"), results.LeaseQueued)
    found = life.set(KILL, "t", expires_after_ms=10_000)
    life.get(c.ReleaseLease(tenant="t", name="x", token=token, session=a), results.Done)
    life.restart()
    row = life.machine.lease("t", "x")
    assert row is not None and not row.holders and [waiter.session for waiter in row.waiters] == [b]
    life.now_ms = 11_000
    life.do(c.Tick())
    row = life.machine.lease("t", "x")
    assert row is not None and [holder.session for holder in row.holders] == [b]
    other = life.machine.switch("t", found)
    assert other is not None and other.end_cause == "expired"


def test_queue_stays_blocked_while_another_kill_is_active() -> None:
    life = Life()
    a = life.open()
    b = life.open()
    token = life.token(a)
    life.get(life.acquire(b, wait_ms=20_000, waiter="w"), results.LeaseQueued)
    of_fleet = life.set(KILL)
    of_tenant = life.set(KILL, "t")
    life.get(c.ReleaseLease(tenant="t", name="x", token=token, session=a), results.Done)
    life.clear(of_fleet)
    row = life.machine.lease("t", "x")
    assert row is not None and not row.holders
    life.clear(of_tenant, "t")
    row = life.machine.lease("t", "x")
    assert row is not None and [holder.session for holder in row.holders] == [b]


def test_wait_timing_out_under_kill_reports_switched_off() -> None:
    life = Life()
    a = life.open()
    b = life.open()
    life.token(a)
    request = c.Request(
        command=life.acquire(b, wait_ms=2_000, waiter="w"), key=c.RequestKey("t", "", "once"), not_after_ms=0
    )
    life.machine.apply(c.Stamp(life.now_ms, 0), request)
    life.set(KILL)
    life.now_ms = 3_000
    life.do(c.Tick())
    result, _ = life.machine.apply(c.Stamp(life.now_ms, 0), request)
    assert isinstance(result, results.Rejected) and result.reason is Reason.SWITCHED_OFF


def test_kill_epoch_only_grows_and_applies_per_scope() -> None:
    life = Life()
    life.clear(life.set(KILL, "t"), "t")
    life.clear(life.set(KILL, "u"), "u")
    assert life.machine.kill_epoch == 2
    assert [bool(life.machine.killed_by(tenant, 1)) for tenant in ("t", "u", "v")] == [False, True, False]
    life.clear(life.set(KILL))
    life.restart()
    assert life.machine.kill_epoch == 3
    assert [bool(life.machine.killed_by(tenant, 2)) for tenant in ("t", "u", "v")] == [True, True, True]
    assert life.machine.killed_by("t", 3) == ""


def test_kill_epochs_of_unused_tenants_are_evicted() -> None:
    life = Life()
    life.do(c.SetLimits(limits=c.Limits(switches_max=2)))
    life.open("t1")
    for number in range(4):
        life.clear(life.set(KILL, f"t{number}"), f"t{number}")
    assert dict(life.machine._switches.floors).keys() == {"t1", "t3"}
    assert life.machine.killed_by("t1", 1)


def test_switches_in_force_are_bounded_but_the_fleet_can_always_be_stopped() -> None:
    life = Life()
    life.do(c.SetLimits(limits=c.Limits(switches_max=1)))
    life.set(PAUSE, "t")
    assert life.refused(switch(PAUSE, "u"), Reason.SWITCHES_FULL)["limit"] == "switches_max"
    life.set(KILL, "t")
    life.set(KILL)


@pytest.mark.gate
def test_switches_list_newest_first_with_bounded_history() -> None:
    life = Life()
    ids = [life.set(PAUSE, "t") for _ in range(ENDED_MAX + 5)]
    other = life.set(PAUSE, "u")
    page = life.machine.switches
    assert [row.switch for row in page(None, False, "", 10)] == [other, ids[-1]]
    assert [row.switch for row in page("t", True, "", 3)] == ids[-1:-4:-1]
    assert [row.switch for row in page("t", True, ids[-3], 1_000)] == ids[4:-3][::-1]
    assert page("", True, "", 10) == [] == page("t", True, "k0", 10)
    assert life.machine.switch("t", ids[3]) is None and life.machine.switch("t", ids[4]) is not None
    life.refused(c.ClearSwitch(tenant="t", switch=ids[3], actor="b", reason="r"), Reason.SWITCH_NOT_FOUND)


def kill_lease(name: str, tenant: str = "t") -> c.SetSwitch:
    return c.SetSwitch(mode=KILL, actor="ann", reason="cost", tenant=tenant, job=name)


def test_lease_switch_needs_level_and_known_name() -> None:
    life = Life()
    life.do(c.SetLevel(level=4, release="4", actor="ann"))
    life.token(life.open())
    life.refused(kill_lease("x"), Reason.JOB_NOT_FOUND)
    life.do(c.SetLevel(level=5, release="5", actor="ann"))
    life.refused(kill_lease("y"), Reason.JOB_NOT_FOUND)
    life.refused(kill_lease("x", "u"), Reason.JOB_NOT_FOUND)
    life.get(kill_lease("x"), results.SwitchIsSet)


def test_killed_lease_keeps_queue_across_restart() -> None:
    life = Life()
    life.do(c.SetLevel(level=5, release="5", actor="ann"))
    leader = life.open()
    standby = life.open()
    token = life.token(leader)
    life.get(life.acquire(standby, wait_ms=10_000, waiter="w"), results.LeaseQueued)
    found = life.get(kill_lease("x"), results.SwitchIsSet).switch
    life.restart()
    life.refused(
        c.TransferLease(tenant="t", name="x", token=token, to_session=standby, session=leader), Reason.SWITCHED_OFF
    )
    life.get(c.ReleaseLease(tenant="t", name="x", token=token, session=leader), results.Done)
    life.refused(life.acquire(leader), Reason.SWITCHED_OFF)
    assert not life.machine.session_leases(standby)
    life.clear(found, "t")
    assert life.machine.session_leases(standby)


@pytest.mark.gate
@pytest.mark.parametrize("end", ["cleared", "expired", "replaced", "evicted"])
def test_killed_lease_token_stays_stale(end: str) -> None:
    life = Life()
    life.do(c.SetLevel(level=5, release="5", actor="ann"))
    leader = life.open()
    standby = life.open()
    old = life.token(leader)
    other = life.token(leader, "y")
    found = life.get(replace(kill_lease("x"), expires_after_ms=1_000), results.SwitchIsSet).switch
    if end == "replaced":
        found = life.get(kill_lease("x"), results.SwitchIsSet).switch
    if end == "expired":
        life.now_ms += 1_000
        life.do(c.Tick())
    else:
        life.clear(found, "t")
    if end == "evicted":
        for _ in range(ENDED_MAX + 1):
            life.set(PAUSE, "t")
        found = "epoch 1"
    life.restart()
    transfer = c.TransferLease(tenant="t", name="x", token=old, to_session=standby, session=leader)
    assert life.refused(transfer, Reason.TOKEN_STALE)["killed_by"] == found
    life.refused(life.acquire(standby), Reason.LEASE_HELD)
    new = life.token(leader)
    assert new > old
    # A client retries this release in the background, so it can arrive after the next acquire.
    life.refused(c.ReleaseLease(tenant="t", name="x", token=old, session=leader), Reason.TOKEN_STALE)
    assert life.token(leader) == new
    assert life.token(leader, "y") == other


@pytest.mark.parametrize("mode", [PAUSE, DRAIN])
def test_weaker_lease_switch_spares_token(mode: SwitchMode) -> None:
    life = Life()
    life.do(c.SetLevel(level=5, release="5", actor="ann"))
    leader = life.open()
    token = life.token(leader)
    life.get(replace(kill_lease("x"), mode=mode), results.SwitchIsSet)
    assert life.token(leader) == token
