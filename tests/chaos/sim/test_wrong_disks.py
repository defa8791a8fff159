"""Directed cases of voters on the wrong disk. All checkers stay on, and no operator repairs anything."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest

from chaos.sim.checkers.directories import list_left_out
from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes import backups
from chaos.sim.nodes.process import RegisterProcess
from chaos.sim.nodes.second_cluster import SecondWorld
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.profiles import MILLISECOND, PROFILES, SECOND, Profile
from chaos.sim.simulation import ALL, Simulation
from chaos.sim.world.disk import Disk, LogVolume
from chaos.sim.world.world import Host
from chaos.sim.wrong_disks import mount
from sidecar.consensus.messages import Action, Change

pytestmark = pytest.mark.sim
HOUR = 3_600 * SECOND
MARKED = "a copy gives up its vote"


class Cluster:
    """A simulated cluster without clients or random faults. It restarts whatever exits."""

    def __init__(self, simulation: Simulation) -> None:
        self.world = simulation.world
        self.hosts = list(self.world.hosts.values())
        self.members = self.hosts[: self.world.shape.founders or None]
        self.start(*self.hosts)
        self.heal()

    def run(self, duration_us: int = SECOND) -> None:
        self.world.run_until(self.world.now_us + duration_us)
        assert not self.world.checkers.violations

    def until(self, condition: Callable[[], object]) -> None:
        end_us = self.world.now_us + 10 * SECOND
        while not condition():
            assert self.world.now_us < end_us, "\n".join(self.world.trace)
            self.run(20 * MILLISECOND)

    def leaders(self) -> list[Host]:
        return [host for host in self.members if host.process and host.process.is_leader()]

    def by_role(self) -> list[Host]:
        """Return the leader, and then the other members."""
        self.until(self.leaders)
        return sorted(self.members, key=lambda host: host not in self.leaders())

    def stop(self, *hosts: Host) -> None:
        for host in hosts:
            host.down_until_us = HOUR
            host.crash("stopped")

    def start(self, *hosts: Host) -> None:
        for host in hosts:
            host.down_until_us = 0
            host.boot()

    def write(self) -> None:
        """Commit a command on all members that run."""
        leader = self.by_role()[0]
        self.world.commands = command = self.world.commands + 1
        leader.enter(lambda: process_of(leader).propose(command, lambda _: None))
        self.until(lambda: all(host.process.holds(command) for host in self.members if host.process))

    def admitted(self, *hosts: Host) -> None:
        self.run()
        self.until(lambda: all(host.running and host.name not in list_left_out(self.world) for host in hosts))
        self.run()

    def heal(self) -> None:
        """Start all members, and require that each votes and holds every write."""
        self.start(*self.members)
        self.admitted(*self.members)
        self.write()
        for host in self.members:
            assert all(process_of(host).holds(command) for command in self.world.checkers.acked)

    def back_up(self, host: Host) -> LogVolume:
        self.stop(host)
        copy = host.disk.volume.copy()
        self.heal()
        return copy

    def change(self, action: Action, host: Host) -> None:
        self.run()
        leader = self.by_role()[0]
        process = process_of(leader)
        index = process.committed_roster().index
        change = Change(index, action, host.name, host.name if action is Action.ADD else "")
        leader.enter(lambda: process.change_members(change, lambda *_: None))
        self.until(lambda: process.committed_roster().index > index)

    def assert_writes_wait(self, *copies: Host) -> None:
        self.run(4 * SECOND)
        assert self.leaders() == []
        assert set(list_left_out(self.world)) == {host.name for host in copies}


def process_of(host: Host) -> RegisterProcess | CoreProcess:
    assert isinstance(host.process, RegisterProcess | CoreProcess)
    return host.process


@contextmanager
def healing_cluster(nodes: int = 3, **changes: Any) -> Iterator[Cluster]:
    """Yield a healthy cluster, which must heal when the block ends."""
    shape = replace(PROFILES["wrong-disks"].shape, faults=(), **changes)
    profile = Profile("directed", shape, nodes=(nodes,), swarm=False)
    simulation = Simulation(profile, 0, part=ALL, verbose=False, about=frozenset())
    with simulation.prepare():
        cluster = Cluster(simulation)
        yield cluster
        cluster.heal()
    assert not cluster.world.checkers.excused


def lose_last_write(cluster: Cluster, copies: dict[Host, LogVolume]) -> list[Host]:
    """Commit a write on the leader and the hosts in ``copies`` only. Stop all, mount the copies, return the rest."""
    leader, *followers = cluster.by_role()
    assert leader not in copies
    behind = [host for host in followers if host not in copies]
    cluster.stop(*behind)
    cluster.write()
    cluster.stop(leader, *copies)
    for host, copy in copies.items():
        mount(host, copy)
    return behind


@pytest.mark.parametrize("step", range(1, 6))
def test_copy_that_crashes_during_its_start_gains_no_vote(step: int) -> None:
    with healing_cluster() as cluster:
        host = cluster.by_role()[1]
        behind = lose_last_write(cluster, {host: cluster.back_up(host)})
        host.disk.arm(step)
        cluster.start(host, *behind)
        life = host.life
        cluster.assert_writes_wait(host)
        assert host.life > life


@pytest.mark.gate
@pytest.mark.parametrize("clock_us", [0, -HOUR, HOUR])
def test_copy_that_first_starts_alone_gains_no_vote(clock_us: int) -> None:
    with healing_cluster() as cluster:
        host = cluster.by_role()[1]
        behind = lose_last_write(cluster, {host: cluster.back_up(host)})
        host.clock.wall_offset_us += clock_us
        cluster.start(host)
        cluster.run()
        cluster.stop(host)
        cluster.start(host, *behind)
        cluster.assert_writes_wait(host)


@pytest.mark.parametrize("clock_us", [0, -HOUR])
def test_replaced_disk_returns_after_an_admission_during_a_connection(clock_us: int) -> None:
    with healing_cluster() as cluster:
        host = cluster.by_role()[1]
        host.clock.wall_offset_us += clock_us
        replaced = mount(host, host.disk.volume.blank())
        cluster.admitted(host)
        behind = lose_last_write(cluster, {host: replaced})
        cluster.start(host, *behind)
        cluster.assert_writes_wait(host)


def test_clock_set_back_condemns_no_new_disk_before_an_absent_peer() -> None:
    with healing_cluster(5) as cluster:
        _, host, absent, *_ = cluster.by_role()
        cluster.back_up(host)
        cluster.stop(absent)
        host.clock.wall_offset_us -= HOUR
        mount(host, host.disk.volume.blank())
        cluster.admitted(host)
        cluster.stop(host)
    assert MARKED not in cluster.world.reached


def test_two_late_mounts_condemn_no_disk() -> None:
    with healing_cluster() as cluster:
        disks = {host: mount(host, host.disk.volume.blank()) for host in cluster.by_role()[1:]}
        cluster.assert_writes_wait(*disks)
        for host, disk in disks.items():
            mount(host, disk)
    assert MARKED not in cluster.world.reached


def test_two_copies_among_five_voters_elect_no_leader() -> None:
    with healing_cluster(5) as cluster:
        copies = {host: cluster.back_up(host) for host in cluster.by_role()[1:3]}
        cluster.start(*lose_last_write(cluster, copies), *copies)
        cluster.assert_writes_wait(*copies)


def test_copy_of_a_running_node_heals_from_a_snapshot() -> None:
    with healing_cluster(compact_entries=10) as cluster:
        leader, host, _ = cluster.by_role()
        copy = host.disk.volume.copy()
        while leader.disk.volume.durable.entries[0].index <= copy.durable.entries[-1].index + 1:
            cluster.write()
        mount(host, copy)
    assert {MARKED, "snapshot received from a peer"} <= cluster.world.reached.keys()


def test_copy_from_before_a_membership_change_heals() -> None:
    with healing_cluster(4, founders=3) as cluster:
        leader, host, removed = cluster.by_role()
        added = cluster.hosts[3]
        copy = cluster.back_up(host)
        cluster.change(Action.ADD, added)
        cluster.change(Action.PROMOTE, added)
        cluster.change(Action.REMOVE, removed)
        cluster.members = [leader, host, added]
        cluster.heal()
        mount(host, copy)
    assert MARKED in cluster.world.reached
    assert set(process_of(host).committed_roster().voters) == {leader.name, host.name, added.name}


def test_copy_in_a_restored_cluster_gains_no_vote() -> None:
    with healing_cluster(application="core", recovery="restore") as cluster:
        host = cluster.by_role()[1]
        cluster.start(*lose_last_write(cluster, {host: cluster.back_up(host)}), host)
        cluster.assert_writes_wait(host)


def test_node_from_before_a_restore_stays_outside_and_marks_no_disk() -> None:
    with (
        mock.patch.object(backups, "save_backup", wraps=backups.save_backup) as save_backup,
        healing_cluster(application="core", recovery="restore") as cluster,
    ):
        world = cluster.world
        host = cluster.by_role()[1]
        cluster.stop(host)
        # The old node shares the network, but not the checkers, because it has another log.
        outside = SecondWorld(world)
        outside.hosts = world.hosts
        outside.network = world.network
        disk = Disk(outside, host.name, save_backup.call_args.args[0].volumes[host.name].copy())
        old = Host(outside, host.name, disk, host.clock, lambda host: CoreProcess(host, HistoryChecker(outside)))
        world.hosts[host.name] = old
        cluster.start(old)
        cluster.run(3 * SECOND)
        cluster.write()
        assert old.running
        assert not any(world.network.connected(name, host.name) for name in world.hosts)
        cluster.stop(old)
        world.hosts[host.name] = host
    assert MARKED not in world.reached | outside.reached
