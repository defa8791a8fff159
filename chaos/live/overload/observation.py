"""Watches a deployment through an excess of work until it is calm again, and collects the figures."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from chaos.live.overload.deployment import ClientProcess, Deployment
from chaos.live.overload.figures import TTL_S, Figures, Flood

BASELINE_S = 2.0
BASELINE_TRIES = 5
BASELINE_CPU_MAX = 0.7
# In a calm cluster, a lock takes less than this on every address.
PROBE_LIMIT_S = 1.0
PROBE_EVERY_S = 1.0
# A calm must last this long, to cover reactions that start late. The workers' checks of their slots start after 3 s.
CALM_S = 4.0


class Observation:
    """The observation of one phase. ``fleet`` has a client on every address."""

    def __init__(self, deployment: Deployment, fleet: ClientProcess) -> None:
        self._deployment = deployment
        self._fleet = fleet
        self._moves_before = 0
        self._cpu_before = 0.0
        self._cpu_after = 0.0
        self._calm_after_s: float | None = None
        self._unrest = ""

    async def measure_baseline(self) -> None:
        """Measure what the open sessions cost. Try again if it is much, because the setup's work may not be over."""
        for _ in range(BASELINE_TRIES):
            read_cpu = self._deployment.meter_cpu()
            await asyncio.sleep(BASELINE_S)
            self._cpu_before = read_cpu()
            if self._cpu_before <= BASELINE_CPU_MAX:
                break
        self._moves_before = await self._deployment.count_relay_moves()

    async def wait_for_calm(self, *, finished_runs: int = 0, is_calling: Callable[[], bool] = lambda: False) -> None:
        """Call this when the excess ends. It returns after a calm that started within a TTL, or when none can.

        A calm counts only once every session was renewed in it, so no loss can surface after the observation.
        """
        read_cpu = self._deployment.meter_cpu()
        ended_s = calm_since_s = time.monotonic()
        moves = await self._deployment.count_relay_moves()
        while calm_since_s - ended_s <= TTL_S:
            probed_s = time.monotonic()
            was_calling = is_calling()
            is_fast = await self._fleet.ask(bool, "probe", len(self._deployment.addresses), PROBE_LIMIT_S)
            holders = [await each.count() for each in self._deployment.clients]
            earlier_moves, moves = moves, await self._deployment.count_relay_moves()
            renewal_age_s = max(each.renewal_age_s for each in holders)
            signs = {
                f"a lock took over {PROBE_LIMIT_S:g} s or failed": not is_fast,
                "calls of the flood had no outcome yet": was_calling,
                "due runs had not finished": sum(each.finished for each in holders) < finished_runs,
                "a relay moved": moves != earlier_moves,
                "a session was not renewed for half of its TTL": renewal_age_s > TTL_S / 2,
            }
            if any(signs.values()):
                calm_since_s = time.monotonic()
                self._unrest = "; ".join(sign for sign, is_seen in signs.items() if is_seen)
            elif time.monotonic() - calm_since_s >= max(CALM_S, renewal_age_s):
                self._calm_after_s = calm_since_s - ended_s
                break
            await asyncio.sleep(probed_s + PROBE_EVERY_S - time.monotonic())
        self._cpu_after = read_cpu()

    async def collect(
        self, phase: str, load: str, runs: int, *, outage_s: float = 0.0, flood: Flood | None = None
    ) -> Figures:
        holders = [await each.count() for each in self._deployment.clients]
        self._deployment.check_processes()
        return Figures(
            phase=phase,
            load=load,
            sessions=sum(each.sessions for each in holders),
            sessions_lost=sum(each.lost for each in holders),
            runs_expected=runs,
            runs_started=sum(each.started for each in holders),
            runs_restarted=sum(each.restarted for each in holders),
            leader=self._deployment.measure_leader(),
            calm_after_s=self._calm_after_s,
            unrest=self._unrest,
            relay_moves=await self._deployment.count_relay_moves() - self._moves_before,
            cpu_before=self._cpu_before,
            cpu_after=self._cpu_after,
            outage_s=outage_s,
            flood=flood,
        )
