"""Tenants share the requests and tokens of a fleet limit, and its holds."""

from __future__ import annotations

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.limits import limit_queues
from sidecar.core.kernel import field_bounds, results
from sidecar.core.machine import Machine


def do(machine, command, now_ms=0, key=None):
    return machine.apply(c.Stamp(now_ms, now_ms), c.Request(command=command, key=key))[0]


def fleet(**bounds):
    machine = Machine()
    do(machine, c.SetLevel(level=2, release="0", actor="ann"))
    do(machine, c.SetSharedLimit(tenant="", name="api", actor="ann", **bounds))
    return machine


def take(machine, tenant, number, tokens=10, **more):
    key = c.RequestKey(tenant, "", str(number))
    more |= {"requests": 1, "tokens": tokens, "wait_max_ms": field_bounds.WAIT_MAX_MS}
    return do(machine, c.TakeFromLimit(tenant=tenant, name="api", request=key.name, **more), 0, key)


def served(machine, tenants, **options):
    """All ask once, at the same time. Returns the time and tenant of each grant."""
    answers = [(tenant, take(machine, tenant, at, **options.get(tenant, {}))) for at, tenant in enumerate(tenants)]
    grants = [(0, tenant) for tenant, answer in answers if isinstance(answer, results.Done)]
    while (now_ms := machine.next_deadline_ms()) is not None:
        _, events = machine.apply(c.Stamp(now_ms, now_ms), c.Request(command=c.Tick()))
        grants += [(now_ms, event.tenant) for event in events if event.cause == "granted"]
    return grants


@pytest.mark.parametrize("bounds", [{"requests_max": 24}, {"tokens_max": 240}])
def test_tenants_alternate_and_use_full_capacity(bounds):
    grants = served(fleet(**bounds), "a" * 40 + "b" * 6 + "c" * 2, a={"priority": 100})
    assert "".join(tenant for _, tenant in grants) == "aa" + "bcbc" + "ab" * 4 + "a" * 34
    own = fleet()
    do(own, c.SetSharedLimit(tenant="a", name="api", actor="ann", **bounds))
    assert [at_ms for at_ms, _ in grants] == [at_ms for at_ms, _ in served(own, "a" * 48)]


def test_large_requests_get_no_larger_share_of_limit():
    grants = served(fleet(tokens_max=500), "aaa" + "b" * 8, a={"tokens": 40})
    assert "".join(tenant for _, tenant in grants) == "abbbbabbbba"


@pytest.mark.parametrize(
    ("trusted", "actor", "holds_all"),
    [("", "", False), ("b", "", False), ("a", "", True), ("*", "", True), ("a", "ann", False)],
)
def test_only_trusted_tenant_429_delays_other_tenants(trusted, actor, holds_all):
    machine = fleet(requests_max=24, trusted=tuple(trusted))
    do(machine, c.HoldSharedLimit(tenant="a", name="api", for_ms=50_000, held_by="bot", actor=actor, reason="secret"))
    assert "secret" not in repr(machine.shared_limit("", "api"))
    assert served(machine, "ab") == ([(50_000, "a"), (51_000, "b")] if holds_all else [(0, "b"), (50_000, "a")])


def test_trusted_tenant_cannot_end_fleet_backoff():
    machine = fleet(trusted=("a",))
    for for_ms in (9, 0):
        do(machine, c.HoldSharedLimit(tenant="a", name="api", for_ms=for_ms, held_by="bot"))
    assert served(machine, "b") == [(9, "b")]


def test_limit_queue_is_bounded_and_deduplicates_requests(monkeypatch):
    monkeypatch.setattr(limit_queues, "WAITING_MAX", 2)
    machine = fleet(requests_max=12)
    assert [type(take(machine, "a", each)) for each in (0, 1, 2, 1, 3)] == [
        results.Done,
        *[results.LimitQueued] * 3,
        results.Rejected,
    ]
    do(machine, c.LeaveLimit(tenant="a", request="2"))
    assert served(machine, "b") == [(5_000, "b"), (10_000, "a")]
    assert [type(take(machine, "a", each)) for each in (1, 2)] == [results.Done, results.LimitQueued]


def test_backoff_request_is_idempotent_across_listeners():
    machine = fleet()
    key = c.RequestKey("a", "", "once")
    for by in ("socket", "certificate"):
        assert isinstance(
            do(machine, c.HoldSharedLimit(tenant="a", name="api", for_ms=9, held_by=by), 0, key), results.Done
        )


def test_smaller_request_does_not_overtake_the_queue():
    grants = served(fleet(tokens_max=500), "bab", a={"tokens": 500})
    assert "".join(tenant for _, tenant in grants) == "bab"


def test_cancelled_take_can_be_queued_again():
    machine = fleet(requests_max=12)
    take(machine, "a", 0)
    take(machine, "a", 1)
    do(machine, c.LeaveLimit(tenant="a", request="1"))
    take(machine, "a", 1)
    assert served(machine, "") == [(5_000, "a")]
