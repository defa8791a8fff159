"""Agents whose acquires are retries. The abandoned first try arrives beside its retry, or after the response."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from chaos.sim.actors.agents import CALL_TIMEOUT_MS, Agent, Wait
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.profiles import MILLISECOND
from sidecar.core.commands import AcquireLease, Command, RequestKey
from sidecar.core.kernel.results import LeaseGranted


class Retrier(Agent):
    def _record_request(self, command: Command) -> int:
        return -1  # The linearizability checker counts all tries of a request as one operation.

    def _hold(self, lease: str, token: int) -> None:
        self._checker.on_grant_received(self.name, token)
        super()._hold(lease, token)

    def _send_acquire(self, command: AcquireLease, key: RequestKey, gives_up_us: int, *, given_up: bool) -> Wait:
        world = self._world
        send_retry = super()._send_acquire(command, key, gives_up_us, given_up=given_up)

        def start(resume: Callable[[Any], None]) -> None:
            def on_response(outcome: Any) -> None:
                if isinstance(outcome, LeaseGranted) and world.now_us < gives_up_us:
                    world.reach(f"late try after a grant: {'stream' if key.origin else 'unary'}")
                    self._deliver_first_try(command, key)
                resume(outcome)

            if not key.origin and world.chance(500):
                delay_us = world.between(0, world.rng.choice((1, 200)) * MILLISECOND)
                self._after(delay_us, lambda: self._deliver_first_try(command, key))
            send_retry(on_response)

        return start

    def _deliver_first_try(self, command: AcquireLease, key: RequestKey) -> None:
        """Let any sidecar start the try, and then find that its time is up or that its unary caller has gone."""
        first = replace(command, waiter=self._new_name("waiter"))
        times_out = bool(key.origin) or self._world.chance(500)
        timeout_ms = 1 if times_out else CALL_TIMEOUT_MS

        def arrive(process: CoreProcess, done: Callable[[Any], None]) -> None:
            give_up = process.services.acquire(first, key, timeout_ms, "", done, given_up=False)
            if not times_out:
                give_up()

        self._send(self._any_host(), arrive, timeout_ms, lambda _: None)
