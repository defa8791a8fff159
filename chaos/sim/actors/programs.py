"""The process of an agent that runs the real Python client in virtual time.

The client runs unchanged: it renews the session on its I/O thread, and runs ``with`` blocks and handlers on the user's
event loop. Both threads are simulated as event loops in virtual time, and either can stall. Only the gRPC channel, the
clocks and the sources of randomness are replaced. The client talks to the product's API (see ``nodes/api.py``).
"""

from __future__ import annotations

import asyncio
import itertools
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from tenure._base import clock
from tenure._base.runtime import forks, stalls
from tenure._base.runtime import loop as io_loop
from tenure._base.runtime.mailbox import CallbackThread, Mailbox
from tenure._durable import steps
from tenure._jobs import active_run, call_log, effect_durations, worker
from tenure._session.connection import addresses, connection, jitter
from tenure._session.connection.session import Session
from tenure._session.leases import leases
from tenure._session.leases import state as lease_state
from tenure._session.records import records
from tenure._session.serving import serving

from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Dialer, Routes
from chaos.sim.world.wire import Channel, Connection, Tap
from chaos.sim.world.world import HostClock, World
from sidecar.services.calls import caller, window
from sidecar.services.sessions import operations, stream


class _SimulatedIOThread(io_loop.IOThread):
    """The client's I/O loop, run in virtual time instead of on a real thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.owner = forks.Owner()
        self.loop = loop
        self._inbox = Mailbox(loop)
        self._mailboxes = {}
        self.deadlines = io_loop.Deadlines(loop)
        self.callbacks = self.writer = CallbackThread("not started")
        self.open = {}
        self._pinging = False

    @property
    def is_current(self) -> bool:
        return asyncio._get_running_loop() is self.loop


class Program(Dialer):
    """The simulated process of an agent, with the user's thread and the client's I/O thread."""

    def __init__(self, routes: Routes, checker: HistoryChecker, name: str, host_clock: HostClock) -> None:
        super().__init__(routes, name, host_clock)
        self._checker = checker
        self.user = self.add_thread()
        own = self.add_thread()
        with running(own.loop):
            self.io_thread = _SimulatedIOThread(cast(Any, own.loop))
        self.tap: Tap | None = None

    def track_validity(self, session: Session) -> None:
        def until_us() -> int:
            over = session.ended is not None or self.io_thread.loop.is_closed()
            return 0 if over else self.world.now_us + self.clock.until_us(session.validity.safe_until)

        self._checker.session_safe[session.id] = until_us

    def dial(self, address: addresses.Address) -> Connection:
        link = self.connect(_name_of(address), local=address.path is not None)
        link.tap = self.tap
        return link


def _name_of(address: addresses.Address) -> str:
    return (address.path or address.host).strip("/")


# ---- replacements for gRPC, clocks and randomness in the client and the API ------------------------------------------


@contextmanager
def patch_client_and_api(world: World) -> Iterator[None]:
    def program() -> Program:
        return cast(Program, Dialer.current())

    def now() -> float:
        return asyncio.get_running_loop().time()

    async def probe(address: addresses.Address, timeout: float, **_: bool) -> addresses.ProbeResult:
        name = _name_of(address)
        listener = program().routes.listeners[name]
        if not listener.listening:
            return addresses.ProbeResult(False, True, f"{address}: nobody listens")
        if address.path is None:
            return addresses.ProbeResult(True, False)
        # The name of a listener serves as the identity of its socket file.
        return addresses.ProbeResult(True, False, socket_id=name)

    def track_session(session: Session, *given: Any) -> None:
        attach(session, *given)
        program().track_validity(session)

    attach = Session.on_attach
    rng = world.rng
    token = SimpleNamespace(token_hex=lambda size: f"{rng.getrandbits(8 * size):0{2 * size}x}")
    name = SimpleNamespace(uuid4=lambda: uuid.UUID(int=rng.getrandbits(128)))
    time = SimpleNamespace(monotonic=now)
    with ExitStack() as stack:

        def put(owner: Any, **replacements: Any) -> None:
            stack.enter_context(mock.patch.multiple(owner, **replacements))

        put(addresses, probe=probe, open_channel=lambda where, _: Channel(partial(program().dial, where)))
        put(forks, mark_used=lambda: None, keep_from_child=lambda **_: None)
        put(io_loop, current=lambda: program().io_thread, time=time)
        put(stalls, time=time)
        # Reset the client's clock offset, which other tests in this process may have advanced.
        put(clock, _read=now, _moved=0.0)
        put(connection, time=time, uuid=name)
        put(jitter, _random=rng)
        put(records, time=time)
        put(steps, time=time)
        put(call_log, time=time)
        put(effect_durations, time=time)
        put(active_run, _active={})
        put(leases, time=time)
        put(lease_state, time=time)
        put(worker, time=time)
        put(serving, time=time, handle_signals=lambda *_, **__: nullcontext())
        put(Session, on_attach=track_session)
        put(operations, secrets=token)
        put(stream, secrets=token)
        put(caller, _NUMBERS=itertools.count())
        if world.shape.narrow_window:
            put(window, SLOTS=1, RESERVE=1)
        yield
