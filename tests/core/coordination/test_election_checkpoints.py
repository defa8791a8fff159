"""Only the current leader writes an election's checkpoint, in order, and only retiring deletes it."""

import itertools

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination import elections
from sidecar.core.coordination.election_health import NO_LEADER_MS, REMEMBERED_MS
from sidecar.core.kernel.results import Reason
from tests.core.coordination.campaign import BY, HOUR_MS, Campaign, X


def write(world, sequence, state, rejected=None, **fields):
    usual = X | {"session": world.a, "token": 1}
    world.do(c.CheckpointLease(sequence=sequence, state=state, **usual | fields), rejected)


@pytest.fixture
def world():
    world = Campaign(7)
    world.acquire(world.a, election=c.ElectionSpec())
    write(world, 1, b"first")
    return world


@pytest.mark.gate
@pytest.mark.parametrize("order", list(itertools.permutations((2, 3, 4))))
def test_delayed_write_never_replaces_a_later_one(world, order):
    for sequence, highest in zip(order, itertools.accumulate(order, max), strict=True):
        write(world, sequence, bytes([sequence]), None if sequence == highest else Reason.CHECKPOINT_SUPERSEDED)
        assert world.row.checkpoint.state == bytes([highest])


def test_only_a_retry_may_repeat_its_number(world):
    write(world, 1, b"first")
    write(world, 1, b"other", Reason.CHECKPOINT_SUPERSEDED)


@pytest.mark.gate
@pytest.mark.parametrize(
    "replace",
    [
        Campaign.release,
        lambda world: world.close(world.a),
        lambda world: setattr(world, "now_ms", HOUR_MS),
        lambda world: world.transfer(world.b, stop_timeout_ms=0),
        lambda world: world.switch(c.SwitchMode.KILL),
        lambda world: (world.switch(c.SwitchMode.KILL, "", ""), world.wait(600_000)),
        lambda world: (world.release(), world.acquire(world.a)),
    ],
)
def test_replaced_leader_cannot_write(world, replace):
    replace(world)
    write(world, 2, b"late", Reason.TOKEN_STALE)
    assert world.row.checkpoint.state == b"first"


def test_another_session_cannot_use_the_token(world):
    write(world, 2, b"", Reason.NOT_HOLDER, session=world.b)


def test_successor_numbers_its_writes_anew(world):
    world.release()
    write(world, 1, b"second", session=world.b, token=world.acquire(world.b).token)
    assert world.row.checkpoint.state == b"second"


@pytest.mark.parametrize("ask", [Campaign.switch, lambda world: world.transfer(world.b)])
def test_paused_or_stopping_leader_writes_without_events(world, ask):
    ask(world)
    revision = world.machine.revision
    write(world, 2, bytes(16_384))
    write(world, 3, bytes(16_385), Reason.INVALID_COMMAND)
    assert (len(world.row.checkpoint.state), world.machine.revision) == (16_384, revision)


@pytest.mark.gate
@pytest.mark.parametrize("state", [b"", b"7"])
def test_only_retiring_deletes_a_checkpoint(world, state, monkeypatch):
    monkeypatch.setattr(elections, "ELECTIONS_PER_TENANT_MAX", 1)
    write(world, 2, state)
    world.release()
    world.wait(NO_LEADER_MS)
    world.acquire(world.a, Reason.LEASE_CAPACITY_MISMATCH, capacity=2)
    write(world, 1, b"", Reason.ELECTION_NOT_FOUND, name="y", token=world.acquire(world.a, name="y").token)
    world.wait(2 * REMEMBERED_MS)
    assert world.row.checkpoint.state == state
    world.do(c.RetireElection(**X, **BY))
    world.acquire(world.open("c"), election=c.ElectionSpec())
    assert world.row.checkpoint is None
    world.release()
    world.wait(REMEMBERED_MS)
    assert world.machine.election("t", "x") is None
