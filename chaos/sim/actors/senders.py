"""An agent on the real client whose handler calls a model in steps, and a receiver in effects.

A request reaches the receiver at the moment at which its function starts, or never. The product does not guard against
a request that arrives after someone has checked for it.
"""

from __future__ import annotations

import asyncio
import weakref
from contextlib import suppress
from functools import partial
from typing import Any

import tenure
from tenure._api.run import current
from tenure.v1.session_pb2 import ConnectResponse

from chaos.sim.actors.clients import Client
from chaos.sim.actors.programs import Program
from chaos.sim.checkers.effects import EffectsChecker, Work
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.routes import Routes
from chaos.sim.world.wire import Connection

TTL_MS = 1_000
_RELEASE_US = 3 * SECOND  # how often the code changes
_DRAFT_BYTES = 600
_WORDING = ("text", "release")  # Another draft or release does the same work.
_EXPECTED = (tenure.TenureError, tenure.Permanent, tenure.NotDone, TimeoutError, ConnectionResetError)


class Sender(Client):
    def __init__(self, routes: Routes, checker: HistoryChecker, effects: EffectsChecker, number: int) -> None:
        voters = list(routes.world.hosts)
        super().__init__(routes, checker, f"p{number + 1}", TENANT, [f"unix:/{voters[number % len(voters)]}"])
        self._effects = effects
        self._calls = _Calls(self, effects)

    def start(self) -> None:
        self._world.after(self._world.between(0, 300 * MILLISECOND), self._begin)

    def _draw_options(self) -> dict[str, Any]:
        return super()._draw_options() | {"ttl_ms": TTL_MS, "disconnect_grace_ms": 300}

    async def _live(self, program: Program) -> None:
        """Serve the jobs with the present release, until the next one is deployed."""
        world = self._world
        program.tap = partial(self._on_message, program)
        with suppress(tenure.TenureError):
            async with tenure.connect(self._addresses, **self._draw_options()) as client:
                # The proxy keeps the client's search for the handler's objects from walking the simulated world.
                client.job("*")(partial(Sender._handle, weakref.proxy(self), world.now_us // _RELEASE_US))
                stop = asyncio.Event()
                working = asyncio.ensure_future(client.work(slots=2, stop=stop, finish_timeout=0.1))
                while not (working.done() or self.leaving):
                    stays = world.calm or world.chance(920)
                    if not stays:
                        break
                    await asyncio.wait([working], timeout=0.5)
                stop.set()
                await working

    # ---- faults

    def _inject_fault(self, program: Program) -> None:
        if self._world.chance(300):
            super()._inject_fault(program)

    def _on_message(self, program: Program, _: Connection, message: object) -> None:
        """Sometimes freeze when the I/O thread has learned that an effect may start, but the handler has not."""
        world = self._world
        begun = isinstance(message, ConnectResponse) and any(each.HasField("begin_record") for each in message.results)
        if begun and not world.calm and world.chance(20):
            world.reach("client frozen before an effect starts")
            program.user.stall(2 * MILLISECOND)
            world.after(MILLISECOND, partial(program.freeze, world.between(SECOND, 3 * SECOND)))

    # ---- the handler

    async def _handle(self, release: int, run: tenure.Run) -> None:
        try:
            await self._draft_and_send(release, run)
        except _EXPECTED:
            raise
        except Exception as error:
            # The client would only report a failed run. The cleanup of a killed process may raise anything.
            if not asyncio.get_running_loop().is_closed():
                self._world.checkers.code_crashed(self.name, error)
            raise

    async def _draft_and_send(self, release: int, run: tenure.Run) -> None:
        world = self._world
        work = _current_work()
        self._effects.on_handler_started(work, release)
        for name in work.effects:
            text = await self._calls.draft(name)
            self._effects.on_step_returned(run.run_id, name)
            if not world.calm and world.chance(150):
                raise tenure.Permanent("sim")
            try:
                await getattr(self._calls, name)(name, text[:8], release)
            except (TimeoutError, ConnectionResetError, tenure.RecordUnknown):
                # Some handlers carry on, which is safe only if the effect has no lookup.
                if name in ("charge", "file") or work.number % 3:
                    raise
                world.reach("handler caught a doubt")
        await self._settle_invoice(work)

    async def _settle_invoice(self, work: Work) -> None:
        try:
            await (self._calls.pay if work.invoice % 2 else self._calls.transfer)(work.invoice)
        except tenure.RecordInProgress:
            self._world.reach("claimed payment skipped")
        else:
            self._effects.on_payment_returned(self.name, work)

    async def draft(self, name: str) -> str:
        """Ask a model that never gives the same answer twice."""
        self._effects.on_step_paid(self.name, current.get().run_id, name)
        await self._sleep(MILLISECOND, 60 * MILLISECOND)
        return f"{self._world.rng.getrandbits(32):08x}".ljust(_DRAFT_BYTES)

    async def look_up(self, name: str) -> object:
        found = self._effects.has_received(_current_work(), name)
        self._world.reach(f"lookup of {name} finds {'it' if found else 'nothing'}")
        await self._sleep(MILLISECOND, 20 * MILLISECOND)
        return {"charge": 0, "file": ""}[name] if found else None

    async def send(self, name: str) -> None:
        world = self._world
        program = self.program
        run = current.get().run_id
        self._effects.on_effect_started(self.name, run, name)
        what = 100 if world.calm else world.between(1, 100)
        if what <= 20:
            world.reach("receiver rejects")
            raise tenure.NotDone("sim")
        if what > 25:
            self._effects.receive(self.name, run, name)
        if 35 < what <= 37 and program is not None:
            world.reach("client killed inside an effect")
            self._end(program)
        await self._sleep(MILLISECOND, 60 * MILLISECOND)
        if what <= 35:
            world.reach("receiver accepts, and the answer is lost" if what > 25 else "request lost")
            raise TimeoutError if what % 2 else ConnectionResetError


@tenure.resource
class _Calls:
    """The handler's step and effects."""

    def __init__(self, sender: Sender, effects: EffectsChecker) -> None:
        self._sender = sender
        self._effects = effects

    @tenure.step(key="name")
    async def draft(self, name: str) -> str:
        return await self._sender.draft(name)

    async def _look_up(self, name: str, text: str, release: int) -> object:
        return await self._sender.look_up(name)

    @tenure.effect(name="mail", key="name", varies=_WORDING)
    async def mail(self, name: str, text: str, release: int) -> None:
        await self._sender.send(name)

    @tenure.effect(name="post")
    async def post(self, name: str, text: str, release: int) -> None:
        await self._sender.send(name)

    # The model chooses the key, so a lost step changes it.
    @tenure.effect(name="ticket", key="text", varies="release")
    async def ticket(self, name: str, text: str, release: int) -> None:
        await self._sender.send(name)

    @tenure.effect(name="charge", key="name", varies=_WORDING, in_doubt=_look_up)
    async def charge(self, name: str, text: str, release: int) -> int:
        await self._sender.send(name)
        return 0

    @tenure.effect(name="file", in_doubt=_look_up)
    async def file(self, name: str, text: str, release: int) -> str:
        await self._sender.send(name)
        return ""

    @tenure.effect(name="pay", key="invoice", scope="job")
    async def pay(self, invoice: int) -> None:
        await self._sender.send("pay")

    async def _find_transfer(self, invoice: int) -> int | None:
        return invoice if self._effects.is_paid(_current_work()) else None

    @tenure.effect(name="transfer", key="invoice", scope="job", in_doubt=_find_transfer)
    async def transfer(self, invoice: int) -> int:
        await self._sender.send("transfer")
        return invoice


def _current_work() -> Work:
    run = current.get()
    return Work.of(run.job, run.due_wall_ms, run.sequence)
