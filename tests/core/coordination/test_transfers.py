"""Graceful transfers of leases."""

from __future__ import annotations

from typing import Any

import pytest

from sidecar.core.commands import SwitchMode, TermEnd, Tick
from tests.core.coordination.campaign import Campaign


def transferring(**fields: Any) -> tuple[Campaign, str]:
    """Return an election whose holder "h" was asked to step down for "b", although "a" is first in the queue."""
    e = Campaign()
    holder = e.open("h", ttl_ms=10_000)
    for session in (holder, e.a, e.b):
        e.acquire(session, **fields)
    assert e.transfer(e.b).token == 0
    return e, holder


@pytest.mark.gate
@pytest.mark.parametrize("how", ["release", "close", "timeout"])
def test_target_follows_the_end_of_the_hold(how: str) -> None:
    e, holder = transferring()
    e.wait(4_999)
    assert e.leader == holder
    {"release": e.release, "close": lambda: e.close(holder), "timeout": lambda: e.wait(1)}[how]()
    assert (e.leader, e.row.terms[1].end) == (e.b, TermEnd.TRANSFERRED)
    assert e.transfer(e.a).token == 0, "a waiter that is granted the lease steps down too"


@pytest.mark.gate
@pytest.mark.parametrize("lock_delay_ms", [0, 1_000])
def test_expiry_transfers_unless_lock_delay_applies(lock_delay_ms: int) -> None:
    e, _ = transferring(lock_delay_ms=lock_delay_ms)
    e.transfer(e.b, stop_timeout_ms=20_000)
    e.wait(10_000)
    assert (e.leader, e.row.terms[-1].end) == ("" if lock_delay_ms else e.b, TermEnd.SESSION_EXPIRED)


@pytest.mark.parametrize("wait_ms", [0, 5_000])
def test_queue_follows_if_target_is_gone(wait_ms: int) -> None:
    e, holder = transferring()
    e.close(e.b)
    e.wait(wait_ms)
    assert e.leader == holder
    e.release()
    assert e.leader == e.a


@pytest.mark.gate
@pytest.mark.parametrize("mode", SwitchMode)
def test_switch_prevents_pending_transfer(mode: SwitchMode) -> None:
    e, _ = transferring()
    e.switch(mode)
    e.release()
    assert not e.leader


def test_older_holder_is_replaced_at_once() -> None:
    e = Campaign()
    e.acquire(e.a, steps_down=False)
    assert e.transfer(e.b).token and e.leader == e.b
    e.acquire(e.b)
    assert e.transfer(e.a).token == 0


@pytest.mark.gate
@pytest.mark.parametrize("stop_timeout_ms", [5_000, 20_000], ids=["holder-is-late", "holder-expires"])
@pytest.mark.parametrize("now_ms", [11_000, 12_000])
def test_expired_target_is_granted_nothing(stop_timeout_ms: int, now_ms: int) -> None:
    """One late tick ends the hold first, while the target's session is overdue but still stored."""
    e = Campaign()
    holder, target = e.open("h", ttl_ms=10_000), e.open("t", ttl_ms=11_000)
    token = e.acquire(holder).token
    e.acquire(e.a)
    e.transfer(target, stop_timeout_ms=stop_timeout_ms)
    e.now_ms = now_ms
    e.do(Tick())
    assert (e.leader, e.machine.last_token) == (e.a, token + 1)
