"""A forwarder between an agent and its sidecar's socket, such as socat, ``ssh -L`` or the proxy of a service mesh.

The sidecar sees a peer on its Unix socket, whatever the agent has dialed. But the two sides no longer learn of a break
together, and an address that rejects connections no longer means that the sidecar has exited.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.threads import Thread
from chaos.sim.world.wire import Connection
from chaos.sim.world.world import Host, World

_CLOSE_US = (100, 3_000)  # time until one side notices that the forwarder has closed it


class ForwardedConnection(Connection):
    """A connection whose messages pass through a forwarder's thread."""

    def __init__(self, world: World, host: Host, thread: Thread) -> None:
        super().__init__(world, host, local=True)
        self._thread = thread
        self._forwarding = True

    def _arrive(self, to_sidecar: bool, action: Callable[[], None]) -> None:
        self._thread.run(partial(self._forward, to_sidecar, action))

    def _forward(self, to_sidecar: bool, action: Callable[[], None]) -> None:
        if self._forwarding:
            super()._arrive(to_sidecar, action)

    def close(self, *, sidecar_after_us: int = 0, agent_after_us: int = 0) -> None:
        """Stop forwarding, and close each side after its delay."""
        if self._forwarding:
            self._forwarding = False
            world = self.world
            world.after(sidecar_after_us + world.between(*_CLOSE_US), partial(super()._arrive, True, self._end))
            world.after(agent_after_us + world.between(*_CLOSE_US), partial(super()._arrive, False, self.fail))


class Forwarder:
    """Forwards connections to the socket of ``host``. It dies, restarts, freezes, and closes one side only."""

    def __init__(self, world: World, name: str, host: Host) -> None:
        self._world = world
        self.name = name
        self._host = host
        self._thread = Thread(world, name, host.clock)
        self._connections: list[ForwardedConnection] = []
        self.listening = True
        self._schedule_fault()

    def accept(self, *, local: bool) -> Connection:
        if not self.listening:
            return Connection(self._world, self._host, local=local, refused=True)
        self._connections.append(ForwardedConnection(self._world, self._host, self._thread))
        return self._connections[-1]

    def _schedule_fault(self) -> None:
        self._world.after(self._world.between(SECOND, 5 * SECOND), self._inject_fault)

    def _inject_fault(self) -> None:
        world = self._world
        if world.calm:
            return
        self._schedule_fault()
        what = world.between(1, 100)
        lasts_us = world.between(50 * MILLISECOND, 4 * SECOND)
        if not self.listening:
            return
        if what <= 40:
            self._kill("forwarder killed", lasts_us)
        elif what <= 50:
            self._kill("forwarder restarted at once", world.between(MILLISECOND, 50 * MILLISECOND))
        elif what <= 70:
            self._note("forwarder frozen", lasts_us)
            self._thread.stall(lasts_us)
        elif what <= 85:
            self._note("forwarder closed the sidecar's side", lasts_us)
            self._close_all(sidecar_after_us=0, agent_after_us=lasts_us)
        else:
            self._note("forwarder closed the agent's side", lasts_us)
            self._close_all(sidecar_after_us=lasts_us, agent_after_us=0)

    def _note(self, what: str, lasts_us: int) -> None:
        self._world.reach(what)
        self._world.note(self.name, f"{what} ({lasts_us // MILLISECOND} ms)")

    def _close_all(self, *, sidecar_after_us: int, agent_after_us: int) -> None:
        closing = self._connections
        self._connections = []
        for link in closing:
            link.close(sidecar_after_us=sidecar_after_us, agent_after_us=agent_after_us)

    def _kill(self, what: str, down_us: int) -> None:
        self._note(what, down_us)
        self.listening = False
        self._close_all(sidecar_after_us=0, agent_after_us=0)
        self._world.after(down_us, self._restart)

    def _restart(self) -> None:
        self._thread = Thread(self._world, self.name, self._host.clock)
        self.listening = True
