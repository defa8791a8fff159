"""Connects a worker or a lock to a cluster that may still be starting."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from sidecar.cli.terminal import calls, old_clusters
from sidecar.cli.terminal.failures import UNREACHABLE, CliError
from sidecar.cli.terminal.stubs import cluster_pb2
from sidecar.cli.terminal.target import NOTICE_AFTER_S, Target

if TYPE_CHECKING:
    import tenure

STATUS_TIMEOUT_S = 2.0


async def wait_for_cluster(target: Target, connect: Callable[[], Awaitable[tenure.Client]]) -> tenure.Client:
    """Call ``connect`` until it succeeds, and print one notice meanwhile. Raise the errors that waiting cannot cure."""
    from tenure._base.errors import ConnectError
    from tenure._session.connection import addresses
    from tenure._session.connection.level_check import is_too_old

    # Calling ``connect`` only validates the options. The connection starts when the result is awaited.
    connecting = connect()
    candidates = addresses.parse_addresses(target.address)
    sockets_only = all(each.path for each in candidates)

    async def probe() -> list[addresses.ProbeResult]:
        return await asyncio.gather(*(addresses.probe(each, NOTICE_AFTER_S) for each in candidates))

    async def print_notice() -> None:
        await asyncio.sleep(NOTICE_AFTER_S)
        problems = [each.problem for each in await probe()]
        why = "; ".join(problems) if all(problems) else "it is listening, but has not opened a session yet"
        target.print_notice(f"tenure: waiting for the sidecar at {target.address} and its cluster to start: {why}")

    notice = asyncio.create_task(print_notice())
    has_reported_level = False
    try:
        while True:
            found = await probe() if sockets_only else []
            # ``gone`` means that the socket is missing or refuses connections, as it does before a sidecar starts.
            may_connect = any(each.listening or each.gone for each in found)
            if found and not may_connect:  # no permission, or an impossible path
                raise ConnectError("; ".join(each.problem for each in found), reason="NO_SIDECAR")
            try:
                return await connecting
            except ConnectError as error:
                # If a TCP port drops the connection, its certificates do not match ours, or it is not a sidecar.
                dropped_by_port = error.reason == "DISCONNECTED" and not sockets_only
                if error.reason == "PROTOCOL" or dropped_by_port:
                    raise
                # Keep waiting, because an upgrade raises the level.
                if is_too_old(error) and not has_reported_level:
                    has_reported_level = True
                    target.print_notice(f"tenure: waiting: {error.message}")
            connecting = connect()
    finally:
        notice.cancel()


async def raise_if_not_ready(target: Target, outcome: str) -> None:
    """Raise CliError with the reason if the sidecar responds but is not ready. The message starts with ``outcome``."""
    import grpc
    from tenure._base.errors import TenureError

    try:
        async with asyncio.timeout(STATUS_TIMEOUT_S):
            status = await calls.send(target, cluster_pb2.GetStatusRequest(), ready=False)
    except CliError as error:
        if error.reason == old_clusters.REASON:
            raise
        return
    except (TimeoutError, TenureError, grpc.RpcError):
        return
    if status.ready:
        return
    missing = [peer.node_id for peer in status.peers if not peer.connected]
    nodes = len(status.peers) + 1
    lacks_majority = 2 * len(missing) >= nodes
    if lacks_majority:
        message = f"{outcome}: {status.node_id} has no quorum, because it cannot reach {', '.join(missing)}"
        todo = "restore a majority (docs/operate/runbook-sidecars.md#no-majority)"
        raise CliError(message, reason="NO_LEADER", status=UNREACHABLE, todo=todo)
    message = f"{outcome}: {status.node_id} is not ready: {status.not_ready_reason}"
    raise CliError(message, reason="NOT_READY", status=UNREACHABLE, todo="'tenure status' shows the node's state")
