"""Simulated leaders that store checkpoints. Some writes are delayed past later ones, or past the end of their term."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from chaos.sim.actors.agents import Agent, SessionOver, Step
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import MILLISECOND, SECOND
from sidecar.core import commands as c
from sidecar.core.kernel.results import LeaseGranted

_SIGNED: dict[str, Any] = {"actor": "operator", "reason": "sim"}


class Poller(Agent):
    def _record_request(self, command: c.Command) -> int:
        return -1  # The linearizability checker models no switches.

    def _hold(self, lease: str, token: int) -> None:
        """Rely on no lease. A poller keeps writing, and leaves it to the cluster to reject that."""

    def _work_under_lease(self, lease: str) -> Step:
        world = self._world
        election: dict[str, Any] = {"tenant": TENANT, "name": f"{lease}-poller"}
        if world.chance(200):
            yield from self._disturb(election)
        acquire = c.AcquireLease(**election, session=self._session, wait_ms=1_000, election=c.ElectionSpec())
        token = yield from self._campaign(acquire)
        if not token:
            return
        held = election | {"session": self._session, "token": token}
        for sequence in range(1, world.between(1, 7)):
            if world.chance(50):
                yield from self._disturb(election)
            state = b"" if world.chance(100) else f"{token}.{sequence}".encode()
            yield from self._write(c.CheckpointLease(**held, sequence=sequence, state=state))
        if world.chance(200):
            yield from self._campaign(acquire)  # as after a reattach
        yield from self._end_term(held)

    def _campaign(self, acquire: c.AcquireLease) -> Step:
        """Return a fencing token, or 0. The checker reads the checkpoint from the sidecar's response."""
        command = replace(acquire, waiter=self._new_name("waiter"))
        outcome = yield self._send_acquire(command, self._new_key(), self._world.now_us + 2 * SECOND, given_up=False)
        return outcome.token if isinstance(outcome, LeaseGranted) else 0

    def _write(self, write: c.CheckpointLease) -> Step:
        """Send a write now, or later through any sidecar, or both."""
        world = self._world
        is_delayed = world.chance(400)
        if is_delayed:
            key = c.RequestKey(tenant=TENANT, origin="", name=self._new_name("delayed"))
            send = self._send_command(self._any_host(), write, key)
            self._after(
                world.between(0, world.rng.choice((100 * MILLISECOND, 3 * SECOND))), lambda: send(lambda _: None)
            )
        if not is_delayed or world.chance(300):
            yield from self._call(write)
            yield self._sleep(world.between(0, 60 * MILLISECOND))

    def _end_term(self, held: dict[str, Any]) -> Step:
        world = self._world
        if world.chance(60):
            self._crash()
            raise SessionOver
        if world.chance(150):
            self._forget_everything()
            yield from self._call(c.CloseSession(tenant=TENANT, session=held["session"], expired=world.chance(700)))
            raise SessionOver
        if (other := self._another_session()) and world.chance(100):
            yield from self._call(c.TransferLease(**held, to_session=other))
        else:
            yield from self._call(c.ReleaseLease(**held, expired=world.chance(200)))

    def _disturb(self, election: dict[str, Any]) -> Step:
        """Retire an election, switch it off for a moment, or try to turn it into a semaphore."""
        mode = self._world.rng.choice((c.SwitchMode.KILL, c.SwitchMode.PAUSE))
        commands = (
            c.RetireElection(**election, **_SIGNED),
            c.SetSwitch(tenant=TENANT, job=election["name"], mode=mode, expires_after_ms=1_000, **_SIGNED),
            c.AcquireLease(**election, session=self._session, capacity=2, waiter=self._new_name("waiter")),
        )
        result = yield from self._call(self._world.rng.choice(commands))
        if isinstance(result, LeaseGranted):
            yield from self._call(c.ReleaseLease(**election, session=self._session, token=result.token))
