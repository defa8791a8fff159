"""Creates the link to the dashboard, with a short-lived access token."""

from __future__ import annotations

import hashlib
import secrets
from typing import TYPE_CHECKING

import grpc
from tenure.v1 import access_pb2, access_pb2_grpc

from sidecar.dev.errors import DevError
from sidecar.text.link_tokens import generate_link_name

if TYPE_CHECKING:
    from sidecar.dev.cluster import DevCluster
    from sidecar.dev.observer import Observed

EXPIRES_MS = 12 * 3_600_000
CALL_S = 10.0
TOKEN_BYTES = 24  # With a longer token, the link and its label would not fit into 80 columns.


async def announce_dashboard(cluster: DevCluster, seen: Observed) -> None:
    """Wait for the first node, then put the dashboard's link into ``seen``. Failure is not fatal."""
    name, node = next(iter(cluster.nodes.items()))
    token = f"tenure_{secrets.token_urlsafe(TOKEN_BYTES)}"
    request = access_pb2.CreateTokenRequest(
        name=generate_link_name(),  # A cluster that was kept still has the token of its previous start.
        role=access_pb2.ACCESS_ROLE_ADMIN,
        sha256=hashlib.sha256(token.encode()).digest(),
        expires_after_ms=EXPIRES_MS,
        actor="tenure dev",
        reason="the link to the dashboard",
    )
    try:
        await node.until_ready()
        async with grpc.aio.insecure_channel(node.address) as channel:
            await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request, timeout=CALL_S)
    except (DevError, grpc.aio.AioRpcError) as error:
        why = error.details() if isinstance(error, grpc.RpcError) else error
        seen.note(f"cannot create the dashboard link: {why}")
    else:
        seen.dashboard = f"http://127.0.0.1:{cluster.page_ports[name]}/#token={token}"
