"""Agents that stay with one sidecar each and compete for the same leases, so that a split cluster has two holders.

The other agents release a lease quickly, and leave a sidecar that does not respond. They rarely still rely on a lease
when a second cluster grants it again.
"""

from __future__ import annotations

from chaos.sim.checkers.leases import Belief, HistoryChecker
from chaos.sim.nodes.sidecar import TENANT, CoreProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, World
from sidecar.core.commands import AcquireLease, OpenSession
from sidecar.core.kernel.results import LeaseGranted, SessionOpened

_ROUND_US = 2 * SECOND  # each round has a new lease
_TTL_MS = 3_000
_RELIED_ON_US = 2_900 * MILLISECOND  # less than the TTL, to allow for clock drift
_RETRY_MS = 200


class Claimant:
    """Tries to acquire the lease of each round, and relies on it until its session, which it never renews, expires."""

    def __init__(self, world: World, checker: HistoryChecker, host: Host) -> None:
        self._world = world
        self._checker = checker
        self._host = host
        self._name = f"claimant-{host.name}"
        self._tried = ""  # the latest lease that this agent has requested

    def start(self) -> None:
        world = self._world
        process = self._host.process
        if world.calm:
            return
        world.after(_RETRY_MS * MILLISECOND, self.start)
        lease = f"round-{world.now_us // _ROUND_US}"
        if lease != self._tried and self._host.running and isinstance(process, CoreProcess):
            self._host.enter(lambda: self._claim(process, lease))

    def _claim(self, process: CoreProcess, lease: str) -> None:
        sent_us = self._world.now_us

        def on_acquired(outcome: object) -> None:
            if isinstance(outcome, LeaseGranted) and self._world.now_us < sent_us + _RELIED_ON_US:
                self._checker.believe(lease, Belief(self._name, outcome.token, sent_us + _RELIED_ON_US))

        def on_opened(outcome: object) -> None:
            if isinstance(outcome, SessionOpened):
                self._tried = lease
                acquire = AcquireLease(tenant=TENANT, name=lease, session=outcome.session)
                process.submit(acquire, None, _TTL_MS, on_acquired)

        command = OpenSession(tenant=TENANT, suffix=f"{sent_us:x}", agent=self._name, ttl_ms=_TTL_MS)
        process.submit(command, None, _RETRY_MS, on_opened)
