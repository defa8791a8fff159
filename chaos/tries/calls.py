"""Plain gRPC calls to any voter, with none of the client library's retries."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import grpc.aio
import tenure
from google.protobuf.message_factory import GetMessageClass
from tenure._base import errors
from tenure.v1 import dedup_pb2, job_pb2, lease_pb2, limit_pb2, session_pb2, switch_pb2, tenant_pb2

from chaos.checking.tries import NOT_FINAL

RETRY_S = 0.1
TIMEOUT_S = 3.0
_METHODS = {
    method.input_type.name: method
    for module in (dedup_pb2, job_pb2, lease_pb2, limit_pb2, session_pb2, switch_pb2, tenant_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


@dataclass(frozen=True)
class Voters:
    """A simulated or real cluster, with the clock and the randomness of its run."""

    nodes: Sequence[str]
    channel_to: Callable[[str], Any]
    tenant: str
    now_us: Callable[[], int]
    rng: random.Random

    def draw_id(self) -> str:
        return f"{self.rng.getrandbits(64):016x}"

    def sign(self, request: Any) -> None:
        """Give a request its tenant and a new id, if it has such fields."""
        for field, value in (("tenant", self.tenant), ("request_id", self.draw_id())):
            if field in request.DESCRIPTOR.fields_by_name:
                setattr(request, field, value)

    async def send(self, node: str, request: Any, timeout_s: float) -> Any:
        """Send one try. Raise ``TenureError`` if the call fails."""
        method = _METHODS[request.DESCRIPTOR.name]
        call = self.channel_to(node).unary_unary(
            f"/{method.containing_service.full_name}/{method.name}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )
        try:
            return await call(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error, error.trailing_metadata()) from None

    async def decide(self, request: Any) -> Any:
        """Send a new request to one voter after another, until it gets a final answer."""
        self.sign(request)
        while True:
            try:
                return await self.send(self.rng.choice(self.nodes), request, TIMEOUT_S)
            except tenure.Indefinite:
                pass
            except tenure.TenureError as error:
                if error.reason not in NOT_FINAL:
                    raise
            await asyncio.sleep(RETRY_S)
