"""Large requests take turns, so that renewals pass between them."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from tenure._session.connection import session as kinds
from tenure._session.connection.session import ACQUIRE, CHECKPOINT_LEASE, SAVE_STEP, Operation
from tenure.v1 import job_pb2, lease_pb2, session_pb2

from tests.client.session_helpers import Clock, attached_session


def save(session, *sizes):
    for size in sizes:
        session.submit(Operation(SAVE_STEP, 60), job_pb2.SaveStepRequest(run_id="r1", result=bytes(size)))


def submit(session, *wanted):
    for kind in wanted:
        session.submit(Operation(kind, 60), getattr(session_pb2.Operation(), kind.field))


def answer(session, *ids):
    session.on_message(session_pb2.ConnectResponse(results=[{"id": each} for each in ids]))


def sent(session):
    return [each.id for message in iter(lambda: session.outgoing(0), None) for each in message.operations]


def test_answer_admits_the_next_requests_in_order():
    session = attached_session(Clock())
    save(session, 1_500_000, 800_000, 10, 800_000, 10)
    assert sent(session) == [1]
    session.hooks.wake = Mock()
    session.on_message(session_pb2.ConnectResponse(results=[{"id": 1, "save_step": {}}]))
    assert session.hooks.wake.called
    assert sent(session) == [2, 3]


def test_new_stream_forgets_abandoned_requests():
    session = attached_session(Clock())
    save(session, 800_000, 800_000, 800_000)
    assert sent(session) == [1]
    session.abandon(session._pending[1])
    session.resend_pending()
    assert sent(session) == [2]


def test_full_window_delays_no_keepalive_or_cancellation():
    session = attached_session(Clock())
    session.submit(queued := Operation(ACQUIRE, 60), lease_pb2.AcquireLeaseRequest(name="n" * 800_000))
    save(session, 800_000, 800_000)
    assert sent(session) == [1, 2]
    session.abandon(queued)
    session.renew_now()
    messages = iter(lambda: session.outgoing(0), None)
    assert [(each.keep_alive.id, each.cancelled_ids, each.operations) for each in messages] == [
        (1, [], []),
        (0, [1], []),
    ]


@pytest.mark.parametrize("size", [600_000, 1_500_000])
def test_checkpoints_overtake_steps_on_every_stream(size):
    session = attached_session(Clock())
    save(session, size, size)
    submit(session, CHECKPOINT_LEASE, kinds.GET_STEP, CHECKPOINT_LEASE)
    assert sent(session) == [1, 3, 5]
    session.resend_pending()
    assert sent(session) == [1, 3, 5]
    answer(session, 1, 5)  # An unanswered checkpoint holds up no step, and an answered one acknowledges none.
    message = session.outgoing(0)
    assert (message.operations[0].id, message.acknowledged_id) == (2, 1)


@pytest.mark.parametrize("kind", [kinds.TRIGGER, kinds.BEGIN, kinds.COMPLETE, kinds.FAIL, kinds.RELEASE])
def test_checkpoint_stays_behind_other_writes(kind):
    session = attached_session(Clock())
    save(session, 600_000, 600_000)
    submit(session, kind)
    save(session, 600_000)
    submit(session, CHECKPOINT_LEASE)
    assert sent(session) == [1]
    answer(session, 1)
    assert sent(session) == [2, 3, 5]


def test_checkpoint_takes_earlier_reports_along():
    session = attached_session(Clock())
    save(session, 600_000, 600_000)
    submit(session, kinds.REPORT_CALLS)
    assert sent(session) == [1]
    submit(session, CHECKPOINT_LEASE)
    assert sent(session) == [3, 4]


def test_overtaking_checkpoints_are_bounded():
    session = attached_session(Clock())
    save(session, 600_000, 600_000)
    for _ in range(2):
        session.submit(Operation(CHECKPOINT_LEASE, 60), lease_pb2.CheckpointLeaseRequest(state=bytes(600_000)))
    assert sent(session) == [1, 3]
    answer(session, 3)
    assert sent(session) == [4]
