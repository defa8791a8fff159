"""The ``election`` section of a scenario, and the suite's view of the replicas that it adds."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import grpc.aio
import msgspec
from tenure.v1 import lease_pb2, lease_pb2_grpc

from chaos.history import ELECTED
from chaos.live.election import replica
from chaos.live.election.store import FencedStore

CALL_S = 1.0


class ElectionPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ttl_ms: Annotated[int, msgspec.Meta(ge=1_000, le=600_000)] = 2_000


class Replicas:
    """One replica beside each sidecar. Every second one has a plain function, and the others an async one."""

    def __init__(self, plan: ElectionPlan, addresses: Mapping[str, str], store: FencedStore, started_us: int) -> None:
        self.store = store
        self._plan = plan
        self._addresses = addresses
        self._started_us = started_us

    def command(self, name: str, node: str, history: Path) -> list[str]:
        settings = replica.Settings(
            name=name,
            is_sync=list(self._addresses).index(node) % 2 == 1,
            ttl_ms=self._plan.ttl_ms,
            store_port=self.store.port,
            history=str(history.absolute()),
            started_us=self._started_us,
        )
        return [sys.executable, "-m", replica.__name__, msgspec.json.encode(settings).decode()]

    async def are_settled(self) -> bool:
        """Return whether one replica leads, and every node confirms that all the others wait for the lease."""
        request = lease_pb2.GetLeaseRequest(tenant="default", name=ELECTED)
        for address in self._addresses.values():
            async with grpc.aio.insecure_channel(address) as channel:
                try:
                    response = await lease_pb2_grpc.LeaseServiceStub(channel).GetLease(request, timeout=CALL_S)
                except grpc.aio.AioRpcError:
                    return False
            if response.lease.waiter_count != len(self._addresses) - 1:
                return False
        return bool(self.store.leader)
