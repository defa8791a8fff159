"""Agents that store and repeat many plain keys, and that forget and resolve them as an operator does.

*Hot* keys come from a small pool and often expire. A *cold* key is stored once and then left alone, so that a fault can
lose its row without any request noticing before the scrub does.
"""

from __future__ import annotations

from chaos.sim.actors.agents import Agent, SessionOver, Step
from chaos.sim.checkers.keys import PREFIX
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.sidecar import TENANTS
from chaos.sim.profiles import MILLISECOND
from chaos.sim.world.world import World
from sidecar.core.commands import (
    BeginRecord,
    CloseSession,
    Command,
    CompleteRecord,
    FailRecord,
    Resolution,
    ResolveRecord,
)
from sidecar.core.kernel.results import BeginOutcome, Reason, RecordBegun, RecordCompleted, Rejected, SessionOpened

HOT_KEYS = 12  # for each tenant
_TTL_MS = 8_000  # It sends no keepalives.
_LONG_MS = 3_600_000


def hot_prefix(tenant: str) -> str:
    return f"{PREFIX}{tenant}-hot"


class KeyUser(Agent):
    def _record_request(self, command: Command) -> int:
        return -1  # The linearizability checker knows no expiry.

    def _live(self) -> Step:
        world = self._world
        self._ttl_ms = _TTL_MS
        self._choose_sidecar()
        opened = yield from self._call(self._open_command(""))
        if not isinstance(opened, SessionOpened):
            return
        self._session = opened.session
        while not world.calm:
            yield self._sleep(world.between(MILLISECOND, 150 * MILLISECOND))
            self._choose_sidecar()
            yield from self._use(self._choose_key())
        yield from self._call(CloseSession(tenant=self._tenant, session=self._session))

    def _choose_sidecar(self) -> None:
        hosts = [host for host in self._world.hosts.values() if host.process and host.process.status().ready]
        self._sidecar_host = self._world.rng.choice(hosts) if hosts and self._world.chance(950) else self._any_host()

    def _choose_key(self) -> str:
        world = self._world
        if lost := [key for tenant, key in world.lost_keys if tenant == self._tenant]:
            world.lost_keys.remove((self._tenant, lost[0]))
            return lost[0]
        if world.chance(700):
            return f"{hot_prefix(self._tenant)}{world.between(1, HOT_KEYS)}"
        return f"{PREFIX}{self._tenant}-{self._new_name('cold')}"

    def _use(self, key: str) -> Step:
        world = self._world
        is_hot = key.startswith(hot_prefix(self._tenant))
        retention_ms = world.between(1_000, 3_000) if is_hot and world.chance(700) else _LONG_MS
        begin = BeginRecord(tenant=self._tenant, key=key, session=self._session, retention_ms=retention_ms)
        begun = yield from self._call(begin)
        if isinstance(begun, Rejected) and begun.reason is Reason.SESSION_NOT_FOUND:
            raise SessionOver
        if not isinstance(begun, RecordBegun):
            return
        if begun.outcome is BeginOutcome.NEW:
            finished = yield from self._call(self._draw_outcome(key, begun.attempt))
            if isinstance(finished, RecordCompleted) and not is_hot:
                world.cold_keys.append((self._tenant, key))
        elif is_hot and world.chance(400):
            yield from self._call(self._draw_resolution(key, begun.attempt))

    def _draw_result(self) -> bytes:
        return self._new_name("result").encode() * self._world.rng.choice((1, 1, 1, 25))

    def _draw_outcome(self, key: str, attempt: int) -> Command:
        tenant = self._tenant
        if self._world.chance(750):
            result = self._draw_result()
            return CompleteRecord(tenant=tenant, key=key, session=self._session, attempt=attempt, result=result)
        retryable = self._world.chance(250)
        error = self._new_name("error")
        return FailRecord(
            tenant=tenant, key=key, session=self._session, attempt=attempt, retryable=retryable, error=error
        )

    def _draw_resolution(self, key: str, attempt: int) -> Command:
        resolution = self._world.rng.choice((Resolution.FORGET, *Resolution))
        return ResolveRecord(
            tenant=self._tenant, key=key, attempt=attempt, resolution=resolution, actor=self.name, reason="sim",
            result=self._draw_result() if resolution is Resolution.COMPLETED else b"",
            error=self._new_name("error") if resolution is Resolution.FAILED else "",
        )  # fmt: skip


def start_key_users(world: World, checker: HistoryChecker, name: str) -> None:
    for number in range(world.shape.key_users):
        KeyUser(world, checker, f"{name}{number + 1}", TENANTS[number % 3 == 2]).start()
