"""Faults of the databases of sealed rows, and faults that hit a follower while it copies the leader's."""

from __future__ import annotations

from collections.abc import Callable

from chaos.sim.lost_disks import can_lose_a_disk, erase
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.database_files import DatabaseFile
from chaos.sim.world.world import Host, World
from sidecar.core.coordination.sealed_records import row_key
from sidecar.sealed_rows import Row

_POLL_US = 3 * MILLISECOND
_COPY_AWAITED_US = 6 * SECOND
_WRITES = ("create", "append", "complete", "purge", "discard", "mark", "delete")


class DatabaseFaults:
    def __init__(self, world: World, note: Callable[[str], None], pick_target: Callable[[], Host]) -> None:
        self._world = world
        self._note = note
        self._pick_target = pick_target

    # ---- delays and kills

    def slow_reads(self) -> None:
        self._delay("read")

    def slow_writes(self) -> None:
        self._delay("write")

    def _delay(self, kind: str) -> None:
        world = self._world
        hosts = list(world.hosts.values()) if world.chance(250) else [self._pick_target()]
        delay_us = world.rng.choice((50 * MILLISECOND, 400 * MILLISECOND, 2 * SECOND))
        names = ", ".join(host.name for host in hosts)
        self._note(f"a {kind} of the database takes up to {delay_us // MILLISECOND} ms more on {names}")
        for host in hosts:
            host.disk.database_delays_us[kind] = delay_us
            world.after(2 * world.between(*world.shape.fault_us), host.disk.database_delays_us.clear)

    def kill_in_database(self) -> None:
        self._arm(self._pick_target(), ("append", "append", "purge"))

    def _arm(self, host: Host, writes: tuple[str, ...]) -> None:
        rng = self._world.rng
        step = f"database: {rng.choice(('before', 'after'))} {rng.choice(writes)}"
        self._note(f"{host.name} will be killed at the step '{step}'")
        host.disk.arm(1, only=step)

    # ---- damage

    def damage_row(self) -> None:
        """Make a row unreadable, as a wrong checksum does."""
        host, file, rows = self._find_victim()
        if file is not None and rows:
            row = self._world.rng.choice(rows)
            self._note(f"row {row.serial} of {host.name} becomes unreadable")
            file.unreadable |= {row.serial}
            self._disturb_healing(host)

    def lose_row(self) -> None:
        """Lose the row of a cold key without any trace. Agents repeat that key once the node has noticed."""
        world = self._world
        host, file, rows = self._find_victim()
        cold = {row_key(*key): key for key in world.cold_keys}
        rows = [row for row in rows if row.key in cold]
        if file is None or not rows:
            return
        row = world.rng.choice(rows)
        self._note(f"{host.name} loses row {row.serial}")
        world.cold_keys.remove(cold[row.key])
        file.lost |= {row.serial}
        self._disturb_healing(host)

        def repeat_when_found() -> None:
            if file.marked:
                world.reach("lost row found")
                world.lost_keys.append(cold[row.key])
            elif not world.calm:
                world.after(_POLL_US, repeat_when_found)

        repeat_when_found()

    def _find_victim(self) -> tuple[Host, DatabaseFile | None, list[Row]]:
        """Pick a host, and return the rows that its durable snapshot needs. All other disks must be intact."""
        host = self._pick_target()
        process = host.process
        if not isinstance(process, CoreProcess) or process.database is None or not can_lose_a_disk(self._world):
            return host, None, []
        return host, *process.database.list_durable_rows()

    def _disturb_healing(self, host: Host) -> None:
        if self._world.chance(300):
            self._arm(host, _WRITES)
        else:
            self._await_copy(self._world.now_us + _COPY_AWAITED_US)

    # ---- copies

    def disturb_copy(self) -> None:
        """Make a node copy the leader's rows, by a lost disk or a long absence, and disturb that copy."""
        world = self._world
        host = world.rng.choice(list(world.hosts.values()))
        if world.chance(400) and can_lose_a_disk(world):
            self._note(f"{host.name} loses its disk")
            erase(host)
        elif len(world.hosts) > 1 and all(each.running for each in world.hosts.values()):
            absent_us = world.between(SECOND, 3 * SECOND)
            self._note(f"{host.name} is absent for {absent_us // MILLISECOND} ms")
            host.down_until_us = world.now_us + absent_us
            host.crash("kill -9")
            world.after(absent_us, host.boot)
        self._await_copy(world.now_us + _COPY_AWAITED_US)

    def _await_copy(self, until_us: int) -> None:
        world = self._world
        if world.calm or world.now_us > until_us:
            return
        for host in world.hosts.values():
            copies = [file for file in host.disk.volume.databases.values() if file.rows and not file.is_complete]
            leader = host.process.status().leader if copies and host.process else None
            if leader is not None and world.hosts[leader].running:
                self._disturb(host, copies[-1], world.hosts[leader])
                return
        world.after(_POLL_US, lambda: self._await_copy(until_us))

    def _disturb(self, follower: Host, copy: DatabaseFile, leader: Host) -> None:
        world = self._world
        process = leader.process
        assert process is not None
        choice = world.rng.choice(("snapshot", "snapshot", "transfer", "kill", "reset", "kill follower", "lose row"))
        self._note(f"while {follower.name} copies the rows of {leader.name}: {choice}")
        if choice in ("snapshot", "transfer"):  # The copy must last until that has happened.
            follower.disk.database_delays_us["write"] = 300 * MILLISECOND
            world.after(SECOND, follower.disk.database_delays_us.clear)
        if choice == "snapshot":
            leader.enter(process.snapshot)
        elif choice == "transfer":
            other = next(name for name in world.hosts if name not in (follower.name, leader.name))
            leader.enter(lambda: process.transfer(other))
        elif choice == "kill":
            leader.crash("kill -9")
        elif choice == "reset":
            world.network.reset(follower.name, leader.name)
        elif choice == "kill follower":
            self._arm(follower, ("append", "complete", "delete"))
        else:
            world.reach("copy loses a row")
            del copy.rows[world.rng.choice(list(copy.rows))]
