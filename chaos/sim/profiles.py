"""Simulation profiles.

A profile defines possible faults, sizes and timings. Each seed draws from them the fixed parameters of one run, which
are called its ``Shape``.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Any

from scripts.releases import LATEST, LATEST_OF_LOWER_LEVEL, RELEASES, level_of
from sidecar.core.kernel.levels import Feature

MILLISECOND = 1_000
SECOND = 1_000_000

Range = tuple[int, int]


@dataclass(frozen=True)
class Shape:
    """The parameters that stay fixed during one run. Each time is in the unit that its name ends with."""

    nodes: int = 3
    # The number of hosts that bootstrap the cluster, in a simulation in which an operator adds and removes members. The
    # value 0 means that all hosts bootstrap the cluster and the membership never changes.
    founders: int = 0
    # How a host starts after it has lost its disk. With "restore", all hosts come from a backup of another cluster, and
    # most are restored again. With "bootstrap", the cluster only grows, and its first host keeps that setting.
    recovery: str = ""
    wrong_disks: bool = False  # True if a host may start on a copy of its disk, or on one that it had before
    duration_us: int = 20 * SECOND
    convergence_us: int = 30 * SECOND  # time limit for all nodes to apply a new command after the faults end

    # network
    latency_us: Range = (200, 3_000)
    slow_latency_us: int = 60_000  # maximum latency in the 25 % of runs that have a slow network
    bytes_per_us: int = 100
    link_frames_max: int = 2_000
    redial_us: Range = (20 * MILLISECOND, 800 * MILLISECOND)
    idle_timeout_us: Range = (1 * SECOND, 4 * SECOND)

    # disks and processes
    sync_us: Range = (100, 2_000)
    down_us: Range = (50 * MILLISECOND, 3 * SECOND)
    ideal_disk: bool = False
    cpu_us: Range = (50, 300)  # delay between waking a node and the start of its next loop iteration
    background_us: Range = (2 * MILLISECOND, 300 * MILLISECOND)
    database_us: Range = (100, 6_000)  # a job on the database of sealed rows, before and again after its access
    drift_ppm: int = 100

    # Faults as (name, weight) pairs. One fault is drawn every ``gap_us``.
    faults: tuple[tuple[str, int], ...] = ()
    gap_us: Range = (100 * MILLISECOND, 1_200 * MILLISECOND)
    fault_us: Range = (50 * MILLISECOND, 2_500 * MILLISECOND)

    # workload
    clients: int = 4
    client_timeout_us: int = 2 * SECOND  # time that a client waits for a response before it starts its next operation
    think_us: Range = (2 * MILLISECOND, 80 * MILLISECOND)
    command_bytes: Range = (20, 60)
    reads_per_thousand: int = 250
    application: str = "register"
    agents: int = 2  # The number of agents that use leases. The "core" application runs ``agents + clients`` of them.
    workers: int = 0
    pollers: int = 0  # number of leaders that store checkpoints; they replace the agents of the "core" application
    retriers: int = 0  # number of agents whose first tries arrive late; they replace those agents too
    key_users: int = 0  # number of agents that store and repeat plain keys; they replace those agents too
    programs: int = 0  # number of agents that run the real Python client; their sidecars serve the whole API
    route: str = "direct"  # how those agents reach a voter: "direct", "forwarder" or "relay"
    narrow_window: bool = False  # if True, a voter starts one of those agents' writes at a time, so the others queue
    second_cluster: bool = False  # if True, a second cluster takes over the addresses of voters at times
    program_kind: str = "careful"  # how those agents behave; see ``actors/deployments.py``
    job_count: int = 0
    # If True, runs are short, often fail and report costs, and each job has a hasty operator of its own.
    busy: bool = False
    sick_workers: bool = False  # if True, workers fall sick, and operators only trigger jobs
    busy_workers: bool = False  # if True, the first sick worker is broken, and the others have long runs
    switch_weight: int = 6
    crash_per_thousand: int = 40  # probability that a worker crashes after each part of a run
    limited_per_thousand: int = 0  # probability that a job needs the shared limit
    budgets: bool = False  # jobs spend money, and some need approvals
    # If True, runs store steps and have effects with unknown outcomes, and some workers use the key
    # format of release 0.1.0.
    effects: bool = False
    # True if all jobs have one priority, and workers often hand their runs over or lose their session during an effect.
    deploys: bool = False
    group_weight: int = 12  # how often operators queue triggers in a group, and how often they end its holds
    cancels: bool = False  # True if operators also cancel occurrences, and disable and enable jobs
    wakes: bool = False  # True if operators also wake occurrences, and turn ``replica_backoff`` off and on
    healthy: bool = False  # True if none of the faults can make an agent lose its session
    new_job_weight: int = 0  # relative weight of the operator action that defines an additional job
    stubborn_per_thousand: int = 0  # probability that an agent keeps using a lease or session that it has lost

    # The release (see releases.py) that some hosts run while the others run the current code.
    release: str = ""
    stops_to_upgrade: bool = False  # if True, all hosts run ``release`` until they crash together
    upgrade_after_ms: int = 86_400_000  # time that all hosts must run the current code before the feature level rises

    # limits of the state machine
    starts_per_second: int = 200
    job_revisions: int = 20
    occurrences: int = 500_000
    step_bytes: int = 0  # 0: the product's default

    # Maximum offset of each host's wall clock at the start of the run.
    wall_skew_ms: int = 0
    wall_error_max_ms: int = 0  # bound on the wall clock error of a majority of hosts; 0: no bound

    # Raft settings
    heartbeat_ms: int = 100
    election_ms: Range = (800, 1_600)
    append_bytes_max: int = 4 << 20
    compact_entries: int = 50_000
    snapshot_chunk_bytes: int = 256 << 10

    @property
    def has_replay_bugs(self) -> bool:
        """True if the release's log can replay wrongly after a drain or a lowered ``history_count``."""
        return bool(self.release) and level_of(self.release) < Feature.ORDERED_TRIMS


NET_FAULTS = (("reset", 30), ("hold", 20), ("isolate", 12), ("one_way", 8), ("cut", 8), ("split", 6), ("pause", 12))
LIFE_FAULTS = (("kill", 20), ("kill_in_step", 30))
SMALL_BATCHES = 150


@dataclass(frozen=True)
class Profile:
    about: str
    shape: Shape
    nodes: tuple[int, ...] = (3,)
    swarm: bool = True  # if True, each seed omits a random subset of the faults
    seconds: Range = (12, 20)
    fully_random: bool = False  # if True, each seed draws every parameter at random and ``shape`` is ignored
    releases: tuple[str, ...] = ()  # if set, each seed draws one of these as the shape's ``release``

    def draw(self, rng: random.Random) -> Shape:
        if self.fully_random:
            return _draw_random_shape(rng)

        def between(low: int, high: int) -> int:
            return low + int(rng.random() * (high - low + 1))

        faults = self.shape.faults
        if self.swarm and len(faults) > 2:
            faults = tuple(fault for fault in faults if rng.random() < 0.7) or faults
        slow_net = rng.random() < 0.25
        return replace(
            self.shape,
            nodes=self.nodes[between(0, len(self.nodes) - 1)],
            duration_us=between(*self.seconds) * SECOND,
            faults=faults,
            clients=between(2, 6) if self.swarm else self.shape.clients,
            latency_us=(1_000, self.shape.slow_latency_us) if slow_net else self.shape.latency_us,
            compact_entries=self.shape.compact_entries * (1, 1, 3)[between(0, 2)],
            release=rng.choice(self.releases) if self.releases else self.shape.release,
        )


_ANY_FAULT = (
    *("reset", "hold", "isolate", "one_way", "cut", "split", "pause"),
    *("kill", "kill_in_step", "kill_in_snapshot", "kill_voter", "power", "power_all", "wipe"),
    *("slow_disk", "full_disk", "transfer", "snapshot"),
    *("wall_step", "wall_nudge", "wall_step_all", "wall_stop", "drift"),
    *("slow_reads", "slow_writes", "kill_in_database", "damage_row"),
)
# Each row: heartbeat interval (ms), range of election timeouts (ms), and the highest latency that suits them (us).
_TIMINGS = (
    (40, (150, 170), 2_000),
    (60, (300, 600), 8_000),
    (100, (800, 1_600), 60_000),
    (300, (1_500, 3_000), 60_000),
)


def _draw_random_shape(rng: random.Random) -> Shape:
    """Draw every parameter at random (swarm testing), to reach combinations that no fixed profile covers."""

    def between(low: int, high: int) -> int:
        return low + int(rng.random() * (high - low + 1))

    def one_of(*choices: Any) -> Any:
        return choices[between(0, len(choices) - 1)]

    application = one_of("register", "core", "core", "jobs", "jobs")
    plain = application == "register"  # register commands are small, so entries, messages and chunks can be small too
    heartbeat_ms, election_ms, latency_max_us = _TIMINGS[between(0, len(_TIMINGS) - 1)]
    fault_per_thousand = one_of(150, 400, 800)
    return Shape(
        application=application,
        nodes=one_of(1, 3, 3, 3, 3, 5, 5, 7),
        duration_us=between(8, 22) * SECOND,
        latency_us=(200, between(500, latency_max_us)),
        bytes_per_us=one_of(5, 100),
        redial_us=one_of((1 * MILLISECOND, 100 * MILLISECOND), (20 * MILLISECOND, 800 * MILLISECOND)),
        idle_timeout_us=one_of((300 * MILLISECOND, 1 * SECOND), (1 * SECOND, 4 * SECOND)),
        sync_us=one_of((50, 300), (100, 2_000), (500, min(30_000, 4 * latency_max_us))),
        down_us=one_of((5 * MILLISECOND, 150 * MILLISECOND), (50 * MILLISECOND, 3 * SECOND)),
        background_us=one_of((200, 2 * MILLISECOND), (2 * MILLISECOND, 300 * MILLISECOND)),
        drift_ppm=one_of(0, 100, 4_000),
        faults=tuple((fault, between(1, 40)) for fault in _ANY_FAULT if between(1, 1_000) <= fault_per_thousand),
        gap_us=one_of(
            (20 * MILLISECOND, 400 * MILLISECOND), (100 * MILLISECOND, 1_200 * MILLISECOND), (SECOND, 4 * SECOND)
        ),
        fault_us=(50 * MILLISECOND, one_of(600, 2_500, 5_000) * MILLISECOND),
        clients=between(1, 7),
        agents=between(0, 4),
        workers=between(3, 8),
        job_count=between(1, 10),
        switch_weight=one_of(0, 6, 30),
        new_job_weight=one_of(0, 5),
        stubborn_per_thousand=one_of(0, 100, 300),
        think_us=one_of((1 * MILLISECOND, 20 * MILLISECOND), (2 * MILLISECOND, 200 * MILLISECOND)),
        command_bytes=one_of((20, 60), (20, 60), (500, 3_000)),
        reads_per_thousand=one_of(50, 250, 700),
        starts_per_second=one_of(3, 7, 200),
        job_revisions=one_of(2, 4, 20),
        occurrences=one_of(60, 500_000),
        wall_skew_ms=one_of(0, 300, 4_000),
        heartbeat_ms=heartbeat_ms,
        election_ms=election_ms,
        append_bytes_max=one_of(5_000, 1 << 16, 4 << 20) if plain else one_of(1 << 16, 4 << 20),
        compact_entries=one_of(15, 60, 50_000) if plain else one_of(60, 150, 50_000),
        snapshot_chunk_bytes=one_of(500, 256 << 10) if plain else one_of(4_000, 256 << 10),
    )


_SNAP = Shape(
    faults=(*NET_FAULTS, ("snapshot", 15), ("isolate", 20)),
    compact_entries=12,
    snapshot_chunk_bytes=60,
    append_bytes_max=400,
    think_us=(1 * MILLISECOND, 40 * MILLISECOND),
)

_CORE = Shape(application="core", compact_entries=100, snapshot_chunk_bytes=4_000, drift_ppm=4_000)

# Short timeouts and restarts, so that a node loses its disk and is admitted again several times in one run.
_QUICK: dict[str, Any] = {
    "down_us": (5 * MILLISECOND, 400 * MILLISECOND),
    "fault_us": (50 * MILLISECOND, 1_200 * MILLISECOND),
    "redial_us": (5 * MILLISECOND, 100 * MILLISECOND),
    "slow_latency_us": 8_000,
    "heartbeat_ms": 60,
    "election_ms": (200, 300),
}

_WRONG_DISKS = Shape(
    wrong_disks=True,
    faults=(
        *(("copy_disk", 15), ("roll_back", 40), ("mount_late", 15), ("return_disk", 25), ("wall_step", 10)),
        *(("kill", 20), ("kill_in_step", 5), ("power", 5), ("isolate", 10), ("cut", 5), ("reset", 10)),
        *(("hold", 5), ("pause", 5), ("transfer", 5)),
    ),
    gap_us=(20 * MILLISECOND, 900 * MILLISECOND),
    convergence_us=12 * SECOND,
    think_us=(20 * MILLISECOND, 300 * MILLISECOND),
    compact_entries=30,
    **_QUICK,
)

_BAD_HOSTS: dict[str, Any] = {
    "faults": (
        *(("slow_disks", 30), ("slow_disk", 15), ("hung_disk", 8), ("narrow_links", 15), ("slow_lookups", 8)),
        *(("power", 15), ("power_all", 4), ("kill_in_step", 10), ("wipe", 5), ("isolate", 8), ("transfer", 8)),
    ),
    "sync_us": (2 * MILLISECOND, 30 * MILLISECOND),
    "gap_us": (300 * MILLISECOND, 3 * SECOND),
    "fault_us": (500 * MILLISECOND, 6 * SECOND),
}

_JOBS = Shape(
    application="jobs",
    agents=1,
    workers=5,
    job_count=7,
    compact_entries=60,
    snapshot_chunk_bytes=8_000,
    drift_ppm=3_000,
    wall_skew_ms=300,
    starts_per_second=7,
    job_revisions=4,
    occurrences=60,
)

_CLIENTS = replace(_JOBS, workers=0, programs=4, job_count=4, switch_weight=2)

_RECONNECTING = replace(
    _CLIENTS,
    program_kind="reconnecting",
    agents=0,
    job_count=1,
    faults=(("slow_disk", 10), ("slow_disks", 5), ("transfer", 5)),
    gap_us=(2 * SECOND, 6 * SECOND),
)

_SICK_WORKERS = replace(
    _JOBS,
    agents=0,
    sick_workers=True,
    workers=3,
    job_count=5,
    starts_per_second=200,
    occurrences=500,
    faults=(("kill", 2), ("snapshot", 20)),
    gap_us=(2 * SECOND, 6 * SECOND),
)
_BUSY_WORKERS = replace(_SICK_WORKERS, busy_workers=True, workers=2)

_LAST_WITHOUT_SEALED_ROWS = [name for name in RELEASES if level_of(name) < Feature.SEALED_ROWS][-1]

_UPGRADE = replace(
    _JOBS,
    release=LATEST_OF_LOWER_LEVEL,
    upgrade_after_ms=3_000,
    effects=True,
    agents=2,
    faults=(*NET_FAULTS, ("kill", 60), ("power", 15), ("transfer", 20), ("snapshot", 20), ("wipe", 5)),
)

_DATABASE_FAULTS = (("slow_reads", 15), ("slow_writes", 15), ("kill_in_database", 15), ("snapshot", 20))
_SEALED = replace(
    _CORE,
    key_users=3,
    faults=(
        *_DATABASE_FAULTS,
        *(("disturb_copy", 30), ("kill", 8), ("kill_in_snapshot", 8), ("power", 5), ("power_all", 2), ("full_disk", 3)),
        *(("reset", 8), ("hold", 5), ("isolate", 8), ("pause", 5), ("transfer", 8), ("slow_disk", 8)),
    ),
    compact_entries=20,
    gap_us=(100 * MILLISECOND, 700 * MILLISECOND),
    **_QUICK,
)

PROFILES: dict[str, Profile] = {
    "swarm": Profile(
        "every seed draws its own faults, sizes, timings, limits and workload", Shape(), fully_random=True
    ),
    "net": Profile(
        "the network only, 3 nodes, small batches", Shape(faults=NET_FAULTS, append_bytes_max=SMALL_BATCHES)
    ),
    "net5": Profile(
        "the network only, 5 nodes",
        Shape(faults=NET_FAULTS, append_bytes_max=SMALL_BATCHES),
        nodes=(5,),
        seconds=(8, 14),
    ),
    "sizes": Profile(
        "network, kills and power cuts; clusters of 1, 3, 5 and 7",
        Shape(faults=(*NET_FAULTS, *LIFE_FAULTS, ("power", 10)), compact_entries=60),
        nodes=(1, 3, 5, 7),
        seconds=(6, 10),
    ),
    "crash": Profile(
        "network and kills; the disk keeps everything that was written",
        Shape(faults=(*NET_FAULTS, ("kill", 30)), append_bytes_max=SMALL_BATCHES, ideal_disk=True),
    ),
    "snap": Profile("network, constant compaction, snapshots in small chunks", _SNAP),
    "snapcrash": Profile(
        "like snap, plus kills on a disk that loses no writes",
        replace(_SNAP, faults=(*_SNAP.faults, ("kill", 30), ("kill_in_snapshot", 20)), ideal_disk=True),
    ),
    "cut-transfers": Profile(
        "leaders that die while they send a snapshot",
        replace(
            _SNAP,
            faults=(("kill_in_transfer", 1),),
            compact_entries=150,
            gap_us=(3 * SECOND, 5 * SECOND),
        ),
    ),
    "kill9": Profile(
        "kill -9 inside any storage step, ordinary sizes, compaction",
        Shape(faults=(*NET_FAULTS, *LIFE_FAULTS, ("snapshot", 10), ("kill_in_snapshot", 15)), compact_entries=60),
    ),
    "power": Profile(
        "power cuts of one machine or of all machines, which lose unsynced writes",
        Shape(
            faults=(*NET_FAULTS, ("power", 30), ("power_all", 6), ("kill_in_step", 10), ("kill_in_snapshot", 10)),
            compact_entries=60,
        ),
    ),
    "stale": Profile(
        "many reconnections",
        Shape(
            faults=(("reset", 60), ("hold", 40), ("cut", 10), ("pause", 10)),
            append_bytes_max=SMALL_BATCHES,
            gap_us=(30 * MILLISECOND, 400 * MILLISECOND),
            redial_us=(1 * MILLISECOND, 100 * MILLISECOND),
        ),
    ),
    "bulk": Profile(
        "large commands, and followers that fall several batches behind",
        Shape(
            faults=(("isolate", 30), ("cut", 15), ("hold", 20), ("pause", 15), ("kill", 10), ("reset", 20)),
            command_bytes=(1_500, 6_000),
            append_bytes_max=1 << 16,
            think_us=(2 * MILLISECOND, 30 * MILLISECOND),
        ),
        seconds=(6, 10),
    ),
    "elections": Profile(
        "constant elections: short-lived leaders and voters, lost disks, short timeouts",
        Shape(
            faults=(
                ("kill_voter", 60),
                ("kill", 40),
                ("power", 20),
                ("power_all", 4),
                ("isolate", 20),
                ("transfer", 15),
                ("hold", 15),
                ("wipe", 20),
            ),
            compact_entries=60,
            gap_us=(20 * MILLISECOND, 500 * MILLISECOND),
            down_us=(5 * MILLISECOND, 150 * MILLISECOND),
            fault_us=(50 * MILLISECOND, 600 * MILLISECOND),
            redial_us=(5 * MILLISECOND, 60 * MILLISECOND),
            heartbeat_ms=40,
            election_ms=(150, 170),
        ),
        nodes=(3, 3, 5),
        seconds=(8, 12),
    ),
    "slow": Profile(
        "slow and full disks, leadership transfers",
        Shape(
            faults=(("slow_disk", 40), ("full_disk", 8), ("transfer", 20), *NET_FAULTS, ("kill_in_step", 10)),
            compact_entries=40,
        ),
    ),
    "clock": Profile(
        "clocks that drift by half a percent and wall clocks that step by hours, pauses",
        Shape(
            faults=(("wall_step", 30), ("drift", 30), ("pause", 30), ("transfer", 10), *NET_FAULTS),
            drift_ppm=5_000,
        ),
    ),
    "wipe": Profile(
        "one machine loses its disk and comes back empty; network, kills",
        Shape(faults=(("wipe", 30), ("kill", 10), ("power", 10), *NET_FAULTS), compact_entries=40),
        nodes=(3, 3, 5),
    ),
    "core": Profile(
        "the product's proposer and state machine under simulated agents, with all kinds of faults",
        replace(
            _CORE,
            faults=(
                *NET_FAULTS,
                *LIFE_FAULTS,
                ("power", 10),
                ("power_all", 3),
                ("slow_disk", 10),
                ("transfer", 12),
                ("snapshot", 8),
                ("wall_step", 8),
                ("drift", 8),
                ("wipe", 6),
                ("full_disk", 4),
            ),
        ),
        nodes=(3, 3, 5),
        seconds=(10, 16),
    ),
    "members": Profile(
        "members are added, promoted, moved and removed all the time; network, kills, lost disks, short timeouts",
        Shape(
            founders=3,
            faults=(*NET_FAULTS, *LIFE_FAULTS, ("power", 10), ("power_all", 2), ("transfer", 10), ("slow_disk", 10)),
            compact_entries=40,
            think_us=(20 * MILLISECOND, 200 * MILLISECOND),
            gap_us=(50 * MILLISECOND, 600 * MILLISECOND),
            down_us=(5 * MILLISECOND, 800 * MILLISECOND),
            fault_us=(50 * MILLISECOND, 1_200 * MILLISECOND),
            redial_us=(5 * MILLISECOND, 100 * MILLISECOND),
            slow_latency_us=25_000,
            heartbeat_ms=60,
            election_ms=(200, 300),
        ),
        nodes=(4, 5, 6),
        seconds=(8, 12),
    ),
    "members-core": Profile(
        "agents with leases and records, while a cluster of one node grows and shrinks",
        replace(
            _CORE,
            founders=1,
            faults=(*NET_FAULTS, *LIFE_FAULTS, ("power", 10), ("snapshot", 8)),
            down_us=(5 * MILLISECOND, 800 * MILLISECOND),
            redial_us=(5 * MILLISECOND, 100 * MILLISECOND),
            slow_latency_us=8_000,
            election_ms=(350, 500),
        ),
        nodes=(3, 4),
        seconds=(7, 10),
    ),
    "stubborn": Profile(
        "agents that use the fencing tokens of released leases, and complete records after a long freeze",
        replace(
            _CORE,
            faults=(*NET_FAULTS, ("kill", 10), ("transfer", 10), ("snapshot", 8)),
            stubborn_per_thousand=250,
        ),
        seconds=(10, 16),
    ),
    "lost-disks": Profile(
        "agents while machines lose their disks and wall clocks step by hours",
        replace(_CORE, faults=(("wipe", 30), ("wall_step", 60), ("kill", 10), ("reset", 10))),
        nodes=(3, 3, 5),
        swarm=False,
        seconds=(10, 16),
    ),
    "wipe-twice": Profile(
        "a machine loses its disk twice in a row, or loses the last reachable copy of committed entries",
        Shape(
            faults=(("wipe_twice", 60), ("wipe_last_copy", 15), ("kill", 10), ("transfer", 5), *NET_FAULTS),
            compact_entries=60,
            **_QUICK,
        ),
        nodes=(3, 3, 5),
        seconds=(8, 12),
    ),
    "wrong-disks": Profile(
        "disks are rolled back, mounted late, or return after their replacement; clocks step",
        _WRONG_DISKS,
        nodes=(3, 3, 5),
        seconds=(7, 10),
    ),
    "wrong-disks-idle": Profile(
        "like wrong-disks, with so few writes that several starts see the same log",
        replace(_WRONG_DISKS, think_us=(SECOND, 12 * SECOND), reads_per_thousand=0),
        seconds=(8, 12),
    ),
    "wrong-disks-members": Profile(
        "like wrong-disks, while members are added and removed",
        replace(_WRONG_DISKS, founders=3),
        nodes=(4, 5),
        seconds=(6, 8),
    ),
    "restore": Profile(
        "a cluster starts from a backup; machines that lose their disk later are restored again, or start empty",
        replace(
            _CORE,
            recovery="restore",
            faults=(
                *(("wipe_last_copy", 80), ("wipe", 20), ("wipe_twice", 20), ("kill", 10), ("kill_in_step", 10)),
                *(("power_all", 3), ("reset", 10), ("isolate", 10), ("pause", 10), ("transfer", 10)),
            ),
            **_QUICK,
        ),
        nodes=(3, 3, 3, 5),
        seconds=(9, 12),
    ),
    # This profile has no partitions. An emptied bootstrap node that no member can reach while it listens does create a
    # second cluster, which is why the documentation tells operators to remove the setting.
    "lost-bootstrap": Profile(
        "one node grows to three, loses its disk, and starts with its original settings, including bootstrap",
        replace(
            _CORE,
            founders=1,
            recovery="bootstrap",
            agents=0,
            faults=(("wipe_first", 60), ("kill", 15), ("reset", 15), ("hold", 10), ("pause", 10), ("transfer", 10)),
            **_QUICK,
        ),
        swarm=False,
        seconds=(9, 12),
    ),
    "jobs": Profile(
        "scheduled jobs on the product's scheduler, proposer and state machine, with all kinds of faults",
        replace(
            _JOBS,
            faults=(
                *NET_FAULTS,
                *LIFE_FAULTS,
                ("power", 10),
                ("power_all", 4),
                ("slow_disk", 8),
                ("transfer", 12),
                ("snapshot", 10),
                ("wall_nudge", 10),
                ("wall_step", 4),
                ("wall_step_all", 4),
                ("drift", 8),
                ("wipe", 5),
                ("full_disk", 3),
            ),
        ),
        nodes=(3, 3, 5),
        seconds=(14, 24),
    ),
    "jobs-agents": Profile(
        "agents that block, freeze, are redeployed, crash and leave work running, while leaders change",
        replace(_JOBS, workers=7, faults=(("transfer", 30), ("snapshot", 10)), switch_weight=2, healthy=True),
        seconds=(18, 28),
    ),
    "jobs-clock": Profile(
        "scheduled jobs while wall clocks step by seconds and by hours, stop, and disagree",
        replace(
            _JOBS,
            faults=(
                ("wall_nudge", 20),
                ("wall_step", 15),
                ("wall_step_all", 20),
                ("wall_stop", 15),
                ("drift", 10),
                ("transfer", 15),
                ("pause", 10),
                ("kill", 10),
                ("power_all", 4),
                ("isolate", 8),
                ("snapshot", 8),
            ),
            wall_skew_ms=4_000,
            switch_weight=2,
        ),
        nodes=(1, 3, 3, 5),
        seconds=(14, 24),
    ),
    "jobs-wrong-clock": Profile(
        "scheduled jobs while one machine's wall clock is wrong by hours, and the other nodes can detect that",
        replace(
            _JOBS,
            faults=(("wall_of_one", 40), ("transfer", 30), ("reset", 10), ("snapshot", 5)),
            wall_error_max_ms=12_000,
            switch_weight=2,
        ),
        nodes=(3, 3, 5),
        swarm=False,
        seconds=(14, 24),
    ),
    "jobs-wrong-leader": Profile(
        "like jobs-wrong-clock, but a leader with a wrong clock stays long enough to do harm",
        replace(
            _JOBS,
            faults=(("wall_of_one", 1),),
            gap_us=(1 * SECOND, 5 * SECOND),
            wall_error_max_ms=12_000,
            switch_weight=2,
            new_job_weight=20,
        ),
        swarm=False,
        seconds=(18, 28),
    ),
    "jobs-kill": Profile(
        "scheduled jobs and switches: kills, pauses and drains all the time, with network faults and crashes",
        replace(
            _JOBS,
            faults=(*NET_FAULTS, ("kill", 20), ("power", 8), ("transfer", 10), ("snapshot", 10)),
            fault_us=(50 * MILLISECOND, 5 * SECOND),
            switch_weight=30,
            agents=2,
        ),
        seconds=(18, 28),
    ),
    "jobs-limits": Profile(
        "scheduled jobs that share a limit, which is set, held and opened all the time",
        replace(
            _JOBS,
            job_count=12,
            workers=4,
            faults=(("transfer", 20), ("snapshot", 10)),
            switch_weight=2,
            limited_per_thousand=900,
        ),
        seconds=(18, 28),
    ),
    "jobs-budgets": Profile(
        "scheduled jobs that spend small budgets and wait for approvals, while agents and sidecars die",
        replace(
            _JOBS,
            job_count=10,
            workers=4,
            faults=(("kill", 10), ("transfer", 10), ("snapshot", 10), ("reset", 10)),
            switch_weight=2,
            budgets=True,
        ),
        seconds=(12, 16),
    ),
    "jobs-windows": Profile(
        "jobs with budgets, whose next window starts right after a run is lost",
        replace(
            _JOBS,
            agents=0,
            crash_per_thousand=500,
            faults=(("wall_step_after_loss", 30), ("kill", 10)),
            gap_us=(500 * MILLISECOND, 2 * SECOND),
            switch_weight=0,
            budgets=True,
        ),
        swarm=False,
        seconds=(10, 12),
    ),
    "jobs-overruns": Profile(
        "short runs that spend without a reservation, and so exceed their budgets",
        replace(_JOBS, agents=0, busy=True, job_count=5, faults=(("snapshot", 1),), switch_weight=0, budgets=True),
        nodes=(1,),
        seconds=(6, 8),
    ),
    "jobs-effects": Profile(
        "scheduled jobs with steps and effects in doubt, which operators settle while agents and sidecars die",
        replace(
            _JOBS,
            job_count=10,
            workers=5,
            faults=(("kill", 10), ("transfer", 10), ("snapshot", 10), ("reset", 10)),
            switch_weight=3,
            effects=True,
        ),
        seconds=(12, 16),
    ),
    "jobs-deploys": Profile(
        "jobs that get slots round-robin, on agents that hand their runs over and report outcomes late",
        replace(_JOBS, job_count=12, faults=(("kill", 10), ("snapshot", 10)), effects=True, deploys=True),
        seconds=(12, 16),
    ),
    "jobs-cancels": Profile(
        "jobs with effects, which operators disable and enable, and whose occurrences they cancel",
        replace(_JOBS, faults=(("kill", 10), ("snapshot", 10)), effects=True, cancels=True),
        seconds=(12, 16),
    ),
    "jobs-wakes": Profile(
        "jobs with effects, whose occurrences operators wake in any state, and whose backoff they turn off and on",
        replace(_JOBS, faults=(("kill", 10), ("snapshot", 10)), effects=True, wakes=True),
        seconds=(12, 16),
    ),
    "jobs-groups": Profile(
        "groups of triggers with effects, under switches, crashes and clocks that step back",
        replace(
            _JOBS,
            agents=0,
            busy=True,
            job_count=3,
            workers=3,
            starts_per_second=200,
            occurrences=500,
            faults=(("wall_step_all", 20), ("wall_nudge", 10), ("kill", 5), ("snapshot", 10)),
            switch_weight=30,
            group_weight=200,
            effects=True,
        ),
        nodes=(1,),
        swarm=False,
        seconds=(10, 14),
    ),
    "jobs-busy": Profile(
        "short runs and hasty operators on a single node, so that the time goes into the state machine and its twin",
        replace(
            _JOBS,
            agents=0,
            busy=True,
            job_count=5,
            starts_per_second=200,
            occurrences=500,
            faults=(("kill", 5), ("snapshot", 20)),
            gap_us=(SECOND, 4 * SECOND),
        ),
        nodes=(1,),
        seconds=(18, 28),
    ),
    "workers-sick": Profile(
        "workers block, wait forever, ignore a cancellation, fail at once, return at once or keep dying",
        _SICK_WORKERS,
        nodes=(1, 1, 1, 3),
        seconds=(25, 35),
    ),
    "workers-busy": Profile(
        "a worker fails almost every run, while the other is busy with long runs or fails for a while",
        _BUSY_WORKERS,
        nodes=(1,),
        seconds=(18, 28),
    ),
    "jobs-cut-off": Profile(
        "the fleet is killed while a sidecar is partitioned, and its agent must stop without being notified",
        replace(
            _JOBS,
            job_count=10,
            faults=(("cut_off_and_kill", 1),),
            gap_us=(100 * MILLISECOND, 2 * SECOND),
            switch_weight=0,
        ),
        swarm=False,
        seconds=(18, 28),
    ),
    "client": Profile(
        "the real Python client and the API: leases and jobs, while processes, threads and connections fail",
        replace(
            _JOBS,
            workers=1,
            programs=5,
            job_count=5,
            faults=(*NET_FAULTS, ("kill", 25), ("power", 5), ("transfer", 15), ("snapshot", 5), ("slow_disk", 5)),
        ),
        seconds=(14, 24),
    ),
    "forwarders": Profile(
        "real clients reach their sidecars through forwarders, which die, restart, freeze and close one side",
        replace(
            _CLIENTS,
            route="forwarder",
            program_kind="holding",
            job_count=2,
            faults=(("kill", 10), ("transfer", 10), ("pause", 5)),
        ),
        seconds=(14, 20),
    ),
    "relays": Profile(
        "real clients behind real relays; relays and voters are killed, frozen, stopped gracefully and partitioned",
        replace(
            _CLIENTS,
            route="relay",
            faults=(("isolate", 15), ("one_way", 5), ("pause", 15), ("kill", 15), ("power", 5), ("transfer", 15)),
            gap_us=(500 * MILLISECOND, 4 * SECOND),
        ),
        seconds=(14, 20),
    ),
    "relays-split": Profile(
        "real clients behind real relays, whose voters are replaced by a node that has bootstrapped a second cluster",
        replace(
            _CLIENTS,
            route="relay",
            second_cluster=True,
            program_kind="holding",
            job_count=2,
            faults=(("kill", 10), ("transfer", 10)),
            gap_us=(SECOND, 5 * SECOND),
        ),
        seconds=(14, 20),
    ),
    "client-reconnect": Profile(
        "real clients hold leases while their streams break or stall, and their attaches are slow or unanswered",
        _RECONNECTING,
        seconds=(20, 26),
    ),
    "relays-reconnect": Profile(
        "like client-reconnect, behind relays that are also killed just after a stream breaks",
        replace(_RECONNECTING, route="relay"),
        seconds=(20, 26),
    ),
    "client-queued": Profile(
        "real clients whose operations queue and expire at slow voters, while streams break and leaders change",
        replace(
            _CLIENTS,
            programs=8,
            narrow_window=True,
            faults=(("slow_disks", 20), ("isolate", 10), ("pause", 10), ("kill", 10), ("transfer", 10)),
        ),
        seconds=(14, 20),
    ),
    "client-standby": Profile(
        "real clients whose acknowledgements pass their waits for leases and keys, while streams and leaders change",
        replace(
            _CLIENTS,
            program_kind="standby",
            agents=0,
            job_count=1,
            faults=(("isolate", 10), ("kill", 15), ("transfer", 20), ("snapshot", 5)),
        ),
        seconds=(12, 16),
    ),
    "client-freeze": Profile(
        "real clients that never check run.valid, and freeze when a run arrives or a keepalive has just left",
        replace(_CLIENTS, program_kind="careless", faults=(("transfer", 10), ("pause", 10), ("hold", 10))),
        seconds=(16, 22),
    ),
    "client-busy": Profile(
        "real clients whose handlers block the event loop and leave tasks running, while leaders change",
        replace(_CLIENTS, program_kind="blocking", agents=0, faults=(("transfer", 10),), healthy=True),
        seconds=(12, 16),
    ),
    "client-cut-off": Profile(
        "like jobs-cut-off, but with real clients",
        replace(
            _CLIENTS,
            program_kind="slow",
            agents=0,
            faults=(("cut_off_and_kill", 1),),
            gap_us=(100 * MILLISECOND, SECOND),
            fault_us=(3 * SECOND, 7 * SECOND),
            switch_weight=0,
        ),
        swarm=False,
        seconds=(14, 20),
    ),
    "effects": Profile(
        "the real client's steps and effects under restores, backfills, retries, a full step store and deploys",
        Shape(
            application="effects",
            programs=2,
            step_bytes=7_000,
            faults=(("kill", 20), ("power", 5), ("transfer", 10), ("snapshot", 15), ("isolate", 5), ("pause", 5)),
            gap_us=(SECOND, 4 * SECOND),
            down_us=(5 * MILLISECOND, 400 * MILLISECOND),
            fault_us=(50 * MILLISECOND, 1_200 * MILLISECOND),
            redial_us=(5 * MILLISECOND, 100 * MILLISECOND),
            slow_latency_us=8_000,
            heartbeat_ms=150,
            election_ms=(460, 600),
            wall_skew_ms=100,
        ),
        nodes=(1,) * 9 + (3,),
        seconds=(9, 9),
    ),
    "checkpoints": Profile(
        "leaders store checkpoints, also late and out of order, while nodes fail and elections are killed or retired",
        replace(
            _CORE,
            pollers=5,
            faults=(*NET_FAULTS, *LIFE_FAULTS, ("power", 10), ("power_all", 3), ("transfer", 12), ("snapshot", 8)),
        ),
        nodes=(3, 3, 5),
    ),
    "late-tries": Profile(
        "the abandoned first try of an acquire arrives beside its retry, or after the retry was acknowledged",
        replace(_CORE, retriers=5, faults=(*NET_FAULTS, *LIFE_FAULTS, ("transfer", 12), ("snapshot", 8))),
        nodes=(3, 3, 5),
    ),
    "sick-leaders": Profile(
        "real leaders and standbys that hang, fail or return at once, under pauses, transfers and deploys",
        Shape(
            application="election",
            programs=3,
            faults=(("transfer", 10), ("snapshot", 10)),
            gap_us=(5 * SECOND, 20 * SECOND),
            slow_latency_us=8_000,
            heartbeat_ms=250,
            healthy=True,
        ),
        nodes=(1, 1, 3),
        seconds=(60, 80),
    ),
    "families": Profile(
        "real replicas share families of elections, while they come, go and hang, under partitions and restarts",
        Shape(
            application="families",
            programs=3,
            faults=(*NET_FAULTS, *LIFE_FAULTS, ("power_all", 3), ("transfer", 15), ("snapshot", 15)),
            gap_us=(SECOND, 4 * SECOND),
            fault_us=(200 * MILLISECOND, 4 * SECOND),
            slow_latency_us=20_000,
            heartbeat_ms=250,
            compact_entries=150,
        ),
        nodes=(1, 3, 3, 3),
        seconds=(20, 30),
    ),
    "bad-hosts": Profile(
        "slow and hung syncs, slow lookups and narrow links, with power cuts and lost disks",
        Shape(**_BAD_HOSTS, compact_entries=60, command_bytes=(20, 3_000)),
        nodes=(3, 3, 5),
        seconds=(30, 40),
    ),
    "bad-hosts-core": Profile(
        "like bad-hosts, with sessions, leases and records", replace(_CORE, **_BAD_HOSTS), seconds=(20, 30)
    ),
    "slow-hosts": Profile(
        "real clients keep their sessions and leaders on slow disks, and a lone slow Raft leader is replaced",
        Shape(application="slow-hosts", programs=3, slow_latency_us=15_000),
        nodes=(3, 3, 5),
    ),
    "final-answers": Profile(
        "tries of unary calls that arrive after a final answer, or overlap it, at any voter and across restarts",
        Shape(
            application="final-answers",
            programs=8,
            faults=(
                *NET_FAULTS,
                *LIFE_FAULTS,
                ("power_all", 5),
                ("slow_disks", 20),
                ("transfer", 25),
                ("snapshot", 15),
            ),
            gap_us=(500 * MILLISECOND, 2 * SECOND),
            compact_entries=100,
        ),
        nodes=(1, 3, 3, 3, 5),
        seconds=(10, 14),
    ),
    "upgrade": Profile(
        "the previous feature level's release beside the current code: hosts are upgraded and rolled back under load",
        _UPGRADE,
        seconds=(14, 24),
    ),
    "members-upgrade": Profile(
        "members are added, promoted and removed while hosts are upgraded by one feature level and rolled back",
        replace(
            _CORE,
            founders=3,
            release=LATEST_OF_LOWER_LEVEL,
            upgrade_after_ms=200,
            agents=0,
            faults=(*NET_FAULTS, *LIFE_FAULTS, ("power", 10), ("transfer", 10), ("snapshot", 10)),
            **_QUICK,
        ),
        nodes=(4, 5),
        seconds=(8, 11),
    ),
    "old-data": Profile(
        "a cluster of any release from 0.2.0 crashes under load; a majority starts the current code, then the rest",
        replace(
            _UPGRADE,
            stops_to_upgrade=True,
            faults=(*NET_FAULTS, *LIFE_FAULTS, ("power", 15), ("transfer", 15), ("snapshot", 20)),
        ),
        nodes=(1, 3, 3, 3, 3, 5),
        seconds=(24, 30),
        releases=tuple(RELEASES)[1:],
    ),
    "sealed": Profile(
        "plain keys that expire, are repeated, listed and backed up, while databases are slow, killed and copied",
        _SEALED,
        nodes=(1, 3, 3, 3, 3, 3, 5),
        seconds=(8, 11),
    ),
    "sealed-damage": Profile(
        "like sealed, while rows become unreadable or vanish, and their nodes heal from the leader",
        replace(
            _SEALED,
            faults=(
                *_DATABASE_FAULTS,
                ("damage_row", 50),
                ("lose_row", 50),
                ("transfer", 10),
                *NET_FAULTS[:3],
                ("kill", 10),
            ),
        ),
        swarm=False,
        seconds=(8, 11),
    ),
    "sealed-restore": Profile(
        "like sealed, in a cluster that starts from a backup with sealed rows",
        replace(_SEALED, recovery="restore"),
        seconds=(5, 7),
    ),
    "sealed-upgrade": Profile(
        "like sealed, in a cluster that is upgraded and then seals the keys that it has",
        replace(_SEALED, release=_LAST_WITHOUT_SEALED_ROWS, upgrade_after_ms=600),
        seconds=(11, 14),
    ),
    "quiet": Profile("no faults", Shape(), swarm=False, seconds=(6, 8)),
}
if LATEST != LATEST_OF_LOWER_LEVEL:
    PROFILES["upgrade-same-level"] = Profile(
        "like upgrade, but from the latest release, which has the feature level of the current code",
        replace(_UPGRADE, release=LATEST),
        seconds=(14, 24),
    )
