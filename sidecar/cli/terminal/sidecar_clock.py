"""The sidecar's clock. Times such as "now" and "2h ago" use it, because a laptop's clock can be minutes off."""

from __future__ import annotations

from contextvars import ContextVar

from sidecar.cli.terminal.stubs import Channel, cluster_pb2, find_rpc
from sidecar.cli.terminal.target import Target
from sidecar.files import times

# How far the sidecar's clock is ahead of this machine's. The value lasts until the command's task ends.
_offset_ms = ContextVar("offset_ms", default=0)


async def adopt(target: Target, channel: Channel) -> None:
    """Make ``now_ms`` follow the sidecar's clock for the rest of the command."""
    import grpc

    request = cluster_pb2.GetStatusRequest()
    try:
        status = await find_rpc(channel, request)(request, timeout=target.timeout)
    # Keep the local clock. If the sidecar is unreachable, the command's next call fails too and reports the error.
    except grpc.RpcError:
        return
    _offset_ms.set(status.wall_ms - times.now_ms())


def now_ms() -> int:
    """Return the time in Unix milliseconds. Use the sidecar's clock if ``adopt`` has run, else the local clock."""
    return times.now_ms() + _offset_ms.get()
