"""Holds the shared limits that a run's deferrals are about, so that other runs wait too."""

from __future__ import annotations

import functools
import logging
import uuid
from collections.abc import Awaitable, Callable, Sequence

from tenure._base import errors
from tenure._base.credentials import mask_error
from tenure._base.durations import Seconds, milliseconds
from tenure._base.text import shorten
from tenure._jobs.deferrals.deferrals import find_hold
from tenure._jobs.handler_errors import Retry
from tenure._jobs.run_right import RunRight
from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import call_unary
from tenure.v1 import limit_pb2, limit_pb2_grpc

log = logging.getLogger("tenure")
HOLD_MAX_MS = 86_400_000
AGENT_BYTES_MAX = 128
REASON_BYTES_MAX = 1_024
TOO_MANY = "too many requests"
# Seconds to allow for the response, in addition to the wait.
RESPONSE_TIMEOUT_S = 5.0


async def hold_limits(run: RunRight, deferrals: Sequence[Retry]) -> None:
    """Hold each limit once, for the longest delay that a deferral names."""
    holds: dict[str, list[tuple[float, str]]] = {}
    for deferral in deferrals:
        found = find_hold(deferral, run.message.limits)
        if found is not None:
            name, after = found
            holds.setdefault(name, []).append((after, mask_error(str(deferral))))
    for name in sorted(holds):
        after, reason = max(holds[name])
        await try_hold(functools.partial(hold, run.connection, name), name, after, reason)


async def hold(connection: Connection, name: str, after: Seconds, reason: str) -> None:
    request = limit_pb2.HoldLimitRequest(
        tenant=connection.options.tenant,
        name=name,
        for_ms=max(1, milliseconds(after, "after", HOLD_MAX_MS)),
        reason=reason,
        agent=connection.options.info.agent.encode()[:AGENT_BYTES_MAX].decode(errors="ignore"),
        request_id=uuid.uuid4().hex,
    )
    await call_unary(connection, limit_pb2_grpc.LimitServiceStub, request, RESPONSE_TIMEOUT_S, read_only=False)


async def try_hold(send: Callable[[float, str], Awaitable[None]], name: str, after: float, reason: str) -> None:
    """Hold the limit. Only log a failure, so that it does not replace the error that is being handled."""
    reason = " ".join(shorten(reason, REASON_BYTES_MAX).split())
    try:
        await send(min(after, HOLD_MAX_MS / 1_000), reason or TOO_MANY)
    except errors.TenureError as error:
        log.warning("could not put limit %s on hold: %s", name, error)
