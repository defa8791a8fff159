"""A process that campaigns for many elections on the real Python client, and stores a checkpoint in each."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from unittest import mock

import tenure
from tenure._session.leases.leases import Leases
from tenure.v1 import lease_pb2

from chaos.sickness import Sickness
from chaos.sim.actors.programs import Program
from chaos.sim.checkers.balance import BalanceChecker
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Dialer, Routes
from chaos.sim.world.world import HostClock


class FamilyReplica(Program):
    def __init__(
        self, routes: Routes, history: HistoryChecker, balance: BalanceChecker, name: str, priorities: Mapping[str, int]
    ) -> None:
        """Start the process. ``priorities`` has its priority in each election."""
        world = routes.world
        super().__init__(routes, history, name, HostClock(world, world.between(1, 1_000_000) * MILLISECOND, 0))
        self.priorities = priorities
        self.sickness: Sickness | None = None
        self.has_ended = False
        self._balance = balance
        self._stop = asyncio.Event()
        self._removed: list[str] = []
        world.note(name, "starts")
        with running(self.user.loop):
            hosts = world.rng.sample(list(world.hosts), len(world.hosts))
            addresses = [f"unix:/{hosts[0]}"] if world.chance(400) else [f"{host}:7000" for host in hosts]
            ttl_ms = world.between(3_000, 7_000)
            self._agent = tenure.Agent(name, addresses, tenant=TENANT, ttl_ms=ttl_ms, insecure=True)
            for election in priorities:
                self._agent.leader(election)(self._lead)
            self.user.loop.create_task(self._live()).add_done_callback(self._exit)

    def shut_down(self) -> None:
        self.world.note(self.name, "shuts down")
        self.user.loop.call_soon(self._stop.set)

    def end(self) -> None:
        if not self.has_ended:
            self.has_ended = True
            super().end()

    def remove(self, elections: list[str]) -> None:
        """End these campaigns at once, so that the sidecar withdraws their waits together."""
        self.world.note(self.name, f"removes {elections}")
        for election in elections:
            if election not in self._removed:
                self._removed.append(election)
                self.user.loop.call_soon(self._agent.remove_leader, election)

    def campaign_again(self) -> None:
        while self._removed:
            self.user.loop.call_soon(self._agent.leader(self._removed.pop()), self._lead)

    async def _live(self) -> None:
        with suppress(tenure.TenureError):  # It cannot connect, or a function has outlasted the shutdown.
            await self._agent.work(stop=self._stop)
        await self._agent.close()

    def _exit(self, life: asyncio.Task[None]) -> None:
        self.world.after(0, self.end)
        life.result()

    async def _lead(self, lease: tenure.Lease) -> None:
        self._balance.running[lease.token] = self.name
        try:
            if lease.valid and lease.token not in self._balance.taken:
                self._checker.believe(lease.name, _Leading(self.name, lease, self, self._balance))
            self._checker.checkpoints.on_delivery(self.name, lease.name, lease.token, lease.last_checkpoint)
            await self._poll(lease)
        except asyncio.CancelledError:
            while self.sickness is Sickness.IGNORES:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            await asyncio.sleep(self.world.between(0, 300) / 1_000)
            await self._store(lease)
            raise
        finally:
            del self._balance.running[lease.token]

    async def _poll(self, lease: tenure.Lease) -> None:
        while self.sickness is not Sickness.FAILS:
            await self._store(lease)
            await asyncio.sleep(60 if self.world.calm else self.world.between(1_000, 15_000) / 1_000)
        raise OSError("the disk is full")

    async def _store(self, lease: tenure.Lease) -> None:
        with suppress(tenure.TenureError):
            await lease.checkpoint(f"{self.world.now_us // SECOND}.{lease.token}" + "." * self.world.between(0, 12))


@dataclass
class _Leading:
    """A ``Belief`` that lasts while the function runs under a valid lease, unless an operator takes the lease."""

    agent: str
    lease: tenure.Lease
    replica: FamilyReplica
    balance: BalanceChecker

    @property
    def token(self) -> int:
        return self.lease.token

    @property
    def until_us(self) -> int:
        if self.token not in self.balance.running or self.token in self.balance.taken:
            return 0
        with running(self.replica.user.loop):  # The lease reads its own process's clock.
            return self.replica.world.now_us + int(self.lease.remaining() * SECOND)


@contextmanager
def patch_priorities() -> Iterator[None]:
    """Give campaigns their replica's priorities, which the API has but ``@agent.leader`` does not."""
    acquire = Leases.acquire

    def with_priority(self: Leases, wanted: lease_pb2.AcquireLeaseRequest, *more: Any, **options: Any) -> Any:
        if isinstance(replica := Dialer.current(), FamilyReplica):
            wanted.priority = replica.priorities[wanted.name]
        return acquire(self, wanted, *more, **options)

    with mock.patch.object(Leases, "acquire", with_priority):
        yield
