"""Compares the calls of a leader function, as the replicas record them, with the grants in the applied log."""

from __future__ import annotations

from dataclasses import dataclass

from chaos.sim.checkers.leases import Applied
from chaos.sim.profiles import MILLISECOND
from chaos.sim.world.world import World
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine

ELECTION = "poller"
_TOLERANCE_US = 50 * MILLISECOND  # for the drift and the rounding of clocks


@dataclass
class Call:
    replica: str
    heartbeat_us: int  # the time of the last heartbeat, or of the start


class TermChecker:
    def __init__(self, world: World, ttl_ms: int, heartbeat_ms: int) -> None:
        self._world = world
        self.ttl_ms = ttl_ms
        self.heartbeat_ms = heartbeat_ms  # 0 if the leaders have no `heartbeat_timeout`
        self.running: dict[int, Call] = {}  # by fencing token
        self.transfer_deadlines_us: dict[int, int] = {}  # by fencing token
        self.overlapped: set[int] = set()  # the tokens that ended while their function ran
        self.granted: dict[int, str] = {}  # the replica of each token
        self.is_paused = False
        self._ended: set[int] = set()

    def on_start(self, replica: str, token: int) -> Call:
        self._world.note(replica, f"leads with token {token}")
        if token in self._ended:
            self._world.checkers.violation("late-leader", replica, f"it starts with token {token}, which has passed on")
        call = self.running[token] = Call(replica, self._world.now_us)
        return call

    def on_end(self, token: int) -> None:
        self._world.note(self.running.pop(token).replica, f"has ended its function with token {token}")

    def on_apply(self, host: str, index: int, batch: list[Applied], machine: Machine) -> None:
        for event in (event for *_, events in batch for event in events if event.subject == ELECTION):
            if event.kind is Kind.LEASE_GRANTED:
                session = machine.session(event.session)
                self._check_grant(session.agent if session else "", event.token)
            elif event.kind in (Kind.LEASE_RELEASED, Kind.LEASE_EXPIRED, Kind.LEASE_TRANSFERRED):
                self._ended.add(event.token)
                self._check_loss(event)

    def _check_grant(self, replica: str, token: int) -> None:
        self.granted[token] = replica
        if self.is_paused:
            self._world.checkers.violation("led-while-paused", replica, f"it is granted token {token}")
        if any(call.replica == replica for call in self.running.values()):
            self._world.checkers.violation("leads-twice", replica, f"it is granted token {token}, and still runs")

    def _check_loss(self, event: Event) -> None:
        world = self._world
        call = self.running.get(event.token)
        if call is None:
            return
        self.overlapped.add(event.token)
        now_us = world.now_us + _TOLERANCE_US
        silent_ms = (now_us - call.heartbeat_us) // MILLISECOND
        if now_us > self.transfer_deadlines_us.get(event.token, now_us):
            world.reach("lease transferred at the deadline")
        elif self.heartbeat_ms and silent_ms >= self.heartbeat_ms + self.ttl_ms and not self.is_paused:
            world.reach("lease of a hung leader passed on")
        else:
            text = f"token {event.token} ends ({event.cause}) while its code runs, {silent_ms} ms after its heartbeat"
            world.checkers.violation("lease-taken", call.replica, text)
