"""Sessions whose acknowledgements stand still behind a wait, or pass it. `World` checks each step against a twin."""

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.kernel.results import LeaseGranted, LeaseQueued, Reason, Rejected
from tests.core.job_world import World

LIMITS = c.Limits(stream_requests_max=10, requests_max=24)


def acquire(world, session, name, number, acknowledged=0, **fields):
    command = c.AcquireLease(tenant="t", session=session, name=name, **fields)
    return world.do(command, key=c.RequestKey("t", session, "", number, acknowledged))


def release(world, session, name, token, number):
    command = c.ReleaseLease(tenant="t", session=session, name=name, token=token)
    return world.do(command, key=c.RequestKey("t", session, "", number))


def test_level_9_rejects_a_full_session_until_the_level_rises():
    world = World(LIMITS, level=9)
    token = acquire(world, world.session, "own", 1).token
    for number in range(2, 11):
        acquire(world, world.session, "own", number)
    assert release(world, world.session, "own", token, 11).reason is Reason.REQUESTS_FULL
    world.upgrade(10)
    assert not isinstance(release(world, world.session, "own", token, 11), Rejected)


@pytest.mark.parametrize("level", [9, 10])
def test_acknowledged_wait_is_found_from_level_10(level):
    world = World(level=level)
    token = acquire(world, world.session, "n", 1).token
    standby = world.join()
    acquire(world, standby, "n", 1, wait_ms=60_000, waiter="a")
    queued = acquire(world, standby, "n", 1, acknowledged=1, wait_ms=60_000, waiter="b")
    release(world, world.session, "n", token, 2)
    granted = acquire(world, standby, "n", 1, acknowledged=1, wait_ms=60_000, waiter="c")
    assert (type(queued), type(granted)) == ((LeaseQueued, LeaseGranted) if level == 10 else (Rejected, Rejected))
    assert all(session != standby for session, _ in world.machine._requests.stream)


def test_forgotten_wait_does_not_take_the_grant_of_another_request():
    world = World(level=10)
    acquire(world, world.session, "n", 2, waiter="a")
    late = acquire(world, world.session, "n", 1, acknowledged=1, wait_ms=60_000, waiter="b")
    assert late.reason is Reason.REQUEST_FORGOTTEN
    assert world.machine.lease("t", "n").holders[0].waiter == "a"


@pytest.mark.parametrize("seed", range(2))
def test_sessions_that_never_acknowledge_lock_nobody_out_and_repeat_nothing(seed):
    rng = random.Random(seed)
    world = World(LIMITS, level=10)
    results = {world.join(): [] for _ in range(4)}
    forgotten = 0
    for step in range(80):
        session = rng.choice(list(results))
        own = results[session]
        own.append(acquire(world, session, f"{session}/{len(own) + 1}", len(own) + 1))
        assert isinstance(own[-1], LeaseGranted)
        number = rng.randint(1, len(own))
        revision = world.machine.revision
        again = acquire(world, session, f"{session}/{number}", number)
        forgotten += again != own[number - 1]
        assert again == own[number - 1] or again.reason is Reason.REQUEST_FORGOTTEN
        assert world.machine.revision == revision
        if step % 10 == 9:
            unary = c.AcquireLease(tenant="t", session=world.session, name="unary")
            assert isinstance(world.do(unary, key=c.RequestKey("t", "", str(step))), LeaseGranted)
        assert len(world.machine._requests) <= LIMITS.requests_max
    assert forgotten


def test_full_cache_spares_the_session_with_few_results():
    world = World(c.Limits(requests_max=10), level=10)
    first = acquire(world, world.session, "quiet", 1)
    busy = world.join()
    for number in range(1, 30):
        acquire(world, busy, "busy", number)
    assert acquire(world, world.session, "quiet", 1) == first
