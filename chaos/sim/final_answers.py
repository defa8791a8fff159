"""The profile ``final-answers``: tries of unary calls reach the product's API late and out of order."""

from __future__ import annotations

from functools import partial

from chaos.checking.tries import check_request, list_late_tries
from chaos.history import TriedRequest
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Dialer, Routes
from chaos.sim.world.wire import Channel
from chaos.sim.world.world import Host, HostClock, World
from chaos.tries.calls import Voters
from chaos.tries.sender import send_requests

_FINISH_S = 60


class FinalAnswers:
    def __init__(self, world: World) -> None:
        self._world = world
        self._history = HistoryChecker(world, self._note_election)
        self._boots: list[tuple[str, int]] = []
        self._elected_us: dict[int, int] = {}  # when an entry was first applied after each election

    def boot(self, host: Host) -> ApiProcess:
        self._boots.append((host.name, self._world.now_us))
        return ApiProcess(host, self._history)

    def _note_election(self, *_: object) -> None:
        self._elected_us.setdefault(self._world.checkers.elections, self._world.now_us)

    def start(self) -> None:
        world = self._world
        dialer = Dialer(Routes(world), "sender", HostClock(world, SECOND, 0))

        def open_channel(node: str) -> Channel:
            return Channel(partial(dialer.connect, node, local=world.chance(700)))

        voters = Voters(list(world.hosts), open_channel, TENANT, lambda: world.now_us, world.rng)
        loop = dialer.add_thread().loop
        with running(loop):
            self._sending = loop.create_task(
                send_requests(voters, world.shape.programs, self._check, lambda: world.calm)
            )
        self._sending.add_done_callback(lambda task: task.result())

    def finish(self) -> None:
        for _ in range(_FINISH_S):
            if self._sending.done():
                return
            self._world.run_until(self._world.now_us + SECOND)
        self._world.checkers.violation("leak", "sender", f"a request has no final answer after {_FINISH_S} s")

    def _check(self, request: TriedRequest) -> None:
        world = self._world
        for finding in check_request(request):
            world.checkers.violation(finding.kind, finding.subject, finding.text)
        if any(look.effects for look in request.looks):
            world.reach(f"late tries see an effect: {request.case}")
        for rejection, late in list_late_tries(request):
            world.reach(f"late try: {request.case}")
            between_us = range(rejection.end_us, late.start_us)
            if any(at_us in between_us for at_us in self._elected_us.values()):
                world.reach("late try after an election")
            if any(node == late.node and at_us in between_us for node, at_us in self._boots):
                world.reach("late try at a restarted voter")
