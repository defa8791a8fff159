"""Fault injection for the simulator. Each fault is a small method, and profiles select faults by name."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import permutations

from chaos.sim.database_faults import DatabaseFaults
from chaos.sim.lost_disks import LostDisks, can_lose_a_disk, erase
from chaos.sim.nodes.sidecar import TENANT, CoreProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.disk import NO_SPACE
from chaos.sim.world.world import Host, HostState, World
from chaos.sim.wrong_disks import WrongDisks
from sidecar.consensus.compaction import TAIL_FRACTION
from sidecar.core.commands import SetSwitch, SettleRun, SwitchMode
from sidecar.core.kernel.costs import Cost
from sidecar.core.kernel.events import Event, Kind

Direction = tuple[str, str]
_LONG_TTL_MS = 4_000


class Faults:
    """Injects random faults at random intervals until ``world.calm`` is set. Each fault gets a sequence number."""

    def __init__(self, world: World, only: frozenset[int] | None = None) -> None:
        """Inject only the faults whose numbers are in ``only``, or all faults if ``only`` is None."""
        self._world = world
        self._only = only
        self._drawn = 0
        self.injected: list[int] = []
        self.suspended = False
        self._cut_off = False  # True while a ``cut_off_and_kill`` fault is active; only one runs at a time
        self._weights = world.shape.faults
        self._total = sum(weight for _, weight in self._weights)
        lost_disks = LostDisks(world, self._note)
        wrong_disks = WrongDisks(world, self._note)
        databases = DatabaseFaults(world, self._note, self._pick_target)
        self._actions: dict[str, Callable[[], None]] = {
            "reset": self._reset,
            "hold": self._hold,
            "isolate": self._isolate,
            "one_way": self._one_way,
            "cut": self._cut,
            "split": self._split,
            "narrow_links": self._narrow_links,
            "slow_lookups": self._slow_lookups,
            "pause": self._pause,
            "kill": self._kill,
            "kill_in_step": self._kill_in_step,
            "kill_in_snapshot": self._kill_in_snapshot,
            "kill_in_transfer": self._kill_in_transfer,
            "kill_voter": self._kill_voter,
            "power": self._power,
            "power_all": self._power_all,
            "slow_disk": self._slow_disk,
            "slow_disks": self._slow_disks,
            "hung_disk": self._hung_disk,
            "full_disk": self._full_disk,
            "wall_step": self._wall_step,
            "wall_nudge": self._wall_nudge,
            "wall_of_one": self._wall_of_one,
            "wall_step_all": self._wall_step_all,
            "wall_step_after_loss": self._wall_step_after_loss,
            "wall_stop": self._wall_stop,
            "drift": self._drift,
            "transfer": self._transfer,
            "snapshot": self._snapshot,
            "wipe": self._wipe,
            "wipe_first": lost_disks.wipe_first,
            "wipe_twice": lost_disks.wipe_twice,
            "wipe_last_copy": lost_disks.wipe_last_copy,
            "copy_disk": wrong_disks.copy_disk,
            "roll_back": wrong_disks.roll_back,
            "mount_late": wrong_disks.mount_late,
            "return_disk": wrong_disks.return_disk,
            "slow_reads": databases.slow_reads,
            "slow_writes": databases.slow_writes,
            "kill_in_database": databases.kill_in_database,
            "damage_row": databases.damage_row,
            "lose_row": databases.lose_row,
            "disturb_copy": databases.disturb_copy,
            "cut_off_and_kill": self._cut_off_and_kill,
        }

    def start(self) -> None:
        if self._total and len(self._world.hosts) > 0:
            self._schedule_next()

    def _schedule_next(self) -> None:
        self._world.after(self._world.between(*self._world.shape.gap_us), self._inject)

    def _inject(self) -> None:
        if self._world.calm:
            return
        ticket = self._world.between(1, self._total)
        self._drawn += 1
        for name, weight in self._weights:
            ticket -= weight
            if ticket <= 0:
                if not self.suspended and (self._only is None or self._drawn in self._only):
                    self.injected.append(self._drawn)
                    self._actions[name]()
                break
        self._schedule_next()

    def _note(self, text: str) -> None:
        self._world.note(f"fault {self._drawn}", text)

    # ---- random choices

    def _pick_host(self) -> Host:
        names = list(self._world.hosts)
        return self._world.hosts[names[self._world.between(0, len(names) - 1)]]

    def _pick_target(self) -> Host:
        """Pick the host for a fault. Choose a leader half of the time, because faults there do the most damage."""
        leaders = [
            host for host in self._world.hosts.values() if host.running and host.process and host.process.is_leader()
        ]
        if leaders and self._world.chance(500):
            return leaders[self._world.between(0, len(leaders) - 1)]
        return self._pick_host()

    def _pick_pair(self) -> Direction | None:
        names = list(self._world.hosts)
        if len(names) < 2:
            return None
        one = self._world.between(0, len(names) - 1)
        two = self._world.between(0, len(names) - 2)
        return names[one], names[two if two < one else two + 1]

    def _end_later(self, what: str, lift: Callable[[], None], *, longest_us: int | None = None) -> None:
        low_us, high_us = self._world.shape.fault_us
        lasts_us = self._world.between(low_us, longest_us or high_us)
        self._note(f"{what} for {lasts_us // MILLISECOND} ms")
        self._world.after(lasts_us, lift)

    # ---- network faults

    def _reset(self) -> None:
        pair = self._pick_pair()
        if pair is not None:
            self._note(f"reset {pair[0]} - {pair[1]}")
            self._world.network.reset(*pair)

    def _hold(self) -> None:
        pair = self._pick_pair()
        if pair is not None:
            directions = [pair] if self._world.chance(500) else [pair, (pair[1], pair[0])]
            self._end_later(f"hold {directions}", self._world.network.hold(directions))

    def _partition(self, what: str, directions: list[Direction]) -> None:
        if directions:
            self._end_later(what, self._world.network.partition(directions))

    def _isolate(self) -> None:
        name = self._pick_target().name
        others = [other for other in self._world.hosts if other != name]
        self._partition(
            f"partition {name} from all", [*((name, other) for other in others), *((other, name) for other in others)]
        )

    def _one_way(self) -> None:
        name = self._pick_target().name
        others = [other for other in self._world.hosts if other != name]
        if self._world.chance(500):
            self._partition(f"nothing reaches {name}", [(other, name) for other in others])
        else:
            self._partition(f"nothing leaves {name}", [(name, other) for other in others])

    def _cut(self) -> None:
        pair = self._pick_pair()
        if pair is not None:
            self._partition(f"partition {pair[0]} - {pair[1]}", [pair, (pair[1], pair[0])])

    def _split(self) -> None:
        names = list(self._world.hosts)
        if len(names) < 2:
            return
        start = self._world.between(0, len(names) - 1)
        size = self._world.between(1, len(names) - 1)
        side = [names[(start + step) % len(names)] for step in range(size)]
        rest = [name for name in names if name not in side]
        directions = [(one, two) for one in side for two in rest]
        self._partition(f"partition {side} from {rest}", [*directions, *((two, one) for one, two in directions)])

    def _narrow_links(self) -> None:
        name = self._pick_target().name
        bytes_per_s = self._world.between(2_000, 100_000)
        directions = [pair for pair in permutations(self._world.hosts, 2) if name in pair]
        self._end_later(f"{name}'s links carry {bytes_per_s} B/s", self._world.network.narrow(directions, bytes_per_s))

    def _slow_lookups(self) -> None:
        """Slow down a host's name lookups, and reset its connections so that it needs them."""
        name = self._pick_target().name
        delay_us = self._world.between(SECOND, 5 * SECOND)
        lift = self._world.network.delay_lookups(name, delay_us)
        self._end_later(f"{name}'s lookups take {delay_us // MILLISECOND} ms", lift)
        for other in self._world.hosts:
            self._world.network.reset(name, other)

    # ---- process, disk and clock faults

    def _pause(self) -> None:
        host = self._pick_target()
        if host.state is HostState.RUNNING:
            host.pause()
            self._end_later(f"pause {host.name}", host.resume)

    def _kill(self) -> None:
        host = self._pick_target()
        self._note(f"kill {host.name}")
        host.crash("kill -9")

    def _kill_in_step(self) -> None:
        host = self._pick_target()
        steps = self._world.between(1, 40)
        self._note(f"{host.name} will be killed in its storage step {steps} from now")
        host.disk.arm(steps)

    def _kill_in_snapshot(self) -> None:
        """Kill a host while it writes, receives or deletes a snapshot. Random kills rarely hit these short moments."""
        host = self._pick_target()
        steps = self._world.between(1, 6)
        self._note(f"{host.name} will be killed in its snapshot step {steps} from now")
        host.disk.arm(steps, only="snapshot")
        if self._world.chance(500) and host.running and host.process is not None:
            host.enter(host.process.snapshot)

    def _kill_in_transfer(self) -> None:
        """Let a follower fall behind the leader's snapshot, and kill the leader while it sends that snapshot.

        The other nodes take no snapshot, so the next leader may still have the entries that the follower lacks.
        """
        world = self._world
        leader = next((host for host in world.hosts.values() if host.process and host.process.is_leader()), None)
        is_whole = all(host.process and not host.process.describe_unreadiness() for host in world.hosts.values())
        if leader is None or (process := leader.process) is None or not is_whole:
            return
        follower = world.rng.choice([host for host in world.hosts.values() if host is not leader])
        self._note(f"{follower.name} falls behind the snapshot of {leader.name}")
        follower.crash("kill -9")  # A mere partition would deliver the entries that were in flight.
        lift = world.network.partition([pair for pair in permutations(world.hosts, 2) if follower.name in pair])
        beyond_tail = process.applied_index() + world.shape.compact_entries // TAIL_FRACTION + 5

        def compact_when_ahead() -> None:
            if world.calm or leader.process is not process:
                lift()
            elif process.applied_index() < beyond_tail:
                world.commands += 1  # The clients may all be waiting for the follower.
                leader.enter(partial(process.propose, world.commands, lambda _: None))
                world.after(10 * MILLISECOND, compact_when_ahead)
            else:
                leader.enter(process.snapshot)
                world.after(50 * MILLISECOND, lift)
                kill_when_sending()

        def kill_when_sending() -> None:
            if world.calm or leader.process is not process:
                return
            if follower.process is not None and follower.process.status().snapshot_missing_bytes:
                world.reach("leader killed during a snapshot transfer")
                leader.crash("kill -9 during a snapshot transfer")
            else:
                world.after(MILLISECOND, kill_when_sending)

        compact_when_ahead()

    def _kill_voter(self) -> None:
        """Kill a host right after it sends its next vote, to test that it remembers the vote after a restart."""
        host = self._pick_host()
        self._note(f"{host.name} will be killed right after its next vote")
        self._world.checkers.doomed_voters[host.name] = self._kill_soon

    def _kill_soon(self, name: str) -> None:
        host = self._world.hosts[name]
        self._world.reach("killed right after its vote")
        host.after(self._world.between(0, 2_000), lambda: host.crash("kill -9 after a vote"))

    def _power(self) -> None:
        host = self._pick_target()
        self._note(f"power cut of {host.name}")
        host.crash("power cut", power=True)

    def _power_all(self) -> None:
        self._note("power cut of all")
        for host in self._world.hosts.values():
            host.crash("power cut", power=True)

    def _slow_disk(self) -> None:
        self._delay_syncs([self._pick_target()], self._world.between(20 * MILLISECOND, 900 * MILLISECOND))

    def _slow_disks(self) -> None:
        self._delay_syncs(list(self._world.hosts.values()), self._world.between(20 * MILLISECOND, 700 * MILLISECOND))

    def _hung_disk(self) -> None:
        self._delay_syncs([self._pick_target()], 10 * SECOND)

    def _delay_syncs(self, hosts: list[Host], slow_us: int) -> None:
        names = ", ".join(host.name for host in hosts)
        lift = delay_syncs(hosts, (slow_us // 2, slow_us))
        self._end_later(f"{names} syncs in up to {slow_us // MILLISECOND} ms", lift)

    def _full_disk(self) -> None:
        disk = self._pick_target().disk
        if NO_SPACE not in self._world.checkers.expected_stops:
            self._world.checkers.expected_stops.append(NO_SPACE)
        disk.full = True

        def lift() -> None:
            disk.full = False

        self._end_later(f"{disk.host}'s disk is full", lift)

    def _wall_step(self) -> None:
        host = self._pick_host()
        step_us = self._world.between(-8 * 3600, 8 * 3600) * SECOND
        host.clock.set_wall(host.clock.wall_us() + step_us)
        self._note(f"{host.name}'s wall clock steps by {step_us // SECOND} s")

    def _wall_nudge(self) -> None:
        """Step a host's wall clock by up to 3 seconds, as a time daemon does when it corrects the clock."""
        host = self._pick_host()
        step_us = self._world.between(-3_000, 3_000) * MILLISECOND
        host.clock.set_wall(host.clock.wall_us() + step_us)
        self._note(f"{host.name}'s wall clock is put right by {step_us // MILLISECOND} ms")

    def _wall_of_one(self) -> None:
        """Set the first host's wall clock wrong by up to 2 hours, or correct it. Other hosts are not affected."""
        clock = next(iter(self._world.hosts.values())).clock
        wrong_s = 0 if self._world.chance(250) else self._world.between(-7_200, 7_200)
        clock.set_wall(self._world.epoch_us + self._world.now_us + wrong_s * SECOND)
        self._world.wall_changed_us = self._world.now_us
        self._note(f"the first machine's wall clock is wrong by {wrong_s} s")

    def _wall_step_all(self) -> None:
        """Step all wall clocks by the same amount, usually forward, as if the whole site had been suspended."""
        low_s, high_s = (-7_200, 0) if self._world.chance(250) else (10, 7_200)
        step_us = self._world.between(low_s, high_s) * SECOND
        self._note(f"all wall clocks step by {step_us // SECOND} s")
        for host in self._world.hosts.values():
            host.clock.set_wall(host.clock.wall_us() + step_us)

    def _wall_step_after_loss(self) -> None:
        """Start a new hour right after the leader's next lost run, and then settle the cost of that run."""
        world = self._world
        host = self._pick_target()
        process = host.process
        waiting = True
        if not isinstance(process, CoreProcess) or not process.is_leader():
            return

        def on_events(events: Sequence[Event]) -> None:
            nonlocal waiting
            last = events[-1] if events else None
            if waiting and not world.calm and last and (last.kind, last.cause) == (Kind.RUN_ENDED, "lost"):
                waiting = False
                world.reach("a new hour starts right after a lost run")
                world.wall_skipped_us += 3_600 * SECOND
                for each in world.hosts.values():
                    each.clock.set_wall(each.clock.wall_us() + 3_600 * SECOND)
                settle = SettleRun(tenant=last.tenant, run=last.run, spent=Cost(1, 1), actor="fault", reason="sim")
                host.after(SECOND, lambda: process.submit(settle, None, 2_000, lambda _: None))

        self._note(f"all wall clocks will step by an hour when {host.name} applies the loss of a run")
        process.proposer.subscribe(on_events, lambda: None)

    def _wall_stop(self) -> None:
        clock = self._pick_host().clock
        clock.stop_wall()
        self._end_later("a wall clock stands still", clock.start_wall)

    def _drift(self) -> None:
        host = self._pick_host()
        limit = self._world.shape.drift_ppm
        host.clock.drift(self._world.between(-limit, limit))
        self._note(f"{host.name}'s clocks run {host.clock.rate_ppm} ppm fast")

    # ---- operator requests and combined faults

    def _transfer(self) -> None:
        for host in self._world.hosts.values():
            process = host.process
            if host.running and process is not None and process.is_leader() and len(self._world.hosts) > 1:
                pair = self._pick_pair()
                assert pair is not None
                to = pair[0] if pair[0] != host.name else pair[1]
                self._note(f"{host.name} hands over to {to}")
                host.enter(lambda process=process, to=to: process.transfer(to))  # type: ignore[misc]
                return

    def _snapshot(self) -> None:
        host = self._pick_host()
        process = host.process
        if host.running and process is not None:
            self._note(f"{host.name} is asked for a snapshot")
            host.enter(process.snapshot)

    def _wipe(self) -> None:
        """Erase one host's disk. Do nothing while the previously erased host has not become a voter again."""
        if not can_lose_a_disk(self._world):
            return
        host = self._pick_target()
        if host.state is HostState.DOWN:
            return
        self._note(f"{host.name} loses its disk")
        erase(host)

    def _cut_off_and_kill(self) -> None:
        """Partition a follower whose agent has a long run, then set a kill switch on the whole fleet.

        The partitioned follower does not learn of the kill switch.
        """
        leader = next((host for host in self._world.hosts.values() if host.process and host.process.is_leader()), None)
        if leader is None or not leader.running or self._cut_off:
            return
        where = _find_follower_with_long_run(leader)
        if not where:
            return
        others = [name for name in self._world.hosts if name != where]
        heal = self._world.network.partition([*((where, each) for each in others), *((each, where) for each in others)])
        self._cut_off = True

        def lift() -> None:
            self._cut_off = False
            heal()

        self._end_later(f"{where} is cut off, the fleet is killed", lift, longest_us=7 * SECOND)
        kill = SetSwitch(mode=SwitchMode.KILL, actor="fault", reason="sim", expires_after_ms=4_000)
        process = leader.process
        assert isinstance(process, CoreProcess)
        leader.enter(lambda: process.submit(kill, None, 2_000, lambda _: None))


def delay_syncs(hosts: Collection[Host], sync_us: tuple[int, int]) -> Callable[[], None]:
    """Set the duration of these hosts' syncs. Return a function that restores the usual one."""
    for host in hosts:
        host.disk.sync_us = sync_us

    def lift() -> None:
        for host in hosts:
            host.disk.sync_us = host.world.shape.sync_us

    return lift


def _find_follower_with_long_run(leader: Host) -> str:
    """Return the name of a follower whose agent has a long run, or "" if there is none.

    The agent's session must have a long TTL, so that it does not expire before the agent notices the partition.
    """
    if not isinstance(leader.process, CoreProcess):
        return ""
    for run in leader.process.machine.runs(TENANT, "", 0, 100):
        session = leader.process.machine.session(run.session)
        far = session is not None and session.node not in ("", leader.name) and session.ttl_ms > _LONG_TTL_MS
        if session is not None and far and run.job.startswith("long"):
            return session.node
    return ""
