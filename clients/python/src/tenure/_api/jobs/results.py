"""Waits for the outcome of an occurrence, and turns it into the handler's result or an error."""

from __future__ import annotations

import asyncio
import json
import re
import time
from contextlib import suppress
from typing import Any

import grpc.aio

from tenure._api import wiring
from tenure._api.jobs.options import OccurrenceInfo, occurrence_info
from tenure._base import errors
from tenure._base.names import job_name
from tenure._session.connection.connection import Connection
from tenure._session.connection.level_check import is_too_old
from tenure.v1 import job_pb2, job_pb2_grpc

# One call waits at most POLL_S, so that the client leaves a sidecar that is partitioned or frozen.
POLL_S = 20.0
RESPONSE_S = 1.0
PAUSE_S = 0.1
_UNFINISHED = (job_pb2.OCCURRENCE_STATE_PENDING, job_pb2.OCCURRENCE_STATE_RUNNING, job_pb2.OCCURRENCE_STATE_RETRYING)
_KEEPS_SLOT = "This handler keeps its slot while it waits. If the job lacks a free one, raise slots or add replicas"
_ERRORS: dict[str, type[errors.TenureError]] = {
    "failed": errors.OccurrenceFailed,
    "cancelled": errors.OccurrenceCancelled,
    "skipped": errors.Skipped,
    "missed": errors.Skipped,
    "forgotten": errors.ResultNotKept,
}


def check_key(key: object) -> str:
    if not isinstance(key, str):
        raise errors.UnsupportedType(f"key must be text, not {type(key).__name__}: use str()", facts={"field": "key"})
    return key


def select_occurrence(
    occurrence: OccurrenceInfo | str,
    key: str | None,
    tenant: str,
    remedy: str = "To wait by the name of a job, also pass key",
) -> job_pb2.GetOccurrenceRequest:
    """Build the request for an occurrence, given as an object, as a ref, or as a job's name with a trigger's key."""
    if isinstance(occurrence, OccurrenceInfo):
        occurrence = occurrence.ref
        key = None
    if key is not None:
        return job_pb2.GetOccurrenceRequest(tenant=tenant, job=job_name(occurrence, tenant), key=check_key(key))
    ref = re.fullmatch(r"(.+)@(\d{1,18})\.(\d{1,18})", str(occurrence))
    if ref is None:
        message = f"{occurrence!r} is not the ref of an occurrence. {remedy}"
        raise errors.InvalidArgument(message, facts={"field": "occurrence"})
    job, due_wall_ms, sequence = ref.groups()
    return job_pb2.GetOccurrenceRequest(tenant=tenant, job=job, due_wall_ms=int(due_wall_ms), sequence=int(sequence))


async def wait_for_outcome(
    connection: Connection, request: job_pb2.GetOccurrenceRequest, timeout: float
) -> job_pb2.GetOccurrenceResponse:
    """Poll until the occurrence has ended, also across outages of sidecars. Raise ResultTimeout after ``timeout``."""
    deadline = time.monotonic() + timeout

    def wait_s() -> float:
        return min(max(deadline - time.monotonic(), 0), POLL_S)

    async def poll(channel: grpc.aio.Channel) -> job_pb2.GetOccurrenceResponse:
        request.wait_ms = round(wait_s() * 1000)
        return await job_pb2_grpc.JobServiceStub(channel).GetOccurrence(request, timeout=wait_s() + RESPONSE_S)

    while True:
        try:
            response = await connection.unary(poll, timeout=wait_s())
            if response.occurrence.state not in _UNFINISHED:
                return response
            why = response.explanation
            if response.occurrence.state != job_pb2.OCCURRENCE_STATE_RUNNING and wiring.is_in_run():
                why += f". {_KEEPS_SLOT}"
        except errors.TenureError as error:
            # An error without a reason comes from gRPC, for example when a sidecar stops during the call.
            is_temporary = not error.reason or isinstance(error, (errors.Unavailable, errors.Overloaded))
            if not is_temporary or is_too_old(error):
                raise
            why = f"its state could not be read: {error.message}"
            # Another sidecar may be reachable.
            connection.io_thread.post(connection.next_channel)
        if time.monotonic() >= deadline:
            message = f"job {request.job!r} has no result after {timeout:g} s, and may still get one: {why}"
            raise errors.ResultTimeout(message, reason="RESULT_TIMEOUT")
        await asyncio.sleep(min(PAUSE_S, wait_s()))


def read_result(response: job_pb2.GetOccurrenceResponse) -> Any:
    """Return the decoded result of an ended occurrence, or raise the error that stands for its outcome."""
    # A key outlasts its occurrence. A success stays "forgotten", because its result is gone.
    remembered = response.occurrence.remembered
    if remembered.state > job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        response.occurrence.state = remembered.state
        response.occurrence.reason = remembered.reason
    found = occurrence_info(response.occurrence)
    kind = response.occurrence.result_type
    facts = {"ref": found.ref, "state": found.state, "why": found.reason, "error": found.error}
    if kind == job_pb2.RESULT_TYPE_NOT_KEPT:
        message = f"occurrence {found.ref} has succeeded, but its result was not kept ({response.explanation})"
        if found.reason.startswith("result_not_kept"):  # The explanation then says all of that.
            message = f"occurrence {found.ref}: {response.explanation}"
        raise errors.ResultNotKept(message, reason="RESULT_NOT_KEPT", facts=facts)
    if found.state != "succeeded":
        message = f"occurrence {found.ref}: {response.explanation}"
        if found.held and found.group:
            message += f". Its group {found.group!r} is stopped until it is retried or given up"
            facts["group"] = found.group
        reason = "HELD" if found.held else found.state
        raise _ERRORS.get(found.state, errors.OccurrenceUnknown)(message, reason=reason.upper(), facts=facts)
    return _decode_result(found.result, kind)


def _decode_result(result: bytes, kind: int) -> Any:
    if kind == job_pb2.RESULT_TYPE_BYTES:
        return result
    try:
        text = result.decode()
    except UnicodeDecodeError:
        return result
    if kind != job_pb2.RESULT_TYPE_UNSPECIFIED:
        return text

    # A result without a stated type is JSON if it parses as JSON, and otherwise text.
    with suppress(ValueError):
        return json.loads(text) if text else None
    return text
