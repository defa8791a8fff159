"""Steps in a cluster below feature level 3, which stores a step's result as an idempotency record with the same key."""

from __future__ import annotations

from tenure._base import errors
from tenure._durable.state import RunState
from tenure._session.connection.session import GET_RECORD
from tenure._session.records.dedup import Attempt, state_of
from tenure._session.records.records import Admission, begin_record
from tenure.v1 import dedup_pb2, job_pb2

__all__ = ["load_from_record", "save_as_record"]


async def load_from_record(run: RunState, request: job_pb2.GetStepRequest) -> job_pb2.GetStepResponse:
    try:
        record: dedup_pb2.Record = (await run.ask(GET_RECORD, dedup_pb2.GetRecordRequest(key=request.key))).record
    except errors.NotFound:
        return job_pb2.GetStepResponse()
    stored = record.state == dedup_pb2.RECORD_STATE_COMPLETED and not record.error
    return job_pb2.GetStepResponse(result=record.result if stored else None)


async def save_as_record(run: RunState, request: job_pb2.SaveStepRequest) -> None:
    if not request.not_stored:
        begun = await begin_record(run.connection, request.key, admission=Admission(request.key))
        if isinstance(begun, Attempt):
            state_of(begun).persistent = True
            await state_of(begun).keep(request.result)
