"""The addresses that agents and relays can dial, and the processes that dial them."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol, cast

from chaos.sim.world.threads import Thread
from chaos.sim.world.wire import Connection, Endpoint
from chaos.sim.world.world import Host, HostClock, HostState, World


class Listener(Protocol):
    """Something that accepts connections: a voter, a relay or a forwarder."""

    @property
    def listening(self) -> bool: ...
    def accept(self, *, local: bool) -> Connection: ...


class _VoterListener:
    def __init__(self, host: Host) -> None:
        self._host = host

    @property
    def listening(self) -> bool:
        return self._host.state is not HostState.DOWN

    def accept(self, *, local: bool) -> Connection:
        return Connection(self._host.world, self._host, local=local)


class Routes:
    """The listeners of one simulation by name, and the processes that may have connections to them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.listeners: dict[str, Listener] = {name: _VoterListener(host) for name, host in world.hosts.items()}
        self.dialers: list[Dialer] = []
        self.second_cluster: Host | None = None
        world.crash_listeners.append(self.close_connections_to)

    def close_connections_to(self, endpoint: Endpoint) -> None:
        """Close the connections of a sidecar whose process has ended, as the kernel would."""
        for dialer in self.dialers:
            for link in dialer.connections:
                if link.host is endpoint:
                    link.send(False, link.fail)


class Dialer:
    """A simulated process that opens connections. All its threads end together."""

    def __init__(self, routes: Routes, name: str, clock: HostClock) -> None:
        self.routes = routes
        self.world = routes.world
        self.name = name
        self.clock = clock
        self.threads: list[Thread] = []
        self.connections: list[Connection] = []
        self._partitions: list[tuple[str, tuple[bool, ...], int]] = []  # sidecar, directions and end time
        self._redirects: dict[str, Host] = {}
        self._muted_until_us = 0
        routes.dialers.append(self)

    @staticmethod
    def current() -> Dialer:
        """Return the process whose code is running."""
        return cast(Dialer, cast(Any, asyncio.get_running_loop()).dialer)

    def add_thread(self) -> Thread:
        thread = Thread(self.world, self.name, self.clock)
        cast(Any, thread.loop).dialer = self
        self.threads.append(thread)
        return thread

    def connect(self, name: str, *, local: bool) -> Connection:
        listener = _VoterListener(self._redirects[name]) if name in self._redirects else self.routes.listeners[name]
        link = listener.accept(local=local)
        self.connections.append(link)
        for sidecar, directions, until_us in self._partitions:
            if sidecar == name and until_us > self.world.now_us:
                link.stall(directions, until_us - self.world.now_us)
        link.open()
        link.muted_until_us = self._muted_until_us
        return link

    def partition(self, sidecar: str, directions: tuple[bool, ...], lasts_us: int) -> None:
        """Stall the present and future connections to a sidecar. Each direction is True if it leads to the sidecar."""
        self._partitions.append((sidecar, directions, self.world.now_us + lasts_us))
        for link in self.connections:
            if link.host.name == sidecar:
                link.stall(directions, lasts_us)

    def withhold_answers(self, lasts_us: int) -> None:
        """Delay the answers on present and future connections. Unlike in a partition, connections still open."""
        self._muted_until_us = self.world.now_us + lasts_us
        for link in self.connections:
            link.muted_until_us = self._muted_until_us

    def redirect(self, voter: str, other: Host, lasts_us: int) -> None:
        """Let the address of a voter lead to another host for a while. Connections are reset at both changes."""

        def reset(name: str) -> None:
            for link in self.connections:
                if link.host.name == name:
                    link.reset()

        def restore() -> None:
            self._redirects.pop(voter, None)
            reset(other.name)

        self._redirects[voter] = other
        reset(voter)
        self.world.after(lasts_us, restore)

    def freeze(self, lasts_us: int) -> None:
        """Stop all threads, like SIGSTOP. They resume in a random order."""
        for thread in self.threads:
            thread.stall(lasts_us + self.world.between(0, 2_000))

    def end(self) -> None:
        """End the process, and close its connections as the kernel would."""
        self.routes.dialers.remove(self)
        for link in self.connections:
            link.make_half_open()
        for thread in self.threads:
            thread.loop.end()
