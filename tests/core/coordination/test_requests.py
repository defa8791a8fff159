"""The table of request outcomes that makes retries idempotent."""

from __future__ import annotations

import pytest

from sidecar.core import commands as c
from sidecar.core.commands import AcquireLease, Limits, OpenSession, ReleaseLease, RequestKey, Stamp
from sidecar.core.coordination.requests import Requests, fingerprint_of
from sidecar.core.kernel.part import EndedSession
from sidecar.core.kernel.results import Done, LeaseGranted, Reason, Rejected
from sidecar.core.machine import Machine
from tests.core.derived import restored
from tests.core.job_world import World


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


@pytest.mark.parametrize("tries", [1, 2])
def test_only_an_unshared_run_or_attempt_is_undone(tries):
    world = World(level=8)
    world.serve(world.session, slots=0)
    world.trigger()
    own = {"tenant": "t", "session": world.session}
    for number in range(tries):
        world.do(c.ClaimRun(**own, jobs=("j",)), key=RequestKey("t", "", "claim"))
        world.do(c.BeginRecord(**own, key="k"), key=RequestKey("t", "", f"begin-{number}"))
    for kind, fields in ((c.FailRun, world.holder), (c.FailRecord, own | {"key": "k", "attempt": 1})):
        undo, report = (world.do(kind(**fields, error="no", retryable=True, is_undo=each)) for each in (True, False))
        assert (isinstance(undo, Rejected), isinstance(report, Rejected)) == (tries == 2, tries == 1)


def test_shared_lease_is_undone_only_for_its_whole_request():
    world = World(level=8)
    lease = {"tenant": "t", "session": world.session, "name": "n"}
    key = RequestKey("t", world.session, "", 1)
    for waiter in ("retry", "late"):
        world.do(AcquireLease(**lease, waiter=waiter), key=key)
    for waiter in ("retry", "late", ""):
        assert world.do(c.CancelWait(**lease, waiter=waiter)).reason is Reason.WAIT_NOT_FOUND
    world.do(c.CancelWait(**lease, waiter="retry", request=key))
    assert world.machine.lease("t", "n") is None


@pytest.mark.parametrize(("level", "connection", "is_final"), [(9, "", False), (10, "", True), (10, "c1", False)])
def test_capacity_rejection_is_final_except_for_an_attach(level: int, connection: str, is_final: bool) -> None:
    machine = Machine(Limits(sessions_max=1))

    def apply(command: c.Command, key: RequestKey | None = None) -> object:
        return machine.apply(Stamp(1, 1), c.Request(command=command, key=key))[0]

    apply(c.SetLevel(level=level, release="test", actor="a"))
    apply(OpenSession(tenant="t", suffix="a", ttl_ms=60_000))
    late = OpenSession(tenant="t", suffix="b", ttl_ms=60_000, connection=connection, node="n1")
    rejected = apply(late, RequestKey("t", "", "ask"))
    assert isinstance(rejected, Rejected) and rejected.reason is Reason.SESSIONS_FULL
    assert isinstance(apply(c.CloseSession(tenant="t", session="s1-a")), Done)
    machine = restored(machine)
    assert (apply(late, RequestKey("t", "", "ask")) == rejected) == is_final
