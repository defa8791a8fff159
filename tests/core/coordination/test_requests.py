"""The table of request outcomes that makes retries idempotent."""

from __future__ import annotations

from sidecar.core.commands import AcquireLease, Limits, OpenSession, ReleaseLease, RequestKey, Stamp
from sidecar.core.coordination.requests import Requests, fingerprint_of
from sidecar.core.kernel.part import EndedSession
from sidecar.core.kernel.results import Done, LeaseGranted, Reason, Rejected
from sidecar.core.machine import Machine
from tests.core.derived import restored


def requests(**limits: int) -> Requests:
    return Machine(Limits(**limits))._requests


def test_result_cached_again_moves_to_end_of_eviction_order() -> None:
    """Also when all of it happens in one millisecond: what is dropped first must not depend on a restore in between."""
    machine = Machine(Limits(requests_max=2, request_retention_min_ms=1))
    table = machine._requests
    one, two, three = (RequestKey("t", "", name) for name in ("one", "two", "three"))
    table.remember(one, b"f", Done())
    table.remember(two, b"f", Done())
    table.forget(one)
    table.remember(one, b"f", Done())
    again = restored(machine)
    for each in (machine, again):
        each._context.move_to(Stamp(1, 0))
        assert each._requests.ensure_capacity(three) is None
        assert list(each._requests.unary) == [("t", "one")]


def test_acknowledgement_tolerates_sequence_gaps() -> None:
    table = requests()
    for sequence in (1, 2, 5, 9):
        table.remember(RequestKey("t", "s", "", sequence), b"f", Done())
    assert table.recall(RequestKey("t", "s", "", 9, acknowledged=5), b"f") == Done()
    assert list(table.stream) == [("s", 9)]
    assert table.recall(RequestKey("t", "s", "", 10, acknowledged=3), b"f") is None
    refused = table.recall(RequestKey("t", "s", "", 10, acknowledged=2**60), b"f")
    assert isinstance(refused, Rejected)
    assert refused.reason is Reason.REQUEST_FORGOTTEN
    assert len(table) == 0
    table.end_session(EndedSession("s", 0, expired=False))
    assert not table.acknowledged


def test_updating_result_of_uncached_request_does_nothing() -> None:
    table = requests()
    for key in (None, RequestKey("t", "", "r"), RequestKey("t", "s", "", 1)):
        table.amend(key, LeaseGranted(token=1, already_held=False, ttl_ms=1, revision=1))
        table.forget(key)
    assert len(table) == 0


def test_fingerprint_excludes_sidecar_chosen_fields() -> None:
    opened = OpenSession(tenant="t", suffix="a", connection="c1", node="n1")
    assert fingerprint_of(opened) == fingerprint_of(OpenSession(tenant="t", suffix="b", connection="c2", node="n2"))
    assert fingerprint_of(opened) != fingerprint_of(OpenSession(tenant="t", suffix="a", agent="other"))
    waiting = AcquireLease(tenant="t", name="x", session="s", wait_ms=9, waiter="w")
    assert fingerprint_of(waiting) == fingerprint_of(AcquireLease(tenant="t", name="x", session="s"))
    assert fingerprint_of(waiting) != fingerprint_of(ReleaseLease(tenant="t", name="x", session="s", token=0))
