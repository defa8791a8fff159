"""The repairs, seen from outside: whole clusters in the simulator, under a script that strikes where a hole was.

tests/consensus/test_raft.py shows each repair at one node, message by message. The names of the holes are those of
docs/design/raft.md.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from chaos.sim.profiles import MILLISECOND, SECOND, Profile, Shape
from chaos.sim.simulation import Outcome, Script, simulate
from chaos.sim.world.network import Network
from chaos.sim.world.world import Host, World
from sidecar.consensus.messages import Append, decode

pytestmark = pytest.mark.sim


def clean(outcome: Outcome) -> None:
    assert not outcome.violations, f"{outcome.profile} seed {outcome.seed}: {outcome.violations}"
    assert outcome.acks > 0


# ---- scripts -------------------------------------------------------------------------------------

STILL = Shape(
    client_timeout_us=200 * MILLISECOND,
    think_us=(5 * MILLISECOND, 50 * MILLISECOND),
    slow_latency_us=10 * MILLISECOND,
    down_us=(1 * SECOND, 1 * SECOND),
)


def still(**changes: Any) -> Profile:
    """A profile in which nothing goes wrong but what a script does."""
    shape = replace(STILL, **changes)
    return Profile("of a test", shape, swarm=False, seconds=(10, 10))


def with_a_leader(world: World, at_us: int, action: Callable[[Host, list[Host]], None]) -> None:
    """``action(leader, others)`` at that time, or as soon as somebody leads."""

    def look() -> None:
        for host in world.hosts.values():
            if host.process is not None and host.process.is_leader():
                action(host, [other for other in world.hosts.values() if other is not host])
                return
        world.after(100 * MILLISECOND, look)

    world.after(at_us, look)


def cut_off(world: World, name: str) -> Callable[[], None]:
    others = [other for other in world.hosts if other != name]
    return world.network.partition([*((name, other) for other in others), *((other, name) for other in others)])


def last_copy(ending: Callable[[World, Host], None]) -> Script:
    """Two of three hold what is acknowledged, and one of the two ends as ``ending`` says. Then the other is cut off.

    If what the first acknowledged has survived its end, it alone can lead the third, and nothing is lost.
    """

    def script(world: World) -> None:
        def third_is_cut_off(leader: Host, others: list[Host]) -> None:
            second, third = others
            lift = cut_off(world, third.name)
            world.after(3 * SECOND, lambda: ending(world, second))

            def when_it_is_gone(host: Host) -> None:
                if host is second:
                    world.crash_listeners.remove(when_it_is_gone)
                    cut_off(world, leader.name)
                    lift()

            world.crash_listeners.append(when_it_is_gone)

        with_a_leader(world, 3 * SECOND, third_is_cut_off)

    return script


def killed_in(label: str, steps: int = 1) -> Callable[[World, Host], None]:
    def ending(_: World, host: Host) -> None:
        host.disk.arm(steps, only=label)
        assert host.process is not None
        host.enter(host.process.snapshot)  # and so the compaction that follows it

    return ending


def without_power(_: World, host: Host) -> None:
    host.crash("power cut", power=True)


def nothing_is_lost(script: Script, **changes: Any) -> None:
    crashes = 0
    for seed in range(4):
        outcome = simulate(still(**changes), seed, script=script)
        crashes += outcome.reached.get("crash", 0) + outcome.reached.get("crash with power cut", 0)
        clean(outcome)
    assert crashes > 0, "the script never struck"


def test_acknowledged_writes_survive_power_cut() -> None:
    nothing_is_lost(last_copy(without_power))


@pytest.mark.parametrize(
    "label",
    [
        "truncate_to", "within the sync", "before the sync",  # hole b
        "snapshot: before the rename", "snapshot: after the rename", "snapshot: before old files",  # hole k1
    ],
)  # fmt: skip
def test_kill_during_compaction_loses_nothing(label: str) -> None:
    nothing_is_lost(last_copy(killed_in(label)), compact_entries=60)


def _restart_a_follower(world: World) -> None:
    with_a_leader(world, 6 * SECOND, lambda _, others: others[0].crash("kill -9"))


def _cut_one_follower_from_the_leader(world: World) -> None:
    def strike(leader: Host, others: list[Host]) -> None:
        lift = world.network.partition([(leader.name, others[0].name), (others[0].name, leader.name)])
        world.after(4 * SECOND, lift)

    with_a_leader(world, 6 * SECOND, strike)


@pytest.mark.parametrize("script", [_restart_a_follower, _cut_one_follower_from_the_leader])
def test_returning_follower_does_not_depose_leader(script: Script) -> None:
    profile = replace(still(think_us=(100 * MILLISECOND, 300 * MILLISECOND)), seconds=(18, 18))
    outcomes = [simulate(profile, seed, script=script) for seed in range(6)]
    assert sum(outcome.reached.get("leader replaced", 0) for outcome in outcomes) == 0


# ---- slow disks ----------------------------------------------------------------------------------


def slow(*, all_of_them: bool) -> Script:
    """From the fifth second on, the disk of the leader needs 0.3 s for a write."""

    def script(world: World) -> None:
        def strike(leader: Host, others: list[Host]) -> None:
            for host in (leader, *others) if all_of_them else (leader,):
                host.disk.sync_us = (250 * MILLISECOND, 350 * MILLISECOND)

        with_a_leader(world, 5 * SECOND, strike)

    return script


def test_a_leader_with_a_slow_disk_hands_over_once() -> None:
    """It would stay in office: its heartbeats come in time."""
    for seed in range(6):
        outcome = simulate(still(), seed, script=slow(all_of_them=False))
        clean(outcome)
        assert outcome.elections == simulate(still(), seed).elections + 1


def test_leader_stays_when_all_disks_are_slow() -> None:
    for seed in range(6):
        outcome = simulate(still(), seed, script=slow(all_of_them=True))
        clean(outcome)
        assert outcome.elections == simulate(still(), seed).elections


# ---- what is sent --------------------------------------------------------------------------------


class Sent:
    """Counts what passes the network."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.entries = 0
        send = Network.send

        def counted(network: Network, host: str, peer: str, frame: Any, size_bytes: int) -> bool:
            body = decode(frame, 1 << 30).body
            self.entries += len(body.entries) if isinstance(body, Append) else 0
            return send(network, host, peer, frame, size_bytes)

        monkeypatch.setattr(Network, "send", counted)


def test_acknowledgement_does_not_resend_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a healthy network each entry goes to each of two followers once."""
    sent = Sent(monkeypatch)
    profile = still(
        latency_us=(20_000, 40_000), slow_latency_us=40_000, clients=6, reads_per_thousand=0, append_bytes_max=1 << 16
    )
    acks = sum(simulate(profile, seed).acks for seed in range(4))
    assert sent.entries < 2.2 * acks


def test_message_count_stays_bounded_while_follower_awaits_snapshot() -> None:
    """A follower far behind needs a snapshot while the leader is busy with one."""

    def script(world: World) -> None:
        for second in (3, 5, 7):
            with_a_leader(world, second * SECOND, lambda _, others: others[0].crash("kill -9"))

    frames = 0
    for seed in range(3):
        shape = still(compact_entries=15, snapshot_chunk_bytes=500)
        outcome = simulate(shape, seed, script=script)
        frames += outcome.frames
        clean(outcome)
        assert outcome.reached["log compacted"] > 0
    assert frames < 60_000
