"""Operations beyond ``in_flight_max`` wait in order, and those that end work go first."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
import tenure
from tenure._session.connection import session as kinds
from tenure._session.connection.flow_control import UNREAD_MAX
from tenure._session.connection.session import ACQUIRE, CHECK, RELEASE, TRIGGER, Operation
from tenure.v1 import session_pb2

from tests.client.session_helpers import Clock, attached_session
from tests.client.timed import connected
from tests.support.waiting import eventually


def submit(session, kind):
    operation = Operation(kind, 60)
    operation.deliver = Mock()
    session.submit(operation, getattr(session_pb2.Operation(), kind.field))
    return operation


def answer(session, *ids):
    session.on_message(session_pb2.ConnectResponse(results=[{"id": each} for each in ids]))


def sent(session):
    messages = iter(lambda: session.outgoing(0), None)
    return [f"{each.id} {each.WhichOneof('body')}" for message in messages for each in message.operations]


@pytest.fixture
def full():
    """Return a session whose ten slots are all taken."""
    session = attached_session(Clock())
    for _ in range(10):
        submit(session, ACQUIRE)
    sent(session)
    return session


def test_free_slot_goes_to_the_oldest_operation(full):
    submit(full, TRIGGER)
    assert sent(full) == []
    full.hooks.wake = Mock()
    answer(full, 1)
    assert full.hooks.wake.called
    submit(full, CHECK)
    assert sent(full) == ["11 trigger_job"]


@pytest.mark.parametrize(
    "name", ["RELEASE", "COMPLETE_RUN", "FAIL_RUN", "ACKNOWLEDGE", "COMPLETE", "FAIL", "CLOSE", "TRANSFER"]
)
def test_end_of_work_passes_a_flood(full, name):
    submit(full, ACQUIRE)
    ending = submit(full, getattr(kinds, name))
    assert sent(full) == [f"11 {ending.kind.field}"]


def test_releases_stay_within_the_sidecars_limit(full):
    submit(full, ACQUIRE)
    for _ in range(25):
        submit(full, RELEASE)
    assert len(sent(full)) == 24
    answer(full, *range(1, 27))
    assert sent(full) == ["35 release_lease", "36 acquire_lease"]


def test_operation_is_not_sent_at_the_end_of_its_timeout(full):
    late, release, timely = (submit(full, kind) for kind in (TRIGGER, RELEASE, CHECK))
    late.send_by = release.send_by = -1
    answer(full, 1, 2)
    assert sent(full) == ["11 release_lease", "12 check_lease"]
    error = late.deliver.call_args.args[1]
    assert isinstance(error, tenure.Overloaded) and error.retry_delay and not timely.deliver.called


def test_stream_pauses_while_many_messages_may_be_unread():
    session = attached_session(Clock())
    session.in_flight_max = 1_000
    pauses = []
    for sent_at in [*[0] * UNREAD_MAX, 0.002, 0.1, 60]:
        submit(session, ACQUIRE)
        session.outgoing(sent_at)
        pauses.append(round(max(session.opens_at - sent_at, 0), 3))
    assert pauses == [*[0] * UNREAD_MAX, 0.001, 0.05, 0.25]
    answer(session, 3)  # The first two are queued for a lease, but were read too.
    assert not session.opens_at


def test_keepalive_passes_the_pause_and_its_acknowledgement_ends_it():
    session = attached_session(Clock())
    session.in_flight_max = 1_000
    for sent_at in range(UNREAD_MAX + 1):
        submit(session, ACQUIRE)
        session.outgoing(sent_at)
    submit(session, CHECK)
    session.renew_now()
    keep_alive, *others = iter(lambda: session.outgoing(UNREAD_MAX), None)
    assert (keep_alive.keep_alive.id, keep_alive.operations, others) == (1, [], [])
    session.on_message(session_pb2.ConnectResponse(keep_alive_acks=[{"id": 1, "ttl_ms": 15_000}]))
    assert len(session.outgoing(UNREAD_MAX).operations) == 1


def test_backlog_delays_no_keepalive(full):
    submit(full, ACQUIRE)
    full.renew_now()
    assert full.outgoing(0).keep_alive.id == 1


def test_abandoned_operation_is_never_sent(full):
    full.abandon(submit(full, TRIGGER))
    answer(full, 1)
    assert (sent(full), full.in_flight) == ([], 9)


def test_request_is_rebuilt_when_it_leaves_the_backlog(full):
    waiting = submit(full, ACQUIRE)
    waiting.refresh = Mock()
    answer(full, 1)
    sent(full)
    assert waiting.refresh.call_count == 1


def test_end_of_session_fails_the_backlog_definitely(full):
    waiting = [submit(full, kind) for kind in (TRIGGER, kinds.COMPLETE_RUN)]
    full.end("expired")
    assert [type(each.deliver.call_args.args[1]) for each in waiting] == [tenure.SessionLost] * 2
    assert full.in_flight == 0


async def test_queued_acquires_do_not_block_the_release_that_they_need(server):
    async with connected(server, in_flight_max=1) as one, connected(server) as two:
        mine = await one.acquire("a")
        async with two.lease("b"):
            waiting = asyncio.create_task(one.acquire("b", wait=600))
            await eventually(lambda: server.waiting.get("b"))
            await mine.release()
            assert "a" not in server.leases
        await waiting
