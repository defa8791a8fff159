"""The profile ``families``: real clients share many elections, while replicas, operators and nodes disturb the balance.

``checkers/balance.py`` has the rules that hold at all times. After the faults, the shares must become even and then
stay put. Finally one replica leaves, and each of its elections must go to the standby that leads the fewest.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from chaos.sickness import Sickness
from chaos.sim.actors.family_replicas import FamilyReplica
from chaos.sim.checkers.balance import BalanceChecker, read_threshold
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.routes import Routes
from chaos.sim.world.wire import DIRECTIONS
from chaos.sim.world.world import Host, World
from sidecar.core import commands as c

# These leaders must never move, although one replica often has them all.
_LONE = ("mailer", "cleaner", "shop:poller", "shop:mailer", "shop:cleaner", "shop:billing")
# As shipped, these times outlast a run. They apply unless the seed has drawn a value.
_TIMES = {
    "coordination.election_balance.SETTLED_MS": 2_000,
    "coordination.election_balance.IDLE_MS": 1_000,
    "coordination.election_health.GAP_RECOVERY_MAX_MS": 5_000,
    "coordination.election_health.RECOVERY_MAX_MS": 5_000,
    "coordination.election_health.RECOVERY_MIN_MS": 2_000,
    "coordination.families.FAILURES_COUNT_MS": 5_000,
    "coordination.leases.OFFER_MS": 3_000,
}
_REPLICAS_MAX = 4
_EVEN_WITHIN_S = 90
_SIGNED: dict[str, Any] = {"tenant": TENANT, "actor": "operator", "reason": "sim"}


def adjust_thresholds(drawn: dict[str, int]) -> dict[str, int]:
    """Shorten the times, and keep room for every election."""
    return _TIMES | {name: value for name, value in drawn.items() if ".ELECTIONS_" not in name}


class Families:
    def __init__(self, world: World) -> None:
        self._world = world
        self._balance = BalanceChecker(world)
        self._history = HistoryChecker(world, self._balance.on_apply)
        size = world.between(50, 60) if world.chance(120) else world.between(10, 16)  # From 50, two move at once.
        self._elections = [*_LONE, *(f"customer:{number}" for number in range(size))]
        if world.chance(300):
            self._elections += [f"customer-eu:{number}:feed" for number in range(10)]
        self._replicas: list[FamilyReplica] = []
        self._numbers = itertools.count(1)

    def boot(self, host: Host) -> ApiProcess:
        return ApiProcess(host, self._history)

    def start(self) -> None:
        self._routes = Routes(self._world)
        self._world.after(SECOND, self._join)
        self._world.after(3 * SECOND, self._join)
        self._world.after(4 * SECOND, self._disturb)

    # ---- incidents

    def _disturb(self) -> None:
        world = self._world
        if world.calm:
            return
        world.after(world.between(100 * MILLISECOND, 1_500 * MILLISECOND), self._disturb)
        self._replicas = [each for each in self._replicas if not each.has_ended]
        if len(self._replicas) < 2 or (len(self._replicas) < _REPLICAS_MAX and world.chance(150)):
            self._join()
        elif world.chance(350):
            self._operate()
        else:
            incidents = (self._leave, self._hang, self._sicken, self._sicken, self._cut_off, self._cancel_campaigns)
            lasts_us = world.between(200 * MILLISECOND, 6 * SECOND)
            world.rng.choice(incidents)(world.rng.choice(self._replicas), lasts_us)

    def _join(self) -> None:
        rng = self._world.rng
        priorities = dict.fromkeys(self._elections, 0)
        if self._world.chance(400):
            priorities |= {name: rng.choice((-1, 1, 1)) for name in rng.sample(self._elections, 5)}
        name = f"p{next(self._numbers)}"
        self._replicas.append(FamilyReplica(self._routes, self._history, self._balance, name, priorities))

    def _leave(self, replica: FamilyReplica, lasts_us: int) -> None:
        self._replicas.remove(replica)
        if self._world.chance(500):
            replica.shut_down()
            self._world.after(lasts_us, replica.end)  # as an orchestrator does after its grace period
        else:
            self._world.note(replica.name, "is killed")
            replica.end()

    def _hang(self, replica: FamilyReplica, lasts_us: int) -> None:
        is_frozen = self._world.chance(500)
        self._world.note(replica.name, f"{'freezes' if is_frozen else 'blocks'} for {lasts_us // MILLISECOND} ms")
        (replica.freeze if is_frozen else replica.user.stall)(lasts_us)

    def _sicken(self, replica: FamilyReplica, lasts_us: int) -> None:
        replica.sickness = self._world.rng.choice((Sickness.FAILS, Sickness.IGNORES))
        self._world.note(replica.name, f"{replica.sickness} for {2 * lasts_us // MILLISECOND} ms")
        self._world.after(2 * lasts_us, lambda: setattr(replica, "sickness", None))

    def _cut_off(self, replica: FamilyReplica, lasts_us: int) -> None:
        self._world.note(replica.name, f"loses its connection for up to {lasts_us // MILLISECOND} ms")
        if self._world.chance(500):
            for link in replica.connections[-3:]:
                if not link.local:  # Only its two processes can close a Unix socket.
                    link.reset()
        else:
            for host in self._world.hosts:
                replica.partition(host, self._world.rng.choice(DIRECTIONS), lasts_us)

    def _cancel_campaigns(self, replica: FamilyReplica, lasts_us: int) -> None:
        world = self._world
        replica.remove(world.rng.sample(self._elections, world.between(1, 10)))
        world.after(world.rng.choice((0, world.between(0, 20 * MILLISECOND), lasts_us)), replica.campaign_again)

    def _operate(self) -> None:
        """Transfer, pause or kill an election. Prefer one that is moving."""
        world = self._world
        holds = self._balance.holds
        host = world.rng.choice(list(world.hosts.values()))
        process = host.process
        if not holds or not host.running or not isinstance(process, ApiProcess):
            return
        moving = [name for name, hold in holds.items() if hold.is_asked]
        name = world.rng.choice(moving if moving and world.chance(500) else list(holds))
        command: c.Command
        if world.chance(600):
            others = [row.session for row in process.machine.sessions(TENANT, "", 100)]
            target = world.rng.choice([each for each in others if each != holds[name].session] or ["gone"])
            timeout_ms = world.rng.choice((0, world.between(100, 3_000)))
            token = holds[name].token
            command = c.TransferLease(name=name, token=token, to_session=target, stop_timeout_ms=timeout_ms, **_SIGNED)
        else:
            mode = world.rng.choice((c.SwitchMode.PAUSE, c.SwitchMode.KILL))
            command = c.SetSwitch(job=name, mode=mode, expires_after_ms=world.between(1_000, 5_000), **_SIGNED)
        world.note("operator", f"{command}")
        host.enter(lambda: process.submit(command, None, 2_000, lambda _: None))

    # ---- after the faults

    def finish(self) -> None:
        world = self._world
        for replica in self._replicas:
            replica.sickness = None
            replica.campaign_again()
        self._run_for(7_000)  # until the last incident has ended
        self._replicas = [each for each in self._replicas if not each.has_ended]
        while len(self._replicas) < 3:
            self._join()
        if not self._wait_until(lambda: not self._find_flaw()):
            world.checkers.violation("uneven", "world", f"{_EVEN_WITHIN_S} s after the faults, {self._find_flaw()}")
        elif self._check_rest():
            self._check_vacancies()
        for replica in self._replicas:
            replica.shut_down()

    def _list_sessions(self) -> list[str]:
        """Return the sessions of the replicas, in their order."""
        sessions = {row.agent: row.session for row in self._latest().machine.sessions(TENANT, "", 100)}
        return [sessions.get(each.name, "") for each in self._replicas]

    def _latest(self) -> ApiProcess:
        processes = [host.process for host in self._world.hosts.values() if isinstance(host.process, ApiProcess)]
        return max(processes, key=ApiProcess.applied_index)

    def _find_flaw(self) -> str:
        """Describe why the elections are not at rest with even shares. Return "" if they are."""
        balance = self._balance
        sessions = self._list_sessions()
        for name in self._elections:
            hold = balance.holds.get(name)
            lease = self._latest().machine.lease(TENANT, name)
            if hold is None or lease is None or hold.token not in balance.running:
                return f"no function leads {name}: {hold}"
            candidates = [hold.session, *(each.session for each in lease.waiters)]
            if sorted(candidates) != sorted(sessions):
                return f"{name} has the candidates {candidates}, and not {sessions}"
        misplaced = balance.list_misplaced(sessions)
        return next((f"{name} has not moved, with the shares {balance.count_shares(name)}" for name in misplaced), "")

    def _check_rest(self) -> bool:
        """Wait until every term has settled, every failure is forgotten, and two more rounds have passed."""
        changes = self._balance.changes
        waits_ms = read_threshold("election_balance.SETTLED_MS"), read_threshold("families.FAILURES_COUNT_MS")
        self._run_for(max(waits_ms) + 2 * read_threshold("election_balance.IDLE_MS"))
        if more := self._balance.changes - changes:
            self._world.checkers.violation("restless", "world", f"the shares were even, but {more} changes followed")
        return not more

    def _check_vacancies(self) -> None:
        leaving, *self._balance.heirs = self._list_sessions()
        self._replicas.pop(0).shut_down()
        if not self._wait_until(lambda: all(each.session != leaving for each in self._balance.holds.values())):
            self._world.checkers.violation("no-takeover", "world", f"{leaving} has shut down, and still leads")
        self._balance.heirs = ()

    def _wait_until(self, condition: Callable[[], bool]) -> bool:
        for _ in range(10 * _EVEN_WITHIN_S):
            if condition():
                return True
            self._run_for(100)
        return False

    def _run_for(self, duration_ms: int) -> None:
        self._world.run_until(self._world.now_us + duration_ms * MILLISECOND)
