"""Errors that a relay raises itself. They reuse the reason codes of voters, so every client understands them."""

from __future__ import annotations

from typing import Any, NoReturn, TypeAlias

import grpc

from sidecar.services.calls.rejection import DETAILS_KEY, ApiError, ErrorRow

Code = grpc.StatusCode
Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"
# An error raised by the relay itself, or returned by a call to a voter.
Rejection: TypeAlias = ApiError | grpc.aio.AioRpcError

# Copied from services/calls/errors.py, because importing that module loads the state machine. A test keeps the two
# tables in sync.
ROWS = {
    "NO_LEADER": ErrorRow(Code.UNAVAILABLE, True, 500, ""),
    "DRAINING": ErrorRow(Code.UNAVAILABLE, True, 1_000, ""),
    "OVERLOADED": ErrorRow(Code.RESOURCE_EXHAUSTED, True, 100, ""),
    "OUTCOME_UNKNOWN": ErrorRow(Code.DEADLINE_EXCEEDED, False, 0, ""),
    "MALFORMED_MESSAGE": ErrorRow(Code.INVALID_ARGUMENT, True, 0, ""),
    "STREAM_PROTOCOL": ErrorRow(Code.INVALID_ARGUMENT, True, 0, ""),
}


def rejection(reason: str, message: str) -> ApiError:
    return ApiError(reason, ROWS[reason], message)


def draining() -> ApiError:
    return rejection("DRAINING", "this sidecar is stopping and opens no new sessions")


def details_of(error: Rejection) -> tuple[tuple[str, str | bytes], ...]:
    """Return the error's details as trailing metadata. A connection failure has none."""
    metadata = error.trailing_metadata() or ()
    return tuple((key, value) for key, value in metadata if key == DETAILS_KEY)


async def abort(context: Context, error: Rejection) -> NoReturn:
    """End the agent's call with the code, message and details of ``error``."""
    code, message = (error.code, error.message) if isinstance(error, ApiError) else (error.code(), error.details())
    await context.abort(code, message or "", details_of(error))
