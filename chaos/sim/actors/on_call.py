"""The API calls of an operator who looks after one election."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, NamedTuple, cast

import grpc.aio
from tenure.v1 import (
    election_pb2,
    lease_pb2,
    lease_pb2_grpc,
    overview_pb2,
    overview_pb2_grpc,
    switch_pb2,
    switch_pb2_grpc,
)

from chaos.sim.checkers.terms import ELECTION
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import SECOND
from chaos.sim.world.routes import Dialer, Routes
from chaos.sim.world.wire import Channel
from chaos.sim.world.world import HostClock

_BY: dict[str, Any] = {"tenant": TENANT, "actor": "operator", "reason": "sim"}
_ATTEMPTS_MAX = 21


class Alarm(NamedTuple):
    cause: str  # the end of the name of a `StallCause` or an `ElectionProblem`
    lease: str
    explanation: str


class OnCall:
    def __init__(self, routes: Routes) -> None:
        self._world = routes.world
        self._dialer = Dialer(routes, "operator", HostClock(routes.world, SECOND, 0))
        self.loop = self._dialer.add_thread().loop

    async def _call(self, stub: Any, request: Any, attempts: int = _ATTEMPTS_MAX) -> Any:
        """Call the method that the request is named after, at any sidecar. Retry while the cluster has no leader."""
        world = self._world
        if "request_id" in request.DESCRIPTOR.fields_by_name:
            request.request_id = f"{world.rng.getrandbits(64):016x}"
        channel = Channel(partial(self._dialer.connect, world.rng.choice(list(world.hosts)), local=True))
        method = getattr(stub(channel), request.DESCRIPTOR.name.removesuffix("Request"))
        for _ in range(attempts - 1):
            try:
                return await method(request, timeout=60)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
            await asyncio.sleep(0.25)
        return await method(request, timeout=60)

    async def get_lease(self, attempts: int = _ATTEMPTS_MAX) -> lease_pb2.Lease:
        request = lease_pb2.GetLeaseRequest(tenant=TENANT, name=ELECTION)
        return cast(lease_pb2.Lease, (await self._call(lease_pb2_grpc.LeaseServiceStub, request, attempts)).lease)

    async def list_alarms(self) -> list[Alarm]:
        """Return what `tenure status` would report about elections and replicas."""
        overview = await self._call(overview_pb2_grpc.OverviewServiceStub, overview_pb2.GetOverviewRequest())
        alarms = [Alarm(_name_cause(each.stall), each.stall.lease, each.explanation) for each in overview.sick_replicas]
        for lease in overview.troubled_elections:
            election = lease.election
            problem = election_pb2.ElectionProblem.Name(election.problem).removeprefix("ELECTION_PROBLEM_")
            cause = _name_cause(election.stall) if problem == "STALLED" else problem
            alarms.append(Alarm(cause, lease.name, election.explanation))
        return alarms

    async def transfer(self, token: int, to_session: str, stop_timeout_ms: int) -> lease_pb2.TransferLeaseResponse:
        request = lease_pb2.TransferLeaseRequest(
            name=ELECTION, token=token, to_session_id=to_session, stop_timeout_ms=stop_timeout_ms, **_BY
        )
        return cast(lease_pb2.TransferLeaseResponse, await self._call(lease_pb2_grpc.LeaseServiceStub, request))

    async def pause(self) -> str:
        request = switch_pb2.SetSwitchRequest(
            scope=switch_pb2.SWITCH_SCOPE_JOB, job=ELECTION, mode=switch_pb2.SWITCH_MODE_PAUSE, **_BY
        )
        return str((await self._call(switch_pb2_grpc.SwitchServiceStub, request)).switch.switch_id)

    async def resume(self, switch_id: str) -> None:
        await self._call(switch_pb2_grpc.SwitchServiceStub, switch_pb2.ClearSwitchRequest(switch_id=switch_id, **_BY))


def _name_cause(stall: election_pb2.Stall) -> str:
    return election_pb2.StallCause.Name(stall.cause).removeprefix("STALL_CAUSE_")
