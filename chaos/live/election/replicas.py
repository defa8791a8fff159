"""The ``election`` section of a scenario, and the suite's view of the replicas that it adds."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import grpc.aio
import msgspec
from tenure.v1 import lease_pb2, lease_pb2_grpc

from chaos.checking.family import is_even
from chaos.history import ELECTED, FAMILY, Writer
from chaos.live.election import batches, replica
from chaos.live.election.store import FencedStore
from chaos.sickness import Sickness

CALL_S = 1.0


class ElectionPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ttl_ms: Annotated[int, msgspec.Meta(ge=1_000, le=600_000)] = 2_000
    # The leaders' `heartbeat_timeout`, or 0 for none.
    heartbeat_ms: Annotated[int, msgspec.Meta(ge=0, le=600_000)] = 0
    # The number of further elections that the replicas share as one family.
    family: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0


class Replicas:
    """One replica beside each sidecar. Every second one has a plain function, and the others an async one."""

    lease = ELECTED

    def __init__(
        self, plan: ElectionPlan, addresses: Mapping[str, str], store: FencedStore, history: Writer, started_us: int
    ) -> None:
        self.store = store
        # The holder and the head of the queue, as of the last time that the election was settled.
        self.holder = ""
        self.first_standby = ""
        self._history = history
        self._fault_files: dict[str, Path] = {}
        self._plan = plan
        self._addresses = addresses
        self._started_us = started_us

    @property
    def leader(self) -> str:
        return self.store.leader

    def command(self, name: str, node: str, history: Path) -> list[str]:
        fault_file = self._fault_files[name] = history.with_suffix(".fault").absolute()
        fault_file.touch()
        settings = replica.Settings(
            name=name,
            node=node,
            is_sync=list(self._addresses).index(node) % 2 == 1,
            ttl_ms=self._plan.ttl_ms,
            heartbeat_ms=self._plan.heartbeat_ms,
            family=self._plan.family,
            fault_file=str(fault_file),
            store_port=self.store.port,
            history=str(history.absolute()),
            started_us=self._started_us,
        )
        return [sys.executable, "-m", replica.__name__, msgspec.json.encode(settings).decode()]

    @contextmanager
    def sicken(self, name: str, fault: str) -> Iterator[None]:
        self._fault_files[name].write_text(fault)
        try:
            yield
        finally:
            self._fault_files[name].write_text("")

    async def run_batches(self, name: str, sickness: Sickness) -> None:
        await batches.run_batches(next(iter(self._addresses.values())), name, sickness, self._history)

    async def are_settled(self) -> bool:
        """Return whether one replica leads, and every node confirms that all the others wait for the lease."""
        lease = await read_settled_lease(self._addresses.values(), ELECTED)
        if lease is None:
            return False
        self.first_standby = next((each.agent for each in lease.waiters), "")
        self.holder = self.leader
        return bool(self.holder)

    async def is_family_even(self) -> bool:
        request = lease_pb2.ListLeasesRequest(tenant="default", prefix=FAMILY, page_size=self._plan.family)
        async with grpc.aio.insecure_channel(next(iter(self._addresses.values()))) as channel:
            try:
                listed = await lease_pb2_grpc.LeaseServiceStub(channel).ListLeases(request, timeout=CALL_S)
            except grpc.aio.AioRpcError:
                return False
        shares = Counter(holder.agent for lease in listed.leases for holder in lease.holders)
        return shares.total() == self._plan.family and len(shares) == len(self._addresses) and is_even(shares.values())


async def read_settled_lease(addresses: Collection[str], name: str) -> lease_pb2.Lease | None:
    """Return the lease if every node confirms that all replicas but one wait for it."""
    request = lease_pb2.GetLeaseRequest(tenant="default", name=name)
    lease = None
    for address in addresses:
        async with grpc.aio.insecure_channel(address) as channel:
            try:
                lease = (await lease_pb2_grpc.LeaseServiceStub(channel).GetLease(request, timeout=CALL_S)).lease
            except grpc.aio.AioRpcError:
                return None
        if lease.waiter_count != len(addresses) - 1:
            return None
    return lease
