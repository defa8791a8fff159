"""After a try with an unknown outcome, only a final error may be reported as not applied."""

from unittest.mock import Mock

import pytest
import tenure
from tenure._session.connection import connection
from tenure._session.connection.session import COMPLETE, Operation
from tenure.v1 import dedup_pb2, session_pb2

from sidecar.services.calls import errors
from tests.client.session_helpers import Clock, attached_session

# A lost session ends all its operations, which test_session.py covers.
ERRORS = [errors.ApiError(reason, row, "no") for reason, row in errors.table() if reason != "SESSION_NOT_FOUND"]


async def test_unary_call_keeps_its_id_and_its_doubt(server, monkeypatch):
    monkeypatch.setattr(connection.Connection, "_delay", staticmethod(lambda *_: 0 if script else 3_600))
    script = []
    ids = set()

    async def reject(request, context):
        ids.add(request.request_id)
        error = script.pop(0)
        await context.abort(error.code, error.message, error.trailing_metadata())

    server._call_set_switch = reject
    async with tenure.connect(server.address, session=False, timeout=60) as client:
        for error in ERRORS:
            script[:] = [errors.outcome_unknown("lost", "test"), error]
            ids.clear()
            with pytest.raises(tenure.Definite if errors.is_final(error.reason) else tenure.Indefinite):
                await client.set_switch("kill", "drill")
            assert len(ids) == 1 and not script, error.reason


async def test_resent_operation_keeps_its_doubt():
    for error in ERRORS:
        session = attached_session(Clock())
        operation = Operation(COMPLETE, expires_at=0.0)
        operation.deliver = Mock()
        session.submit(operation, dedup_pb2.CompleteRecordRequest())
        session.outgoing(0.0)
        operation.sent = 2
        session.on_message(session_pb2.ConnectResponse(results=[{"id": operation.id, "error": error.on_stream()}]))
        reported = operation.deliver.call_args.args[1]
        assert isinstance(reported, tenure.Definite) == errors.is_final(error.reason), error.reason
