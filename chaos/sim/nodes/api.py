"""A simulated sidecar that serves the product's whole API over simulated gRPC."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.world.wire import Server
from chaos.sim.world.world import Host
from sidecar.config.settings import Settings
from sidecar.core.kernel.identity import Role
from sidecar.core.machine import Machine
from sidecar.duties.levels import Levels
from sidecar.duties.scheduler import Scheduler
from sidecar.duties.vitals import VitalsDuty
from sidecar.proposer import AsyncProposer
from sidecar.services.calls.access.authentication import ANYBODY, Authenticator, RelayAuthenticator
from sidecar.services.registration import Api
from sidecar.services.runtime import Runtime
from sidecar.services.streams.watch_hub import WatchHub

TENANTS = ("sim", "two")
_DRAIN_POLL_MS = 50
_STOP_GRACE_S = 1.0


class ApiProcess(CoreProcess):
    def __init__(self, host: Host, checker: HistoryChecker) -> None:
        super().__init__(host, checker)
        proposer = cast(AsyncProposer[Machine], self.proposer)
        hub = WatchHub(proposer.machine, proposer, proposer.read_barrier, now_s=host.clock.monotonic_s)
        duties = {type(duty): duty for duty in self.duties}
        runtime = self.runtime = Runtime(
            Settings(node_id=host.name, tenants=TENANTS), host.clock, self._node, proposer, hub,
            duties[Scheduler], duties[Levels], VitalsDuty(self._node, host.clock),
        )  # fmt: skip
        self.server = Server()
        api = Api(runtime)
        api.add_to(cast(Any, self.server), Authenticator(ANYBODY, socket_id=host.name))
        if host.world.shape.route == "relay":
            relayed = RelayAuthenticator(runtime.settings.cluster_id, Role.AGENT, self._node.cluster_identity)
            api.add_to(cast(Any, self.server), relayed)

    def _draw_identity(self) -> tuple[str, ...]:
        return (f"{self._world.rng.getrandbits(64):016x}",)

    def terminate(self, drain_ms: int) -> None:
        """Stop gracefully in the steps of ``sidecar/server/process.py``, which itself needs real disks and sockets."""
        if not self.runtime.draining:
            self.runtime.draining = True
            self._host.loop.create_task(self._drain(drain_ms))

    async def _drain(self, drain_ms: int) -> None:
        runtime = self.runtime
        host = self._host
        for notify in list(runtime.streams.values()):
            notify(drain_ms)
        if self.is_leader():
            self._node.transfer_leadership(None, lambda _: None)
            self._runner.wake()
        for _ in range(drain_ms // _DRAIN_POLL_MS):
            if not runtime.streams:
                break
            await asyncio.sleep(_DRAIN_POLL_MS / 1000)
        runtime.stopping = True
        runtime.hub.close()
        await self.server.stop(_STOP_GRACE_S)
        host.world.reach("voter stopped gracefully")
        host.after(0, lambda: host.crash("graceful shutdown"))

    def _attach(self, host: Host) -> None:
        cast(AsyncProposer[Machine], self.proposer).start(self._node, self._runner.wake)
