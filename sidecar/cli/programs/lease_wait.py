"""The wait of ``tenure lock --wait``. One deadline covers the sidecar, the switches and the lease's queue."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from sidecar.cli.programs.cluster_wait import raise_if_not_ready, wait_for_cluster
from sidecar.cli.programs.lease_claim import LeaseClaim
from sidecar.cli.terminal.failures import UNREACHABLE, CliError
from sidecar.cli.terminal.target import Target

if TYPE_CHECKING:
    import tenure

POLL_S = 0.2
# Opening a session takes a moment even in a healthy cluster, so the shortest waits get this long for it.
CONNECT_MIN_S = 2.0


class LeaseWait:
    def __init__(self, target: Target, name: str, wait_s: float) -> None:
        self._target = target
        self._name = name
        self._wait_s = wait_s
        self._deadline = time.monotonic() + wait_s

    def _left_s(self) -> float:
        return max(self._deadline - time.monotonic(), 0.0)

    async def connect(self, connect: Callable[[], Awaitable[tenure.Client]]) -> tenure.Client:
        timeout_s = None if math.isinf(self._wait_s) else max(self._left_s(), CONNECT_MIN_S)
        try:
            async with asyncio.timeout(timeout_s):
                return await wait_for_cluster(self._target, connect)
        except TimeoutError as error:
            outcome = f"not acquired within {self._wait_s:g} s"
            await raise_if_not_ready(self._target, outcome)
            message = f"{outcome}: no sidecar at {self._target.address} opened a session"
            todo = "start the sidecar, or wait longer. 'tenure status' shows its state"
            raise CliError(message, reason="NO_SIDECAR", status=UNREACHABLE, todo=todo) from error

    @asynccontextmanager
    async def hold(self, client: tenure.Client, claim: LeaseClaim) -> AsyncIterator[tenure.Lease]:
        """Hold the lease during a ``with`` block. Until the deadline, wait for other holders and switches to end."""
        from tenure._base import errors

        while True:
            await self._wait_for_switches(client)
            async with AsyncExitStack() as held:
                try:
                    lease = await held.enter_async_context(claim.hold(client, self._left_s()))
                    # If a pause has started during the wait in the queue, release the lease and wait again.
                    if self._find_switch(client) is not None:
                        await held.aclose()
                        continue
                except (errors.SwitchedOff, errors.LeaseHeld, errors.LeaseLost):
                    if not self._left_s():
                        raise
                    await asyncio.sleep(min(POLL_S, self._left_s()))
                    continue
                yield lease
                return

    def _find_switch(self, client: tenure.Client) -> tenure.SwitchInfo | None:
        from tenure._api.client import state_of
        from tenure._base.names import normalize_name

        # Read the switches directly. The public Client.guard accepts only job names, but a lease may be named a/b.
        return state_of(client).connection.switches.strongest(normalize_name(self._name))

    async def _wait_for_switches(self, client: tenure.Client) -> None:
        from tenure._base.errors import SwitchedOff

        announced = ""
        while (switch := self._find_switch(client)) is not None:
            why = f"{self._name} is stopped by switch {switch.switch_id} ({switch.mode}): {switch.reason}"
            if not self._left_s():
                raise SwitchedOff(why, reason="SWITCHED_OFF", facts={"switch_id": switch.switch_id})
            if switch.switch_id != announced:
                self._target.print_notice(f"tenure: waiting, because {why}")
                announced = switch.switch_id
            await asyncio.sleep(min(POLL_S, self._left_s()))
