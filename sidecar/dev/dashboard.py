"""Creates the link to the dashboard, with a short-lived access token."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING

import grpc
from tenure.v1 import access_pb2, access_pb2_grpc

from sidecar.dev.errors import DevError
from sidecar.link_tokens import DEV_LINK_NAME

if TYPE_CHECKING:
    from sidecar.dev.cluster import DevCluster

EXPIRES_MS = 12 * 3_600_000
CALL_S = 10.0


async def announce_dashboard(cluster: DevCluster, note: Callable[[str], None]) -> None:
    """Wait for the first node, then report the dashboard's link through ``note``. Failure is not fatal."""
    name, node = next(iter(cluster.nodes.items()))
    token = f"tenure_{secrets.token_urlsafe()}"
    request = access_pb2.CreateTokenRequest(
        name=DEV_LINK_NAME,
        role=access_pb2.ACCESS_ROLE_ADMIN,
        sha256=hashlib.sha256(token.encode()).digest(),
        expires_after_ms=EXPIRES_MS,
        actor="tenure dev",
        reason="its page",
    )
    try:
        await node.until_ready()
        async with grpc.aio.insecure_channel(node.address) as channel:
            await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request, timeout=CALL_S)
    except (DevError, grpc.aio.AioRpcError) as error:
        note(f"cannot create the dashboard link: {error.details() if isinstance(error, grpc.RpcError) else error}")
    else:
        note(f"dashboard: http://127.0.0.1:{cluster.page_ports[name]}/#token={token}")
