"""Keeps the client from working in a cluster whose feature level is too low.

Rules:

* An attach reports the level, so a session needs no further call. A session that was opened below the level is closed.
  Later dials of that address read the status first, so that a waiting client does not keep opening sessions.
* Without an attached session, a channel reads the status before its first call, and again after a disconnect.
* The error is temporary, because an upgrade raises the level.
* A node that lacks the cluster's state is at level 1 too. Its status therefore counts only while it is ready.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import grpc.aio

from tenure._base import errors
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, session_pb2, session_pb2_grpc

LEVEL_NEEDED = 10
REASON = "NOT_ENABLED_YET"
CALL_TIMEOUT_S = 10.0
# A call that is not retried has no time of its own to wait for the check.
WAIT_MIN_S = 1.0


def too_old_error() -> errors.ConnectError:
    message = (
        f"the cluster is below feature level {LEVEL_NEEDED}, which this client needs. "
        "Upgrade it as docs/operate/upgrade.md describes"
    )
    return errors.ConnectError(message, reason=REASON)


def is_too_old(error: errors.TenureError) -> bool:
    return isinstance(error, errors.ConnectError) and error.reason == REASON


async def check_attached(channel: grpc.aio.Channel, attach: session_pb2.Attach, attached: session_pb2.Attached) -> None:
    """Raise if the level is too low, and close a session that ``attach`` has opened."""
    if attached.switches.feature_level >= LEVEL_NEEDED:  # Sidecars before 0.4.0 report 0.
        return
    if not attached.resumed:
        request = session_pb2.CloseSessionRequest(tenant=attach.tenant, session_id=attached.session.session_id)
        with suppress(grpc.aio.AioRpcError):  # The session holds nothing, and expires by itself.
            await session_pb2_grpc.SessionServiceStub(channel).CloseSession(request, timeout=CALL_TIMEOUT_S)
    raise too_old_error()


async def check_status(channel: grpc.aio.Channel) -> None:
    """Raise unless the sidecar's status shows a sufficient level."""
    stub = cluster_pb2_grpc.ClusterServiceStub(channel)
    try:
        status = await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=CALL_TIMEOUT_S)
    except grpc.aio.AioRpcError as failure:
        raise errors.from_rpc_error(failure, failure.trailing_metadata(), read_only=True) from None
    if status.feature_level.level < LEVEL_NEEDED:
        raise too_old_error() if status.ready else errors.Unavailable(status.not_ready_reason, reason="NO_LEADER")


class ChannelCheck:
    """Checks one channel once for each of its connections."""

    def __init__(self) -> None:
        self._has_passed = False
        self._lock = asyncio.Lock()

    async def run(self, channel: grpc.aio.Channel, timeout: float) -> None:
        """Raise unless calls may be sent. The error is definite, because the caller has sent nothing."""
        try:
            async with asyncio.timeout(max(timeout, WAIT_MIN_S)), self._lock:
                # gRPC connects again by itself, perhaps to another sidecar.
                self._has_passed &= channel.get_state() is grpc.ChannelConnectivity.READY
                if not self._has_passed:
                    await check_status(channel)
                    self._has_passed = True
        except TimeoutError:
            raise errors.Unavailable("the sidecar did not report its status in time", reason="NO_ANSWER") from None
