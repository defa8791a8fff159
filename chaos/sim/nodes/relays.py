"""Relays in virtual time: the product's ``Relay`` between real clients and the voters' API.

Only gRPC, the socket file and the sources of randomness are replaced. A relay is killed, frozen, stopped gracefully and
partitioned from voters. The voters are also stopped gracefully here, because relays must then move to another one.
If there is a second cluster, it also takes over the address of the relay's voter.
"""

from __future__ import annotations

import asyncio
import itertools
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import grpc.aio

from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.routes import Dialer, Routes
from chaos.sim.world.wire import DIRECTIONS, Channel, Connection, Server
from chaos.sim.world.world import HostClock, HostState, World
from sidecar.config.settings import Settings
from sidecar.relay import process, stream, voters


class RelayProcess(Dialer):
    """One life of a relay."""

    def __init__(self, routes: Routes, name: str, clock: HostClock) -> None:
        super().__init__(routes, name, clock)
        self.thread = self.add_thread()
        self.server = Server()
        self.has_socket = False
        self.relay: process.Relay | None = None

    async def serve(self, settings: Settings) -> None:
        self.relay = process.Relay(settings)
        await self.relay.run()
        self.world.reach("relay stopped gracefully")

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.thread.run(lambda: self.relay.stop("SIGTERM") if self.relay else None)


class RelayHost:
    """The machine of a relay that serves one tenant. It starts a new process whenever the previous one ends."""

    def __init__(self, routes: Routes, name: str, tenant: str) -> None:
        self._routes = routes
        self._world = routes.world
        self.name = name
        self._tenant = tenant
        self._clock = HostClock(self._world, self._world.between(1, 1_000_000) * MILLISECOND, 0)
        self.state = HostState.DOWN
        self.life = 0
        self.process: RelayProcess | None = None
        self._world.after(self._world.between(0, 3 * SECOND), self._start)
        self._schedule_fault()

    @property
    def listening(self) -> bool:
        return self.process is not None and self.process.has_socket

    def accept(self, *, local: bool) -> Connection:
        return Connection(self._world, self, local=local, refused=not self.listening)

    def run(self, life: int, action: Callable[[], None]) -> None:
        if life == self.life and self.process is not None:
            self.process.thread.run(action)

    # ---- lifecycle

    def _start(self) -> None:
        world = self._world
        settings = Settings(
            join=tuple(f"{name}:7000" for name in world.hosts),
            agent_socket=f"/{self.name}",
            agent_tenant=self._tenant,
            http_listen="",
            drain_timeout_ms=world.between(0, 3_000),
        )
        self.state = HostState.RUNNING
        self.life = self.life + 1
        world.note(self.name, f"starts (life {self.life})")
        started = self.process = RelayProcess(self._routes, self.name, self._clock)
        started.thread.loop.create_task(started.serve(settings)).add_done_callback(partial(self._on_ended, started))

    def _on_ended(self, ended: RelayProcess, life: asyncio.Task[None]) -> None:
        if not life.cancelled() and (error := life.exception()) is not None:
            self._world.checkers.code_crashed(self.name, error)
        self._world.after(0, partial(self._end, ended))

    def _end(self, ended: RelayProcess) -> None:
        if ended is self.process:
            self._world.note(self.name, "exits")
            if ended.relay is not None and ended.relay.voters.moves:
                self._world.reach("relay moved to another voter")
            self.state = HostState.DOWN
            self.process = None
            ended.end()
            self._routes.close_connections_to(self)
            self._world.after(self._world.between(*self._world.shape.down_us), self._start)

    # ---- faults

    def kill(self) -> None:
        if self.process is not None:
            self._note("relay killed")
            self._end(self.process)

    def _schedule_fault(self) -> None:
        self._world.after(self._world.between(SECOND, 5 * SECOND), self._inject_fault)

    def _inject_fault(self) -> None:
        world = self._world
        target = self.process
        if world.calm:
            return
        self._schedule_fault()
        what = world.between(1, 100)
        lasts_us = world.between(50 * MILLISECOND, 4 * SECOND)
        if target is None or target.relay is None:
            return
        voter = target.relay.voters.current
        used = voter.address.partition(":")[0] if voter else ""
        second = self._routes.second_cluster
        # A relay cannot distinguish the clusters until its own cluster has reported an identity.
        if second is not None and voter and voter.status and voter.status.cluster_identity and world.chance(600):
            self._note("relay's voter replaced by a second cluster", f": {used}")
            target.redirect(used, second, lasts_us + 2 * SECOND)
        elif what <= 12:
            self.kill()
        elif what <= 27:
            self._note("relay received SIGTERM")
            target.terminate()
        elif what <= 42:
            self._note("relay frozen", f" for {lasts_us // MILLISECOND} ms")
            target.freeze(lasts_us)
        elif what <= 67:
            cut_off = [used] if world.chance(600) else list(world.hosts)
            directions = world.rng.choice(DIRECTIONS)
            self._note("relay partitioned", f" from {cut_off} for {lasts_us // MILLISECOND} ms")
            for name in cut_off:
                target.partition(name, directions, lasts_us)
        elif what <= 87:
            half_open = world.chance(500)
            self._note("relay's connections half-open" if half_open else "relay's connections reset")
            for link in target.connections:
                (link.make_half_open if half_open else link.reset)()
        elif used and (host := world.hosts[used]).running:
            self._note("relay's voter received SIGTERM", f": {used}")
            host.enter(partial(cast(ApiProcess, host.process).terminate, lasts_us // MILLISECOND))

    def _note(self, what: str, detail: str = "") -> None:
        self._world.reach(what)
        self._world.note(self.name, what + detail)


class _Socket:
    """A replacement for the relay's socket file."""

    def __init__(self, *_: object) -> None:
        self._process = cast(RelayProcess, Dialer.current())
        self.id = self._process.name

    def bind(self, server: Server) -> None:
        self._process.server = server
        self._process.has_socket = True

    def close(self) -> None:
        self._process.has_socket = False


@contextmanager
def patch_relay(world: World) -> Iterator[None]:
    """Replace gRPC, the socket file and the sources of randomness in the relay's code."""
    rng = world.rng
    numbers = itertools.count()

    def open_channel(target: str, options: object) -> Channel:
        name = target.removeprefix("dns:///").partition(":")[0]
        return Channel(partial(Dialer.current().connect, name, local=False))

    def sample(addresses: Sequence[str], count: int) -> list[str]:
        return rng.sample(sorted(addresses), count)  # Some addresses come from a set, whose order varies.

    def number_of(each: object) -> int:
        """Return a hash that does not depend on memory addresses, because the relay iterates over sets of streams."""
        return cast(int, vars(each).setdefault("number", next(numbers)))

    with ExitStack() as stack:

        def put(owner: Any, **replacements: Any) -> None:
            stack.enter_context(mock.patch.multiple(owner, **replacements))

        put(grpc.aio, insecure_channel=open_channel, server=lambda handlers, **_: Server(handlers))
        put(process, UnixSocket=_Socket)
        put(voters, random=SimpleNamespace(random=rng.random, sample=sample))
        put(stream, random=rng, uuid=SimpleNamespace(uuid4=lambda: uuid.UUID(int=rng.getrandbits(128))))
        put(stream.RelayedStream, __hash__=number_of)
        yield
