"""An agent on the real client that keeps working while it waits, so that its acknowledgements pass its waits."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import tenure
from tenure._session.records.dedup import state_of

from chaos.sim.actors.busy import HoldingClient
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from sidecar.core.coordination.record_rows import RecordState

_CLEANUP_S = 15


class Standby(HoldingClient):
    @property
    def _key(self) -> str:
        return f"contended/{self._tenant}"  # The checker ignores tenants.

    async def _use_a_lease(self, client: tenure.Client) -> None:
        waits = asyncio.gather(super()._use_a_lease(client), self._take_turn(client))
        try:
            while not waits.done():
                await self._sleep(50 * MILLISECOND, 500 * MILLISECOND)
                self._note_passed_waits(client)
                with suppress(tenure.TenureError):
                    await (await client.acquire(f"{self.name}/{client.session_id}")).release()
        finally:
            waits.cancel()
        await waits

    async def _take_turn(self, client: tenure.Client) -> None:
        """Wait for an attempt at a key that never completes. A random timeout can cancel the wait."""
        with suppress(TimeoutError, tenure.TenureError):
            async with asyncio.timeout(self._world.between(1, 8_000) / 1_000):
                begun = await client.begin(self._key, wait=5, on_owner_loss="retry")
            if isinstance(begun, tenure.Attempt):
                state_of(begun).persistent = True  # Otherwise an outage could leave the attempt open.
                await self._sleep(MILLISECOND, 2 * SECOND)
                await begun.fail("later", retryable=True)

    def _note_passed_waits(self, client: tenure.Client) -> None:
        if (latest := self._find_latest()) is None:
            return
        machine = latest.machine
        acknowledged = machine._requests.acknowledged.get(client.session_id, 0)
        for waiter in machine._leases.waiters.values():
            if waiter.session == client.session_id and waiter.request and waiter.request.sequence <= acknowledged:
                self._world.reach("acknowledgement passed a queued acquire")

    async def _check_leases_released(self, client: tenure.Client) -> None:
        """Also check that the session has no attempt that the client has not noticed."""
        await super()._check_leases_released(client)
        for _ in range(_CLEANUP_S):
            if latest := self._find_latest():
                record = latest.machine.live_record(self._tenant, self._key)
                if record is None or (record.state, record.owner) != (RecordState.IN_PROGRESS, client.session_id):
                    return
            await asyncio.sleep(1)
        self._world.checkers.violation("leak", self.name, f"its session {client.session_id} has an unnoticed attempt")

    def _find_latest(self) -> ApiProcess | None:
        processes = [host.process for host in self._world.hosts.values() if isinstance(host.process, ApiProcess)]
        return max(processes, key=ApiProcess.applied_index, default=None)
