"""The profile ``sick-leaders``: incidents in an election among real clients, each with its expected outcome.

Incidents happen one at a time, and no fault costs a session. Every alarm and every lost lease therefore has one
possible cause. ``checkers/terms.py`` has the rules that hold at all times.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager

from chaos.sickness import UNSTOPPABLE, Sickness
from chaos.sim.actors.candidates import CLEANUP_MS_MAX, Candidate
from chaos.sim.actors.on_call import OnCall
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.checkers.terms import ELECTION, TermChecker
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Routes
from chaos.sim.world.world import Host, World

_REPLICAS = 3
_LIMIT_S = 60
_ENDING = (Sickness.FAILS, Sickness.RETURNS)


class SickElection:
    def __init__(self, world: World) -> None:
        self._world = world
        heartbeat_ms = world.between(1_000, 6_000) if world.chance(550) else 0
        ttl_ms = world.between(4_000, 7_000)
        if world.chance(200):  # the default TTL, and the timeouts that real programs have
            ttl_ms = 15_000
            heartbeat_ms *= 15
        self._terms = TermChecker(world, ttl_ms, heartbeat_ms)
        # A hang gives its first sign when the heartbeat is missed.
        self._limit_s = heartbeat_ms // 1_000 + _LIMIT_S
        self._history = HistoryChecker(world, self._terms.on_apply)
        self._replicas: dict[str, Candidate] = {}
        self._numbers = itertools.count(101)  # Names of equal length cannot contain each other.
        # By this time after a hang, every timer of the client has fired.
        self._patience_s = (heartbeat_ms + 2 * self._terms.ttl_ms) // 1_000

    def boot(self, host: Host) -> ApiProcess:
        return ApiProcess(host, self._history)

    def start(self) -> None:
        self._world.note("world", f"TTL {self._terms.ttl_ms} ms, heartbeat timeout {self._terms.heartbeat_ms} ms")
        self._routes = Routes(self._world)
        self._operator = OnCall(self._routes)
        with running(self._operator.loop):
            self._incidents = self._operator.loop.create_task(self._run_incidents())
        self._incidents.add_done_callback(lambda task: task.result())

    def finish(self) -> None:
        while not self._incidents.done():
            self._world.run_until(self._world.now_us + SECOND)
        self._shut_down(self._replicas.values())

    async def _run_incidents(self) -> None:
        world = self._world
        incidents = (
            *[self._sicken_leader, self._sicken_standby, self._sicken_all] * 3,
            *[self._sicken_during_pause, self._sicken_during_transfer, self._maintain] * 2,
            self._lose_all,
        )
        self._start_replicas()
        await asyncio.sleep(3)
        await self._recover()
        while not world.calm:
            await asyncio.sleep(world.between(0, 1_000) / 1_000)
            await world.rng.choice(incidents)()
            await self._recover()

    # ---- incidents

    async def _sicken_leader(self) -> None:
        self._sicken("leader", self._leader)
        await self._expect_outcome(self._leader)
        await self._leave_alone_if_hung(self._leader)

    async def _sicken_standby(self) -> None:
        standby = self._replicas[self._lease.waiters[0].agent]
        sickness = self._sicken("standby", standby)
        if self._world.chance(500):
            await self._transfer(place=0)
        else:
            self._deploy(self._leader)
        if sickness is Sickness.BLOCKS:
            await self._expect_takeover()
        else:
            await self._expect_outcome(standby)
            await self._leave_alone_if_hung(standby)

    async def _sicken_all(self) -> None:
        replicas = self._replicas.values()
        sickness = self._sicken("every replica", *replicas)
        if sickness is Sickness.RETURNS or not self._has_sign(sickness):
            await self._expect_quiet(self._patience_s)
        else:
            await self._expect_alarm(replicas, "FAILING", *self._list_causes(sickness))

    async def _sicken_during_pause(self) -> None:
        async with self._paused():
            self._sicken("paused leader", self._leader)
            await asyncio.sleep(self._patience_s)
        await self._expect_outcome(self._leader)

    async def _sicken_during_transfer(self) -> None:
        sickness = self._sicken("transferred leader", self._leader, among=(*UNSTOPPABLE, Sickness.WAITS))
        await self._transfer(place=self._world.between(0, 1))
        await self._expect_takeover()
        if sickness in UNSTOPPABLE:
            await self._expect_alarm([self._leader], *self._list_causes(sickness))

    async def _maintain(self) -> None:
        """Do something routine, which must raise no alarm."""
        routine = self._world.rng.choice(("transfer", "deploy", "deploy during a pause"))
        self._world.reach(f"election: {routine}")
        quiet = asyncio.ensure_future(self._expect_quiet(8))
        if routine == "transfer":
            await self._transfer(place=1)
        elif routine == "deploy":
            self._deploy(*self._replicas.values())
        else:
            async with self._paused():
                self._deploy(self._leader)
                await self._expect_quiet(_LIMIT_S)
        await quiet
        await self._expect_quiet(3)

    async def _lose_all(self) -> None:
        self._world.reach("election: every candidate lost")
        self._shut_down(self._replicas.values())
        await self._expect_alarm([], "NO_LEADER")

    # ---- actions

    def _sicken(self, role: str, *replicas: Candidate, among: Iterable[Sickness] = Sickness) -> Sickness:
        sickness = self._world.rng.choice(list(among))
        self._world.reach(f"election: {role} {sickness}, {'with' if self._terms.heartbeat_ms else 'no'} heartbeat")
        for replica in replicas:
            replica.sicken(sickness)
        return sickness

    def _start_replicas(self) -> None:
        while len(self._replicas) < _REPLICAS:
            name = f"p{next(self._numbers)}"
            self._replicas[name] = Candidate(self._routes, self._history, self._terms, name)

    def _shut_down(self, replicas: Iterable[Candidate]) -> None:
        for replica in list(replicas):
            self._replicas.pop(replica.name).shut_down()

    async def _leave_alone_if_hung(self, sick: Candidate) -> None:
        """Stop the others. Even a free lease must not return to a replica whose function still runs."""
        if sick.sickness in UNSTOPPABLE:
            self._shut_down(each for each in self._replicas.values() if each is not sick)
            await asyncio.sleep(self._patience_s)

    def _deploy(self, *replicas: Candidate) -> None:
        self._shut_down(replicas)
        self._world.after(self._world.between(0, 5 * SECOND), self._start_replicas)

    @asynccontextmanager
    async def _paused(self) -> AsyncIterator[None]:
        switch_id = await self._operator.pause()
        self._world.note("operator", "has paused the election")
        self._terms.is_paused = True
        yield
        self._terms.is_paused = False
        self._world.note("operator", "resumes the election")
        await self._operator.resume(switch_id)

    async def _transfer(self, place: int) -> None:
        """Transfer the lease gracefully to the standby at this place in the queue."""
        world = self._world
        token = self._lease.holders[0].token
        target = self._lease.waiters[place]
        timeout_ms = CLEANUP_MS_MAX + world.between(3_000, 15_000)
        world.note("operator", f"transfers token {token} to {target.agent} within {timeout_ms} ms")
        self._terms.transfer_deadlines_us[token] = world.now_us + timeout_ms * MILLISECOND
        response = await self._operator.transfer(token, target.session_id, timeout_ms)
        successor = next((name for each, name in self._terms.granted.items() if each > token), "nobody")
        has_stopped = token not in self._terms.overlapped
        if successor != target.agent:
            self._fail("wrong-transfer", f"the lease went to {successor}, and not to {target.agent}")
        if not response.holder_stopped == has_stopped == (self._leader.sickness not in UNSTOPPABLE):
            state = "had stopped" if has_stopped else "was running"
            self._fail(
                "wrong-transfer", f"{self._leader.name} {state}, and holder_stopped is {response.holder_stopped}"
            )

    # ---- expectations

    def _has_sign(self, sickness: Sickness | None) -> bool:
        return bool(self._terms.heartbeat_ms) or sickness not in (Sickness.WAITS, Sickness.IGNORES)

    def _list_causes(self, sickness: Sickness | None) -> list[str]:
        """Return the causes of a stall that are true of a leader with this sickness."""
        is_true = {
            "MISSED_HEARTBEAT": bool(self._terms.heartbeat_ms) and sickness not in _ENDING,
            "BLOCKED_LOOP": sickness is Sickness.BLOCKS,
            "IGNORED_STOP": sickness in UNSTOPPABLE,
        }
        return [cause for cause in is_true if is_true[cause]]

    async def _expect_outcome(self, sick: Candidate) -> None:
        """Check what follows when this replica has the lease, and the others are healthy."""
        if not self._has_sign(sick.sickness):
            await self._expect_quiet(self._patience_s)
            return
        moves = self._terms.heartbeat_ms or sick.sickness in _ENDING
        waits = [self._expect_takeover() if moves else asyncio.sleep(self._patience_s)]
        if sick.sickness in UNSTOPPABLE:
            waits.append(self._expect_alarm([sick], *self._list_causes(sick.sickness)))
        await asyncio.gather(*waits)

    async def _expect_takeover(self) -> None:
        for _ in self._count_down(self._limit_s):
            leaders = [self._replicas.get(call.replica) for call in self._terms.running.values()]
            if any(each is not None and each.sickness is None for each in leaders):
                return
            await asyncio.sleep(1)
        self._fail("no-takeover", "no healthy replica leads after a minute")

    async def _expect_alarm(self, replicas: Collection[Candidate], *causes: str) -> None:
        """Wait for an alarm that names the election, one of the causes, and one of the replicas if any are given."""
        names = [each.name for each in replicas] or [""]
        is_unstoppable = any(each.sickness in UNSTOPPABLE for each in replicas)
        for _ in self._count_down(self._limit_s):
            alarms = await self._operator.list_alarms()
            for cause, lease, explanation in alarms:
                if is_unstoppable and "was stopped" in explanation:
                    continue  # The operator must learn that the function is still running.
                if lease == ELECTION and cause in causes and any(name in explanation for name in names):
                    self._world.detail("operator", f"reads: {explanation}")
                    self._world.reach(f"election: alarm {cause}")
                    return
            await asyncio.sleep(1)
        self._fail("sickness-unreported", f"after a minute, no alarm names one of {names} and of {causes}: {alarms}")

    async def _expect_quiet(self, seconds: int) -> None:
        for _ in self._count_down(seconds):
            if alarms := await self._operator.list_alarms():
                self._fail("false-alarm", f"there is no sign of sickness, but: {alarms}")
            await asyncio.sleep(1)

    async def _recover(self) -> None:
        """Cure all replicas. Then wait until one leads steadily, the others queue, and every alarm has ended."""
        self._world.note("world", "all replicas are healthy")
        for replica in self._replicas.values():
            replica.sickness = None
        self._start_replicas()
        steady: list[int] = []
        for _ in self._count_down(3 * self._limit_s):
            await asyncio.sleep(1)
            alarms = await self._operator.list_alarms()
            lease = self._lease = await self._operator.get_lease()
            tokens = [each.token for each in lease.holders]
            candidates = [each.agent for each in lease.holders] + [each.agent for each in lease.waiters]
            is_settled = sorted(candidates) == list(self._replicas) and list(self._terms.running) == tokens
            steady = steady + tokens if is_settled and not alarms else []
            if steady and steady.count(steady[-1]) == 3:
                self._leader = self._replicas[candidates[0]]
                return
        kind = "false-alarm" if is_settled and tokens else "no-takeover"
        self._fail(kind, f"minutes after the cure, the candidates are {candidates}, and the alarms are {alarms}")

    def _count_down(self, seconds: int) -> Iterable[None]:
        end_us = self._world.now_us + seconds * SECOND
        while self._world.now_us < end_us:
            yield

    def _fail(self, kind: str, text: str) -> None:
        """End the run too, because later incidents assume that the earlier ones went as expected."""
        self._world.checkers.violation(kind, ELECTION, text)
        self._world.end()
