"""Large requests take turns, so that renewals pass between them."""

from __future__ import annotations

from unittest.mock import Mock

from tenure._session.connection.session import ACQUIRE, SAVE_STEP, Operation
from tenure.v1 import job_pb2, lease_pb2, session_pb2

from tests.client.session_helpers import Clock, attached_session


def save(session, *sizes):
    for size in sizes:
        session.submit(Operation(SAVE_STEP, 60), job_pb2.SaveStepRequest(result=bytes(size)))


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
    message = session.outgoing(0)
    assert (message.keep_alive.id, message.cancelled_ids, len(message.operations)) == (1, [1], 0)
