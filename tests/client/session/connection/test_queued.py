"""What a session sends about operations that wait in the cluster."""

import pytest
import tenure
from tenure._session.connection.queued import UNCONFIRMED_MAX
from tenure._session.connection.session import ACQUIRE, BEGIN, CHECK, Operation
from tenure.v1 import dedup_pb2, error_pb2, lease_pb2, session_pb2

from tests.client.session_helpers import Clock, attached_session

COUNT = 2 * UNCONFIRMED_MAX + 5
REQUESTS = {
    ACQUIRE: lease_pb2.AcquireLeaseRequest(name="a", wait_ms=1_000, election={}),
    BEGIN: dedup_pb2.BeginRecordRequest(key="k", wait_ms=1_000),
    CHECK: lease_pb2.CheckLeaseRequest(name="a"),
}
UNKNOWN = {"code": 4, "detail": {"reason": "OUTCOME_UNKNOWN", "outcome": error_pb2.OUTCOME_INDEFINITE}}
CANCELLED = {"code": 10, "detail": {"reason": "WAIT_CANCELLED", "outcome": error_pb2.OUTCOME_DEFINITE}}


class Call(Operation):
    error = None

    def deliver(self, value, error):
        self.error = error

    def undo(self, value):
        pass


def new_session():
    session = attached_session(Clock())
    session.in_flight_max = session._backlog._in_flight_max = 1_000
    return session


def submit(session, kind, count=1):
    calls = [Call(kind, 1e9) for _ in range(count)]
    for call in calls:
        session.submit(call, REQUESTS[kind])
    return calls


def receive(session, **fields):
    session.on_message(session_pb2.ConnectResponse(**fields))


def sent(session):
    """Return all that the session sends now, as one message."""
    merged = session_pb2.ConnectRequest()
    while message := session.outgoing(0.0):
        merged.MergeFrom(message)
    return merged


def confirm_all(session):
    """Report each operation as queued, and return their number in each round trip."""
    sizes = []
    while operations := sent(session).operations:
        sizes.append(len(operations))
        receive(session, pushes=[{"queued_id": each.id} for each in operations])
    return sizes


@pytest.mark.parametrize("kind", [ACQUIRE, BEGIN])
async def test_wait_takes_no_slot_and_is_acknowledged_also_while_it_is_resent(kind):
    session = new_session()
    (wait,) = submit(session, kind)
    confirm_all(session)
    assert session.in_flight == 0
    submit(session, CHECK)
    assert sent(session).acknowledged_id == 1
    session.resend_pending()
    message = sent(session)
    assert ([each.id for each in message.operations], message.acknowledged_id) == ([2, 1], 1)
    receive(session, results=[{"id": 1, kind.field: {}}])
    assert wait.answered and not session.queued.by_id and not session.queued.unconfirmed


async def test_campaigns_and_resends_are_paced_but_withdrawals_go_together():
    session = new_session()
    waits = submit(session, ACQUIRE, COUNT)
    paced = [UNCONFIRMED_MAX, UNCONFIRMED_MAX, 5]
    assert confirm_all(session) == paced
    session.resend_pending()
    assert confirm_all(session) == paced
    receive(session, results=[{"id": each.id, "error": UNKNOWN} for each in waits])
    assert confirm_all(session) == paced
    for wait in waits:
        session.abandon(wait)
    cancelled = session.outgoing(0.0).cancelled_ids
    assert len(cancelled) == COUNT
    receive(session, results=[{"id": each, "error": CANCELLED} for each in cancelled])
    assert not session.queued.by_id and not session.queued.unconfirmed and not session.in_flight


async def test_sessions_campaign_in_different_orders():
    orders = []
    for session in (new_session(), new_session()):
        waits = submit(session, ACQUIRE, COUNT)
        session.abandon(waits.pop())
        assert sum(confirm_all(session)) == COUNT - 1
        orders.append([each.id for each in waits])
    assert orders[0] != orders[1] and sorted(orders[0]) == sorted(orders[1])


async def test_other_work_overtakes_campaigns():
    session = new_session()
    submit(session, ACQUIRE, COUNT)
    submit(session, CHECK)
    assert sent(session).operations[0].HasField("check_lease")


async def test_resent_begin_is_cancelled_only_once_it_waits_again():
    session = new_session()
    (wait,) = submit(session, BEGIN)
    confirm_all(session)
    session.abandon(wait)
    assert sent(session).cancelled_ids == [1]
    session.resend_pending()
    message = sent(session)
    assert message.operations and not message.cancelled_ids
    receive(session, pushes=[{"queued_id": 1}])
    assert sent(session).cancelled_ids == [1]


async def test_end_of_session_fails_waits_at_every_stage():
    session = new_session()
    waits = submit(session, ACQUIRE, COUNT)
    sent(session)
    receive(session, pushes=[{"queued_id": 1}])
    session.end("expired")
    assert all(isinstance(each.error, tenure.SessionLost) for each in waits)


async def test_operation_whose_result_was_dropped_is_not_repeated():
    session = new_session()
    (call,) = submit(session, BEGIN)
    sent(session)
    detail = UNKNOWN["detail"] | {"facts": {"cause": "REQUEST_FORGOTTEN"}}
    receive(session, results=[{"id": 1, "error": UNKNOWN | {"detail": detail}}])
    assert isinstance(call.error, tenure.Indefinite)
