"""Health reports (vitals) that the nodes exchange, so that any node can show the status of the whole cluster.

Reports are sent every few seconds, outside the Raft log. They also feed the diagnosis in lost_majority.py,
the verdict in member_health.py, and the alert in certificates.py.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from pathlib import Path, PurePosixPath
from typing import NamedTuple, Protocol

import msgspec

from sidecar.consensus.ports import Clock

REPORT_S = 2.0
NOTES_MAX = 50
# Maximum length of each text in a report, and maximum number of warnings. They keep a report within one message.
TEXT_MAX = 300
WARNINGS_MAX = 10


class Vitals(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """One node's health report. It is encoded as an array, so add new fields at the end."""

    not_ready: str = ""
    warnings: tuple[str, ...] = ()
    uptime_ms: int = 0
    write_ms: int = 0  # duration of a write to the node's disk
    disk_free_bytes: int = 0
    disk_total_bytes: int = 0
    memory_bytes: int = 0
    memory_max_bytes: int = 0
    certificate_ends_wall_ms: int = 0
    clock_offsets_ms: dict[str, int] = {}  # offset of each peer's clock; only the leader measures these
    began_empty: bool = False
    # The input and the result of lost_majority.py.
    awaits_admission: bool = False
    roster_index: int = 0
    lost_voters: tuple[str, ...] = ()
    # The wall time at which the "certificate" and the "CA" expire, if that is soon or past. None means unknown.
    expiring: dict[str, int] | None = None
    is_stuck: bool = False  # The node cannot catch up, or its consensus loop has stalled, usually in a disk write.
    host_warnings_start: int = 0  # From this index on, ``warnings`` are those of host_warnings.py.
    address: str = ""  # the node's own entry in its ``peers``
    data_bytes: int = 0  # the size of its log, snapshots and sealed rows; 0 if it is unknown
    memory_needed_bytes: int = 0  # for a restart; 0 if it is unknown


class PeerReport(NamedTuple):
    vitals: Vitals
    wall_ms: int

    @property
    def started_wall_ms(self) -> int:
        """The peer's start time on the receiving node's clock, rounded to a second. 0 if it is unknown."""
        if not self.vitals.uptime_ms:
            return 0
        started_ms = self.wall_ms - self.vitals.uptime_ms
        return round(started_ms / 1000) * 1000


class ClusterEvent(NamedTuple):
    """A cluster event, such as a leader change, as this node observed it."""

    wall_ms: int
    text: str
    outage: bool = False


class Status(Protocol):
    @property
    def leader(self) -> str | None: ...
    @property
    def peers(self) -> Mapping[str, tuple[bool, int, int]]: ...


class VitalsNode(Protocol):
    on_broadcast: Callable[[str, bytes], None]

    def status(self) -> Status: ...
    def broadcast(self, payload: bytes) -> None: ...


class VitalsDuty:
    def __init__(self, node: VitalsNode, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        node.on_broadcast = self._receive
        # The latest report from each peer.
        self.reports: dict[str, PeerReport] = {}
        # How long this node has listened in vain for each connected peer's next report.
        self.silent_s: dict[str, float] = {}
        self._polled_s = clock.monotonic_s()
        self.notes: deque[ClusterEvent] = deque(maxlen=NOTES_MAX)
        self.own: Callable[[], Vitals] = Vitals
        self.sent = Vitals()  # this node's latest report
        self._leader = ""
        self._connected: dict[str, bool] = {}

    def attach(self, schedule: Callable[[float], None]) -> None:
        self._schedule = schedule
        self.poll()

    def poll(self) -> None:
        self._schedule(self._clock.monotonic_s() + REPORT_S)
        self._record_changes()
        self.sent = self.own()
        self._count_silence()
        self._node.broadcast(msgspec.msgpack.encode(self.sent))

    def _count_silence(self) -> None:
        """Add the time since the last poll. A node that was frozen itself must not blame its peers for that."""
        now_s = self._clock.monotonic_s()
        listened_s = min(now_s - self._polled_s, REPORT_S)
        self._polled_s = now_s
        self.silent_s = {
            peer: self.silent_s[peer] + listened_s if peer in self.silent_s else 0.0
            for peer, (connected, _, _) in self._node.status().peers.items()
            if connected
        }

    def _receive(self, peer: str, payload: bytes) -> None:
        self.silent_s.pop(peer, None)
        try:
            self.reports[peer] = PeerReport(msgspec.msgpack.decode(payload, type=Vitals), self._clock.wall_ms())
        except msgspec.MsgspecError:
            # Forget the peer's previous report, because the peer now runs a release whose reports this node cannot
            # decode.
            self.reports.pop(peer, None)

    def _record_changes(self) -> None:
        """Note a new leader, and each peer that has disconnected or reconnected since the last poll."""
        status = self._node.status()
        if status.leader and status.leader != self._leader:
            self._note(f"{status.leader} became the leader")
            self._leader = status.leader
        for peer, (connected, _, _) in status.peers.items():
            was_connected = self._connected.get(peer, connected)  # A peer's first state is not a change.
            if connected != was_connected:
                self._note(f"{peer} is {'back' if connected else 'unreachable'}", outage=not connected)
            self._connected[peer] = connected

    def _note(self, text: str, *, outage: bool = False) -> None:
        self.notes.append(ClusterEvent(self._clock.wall_ms(), text, outage))


def memory_bytes() -> tuple[int, int]:
    """Return this process's memory use and its memory limit, or (0, 0) if they cannot be read."""
    try:
        page = os.sysconf("SC_PAGE_SIZE")
        used = int(Path("/proc/self/statm").read_text().split()[1]) * page
        machine = os.sysconf("SC_PHYS_PAGES") * page
    except (OSError, ValueError):
        return 0, 0
    return used, min([machine, *cgroup_bounds()])


def cgroup_bounds(groups: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its ancestors. A container may see only the root."""
    try:
        lines = groups.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers == "":  # cgroup v2
            top = root
            names = ["memory.max", "memory.high"]  # Above the second, the kernel throttles the process.
        elif controllers == "memory":  # cgroup v1
            top = root / "memory"
            names = ["memory.limit_in_bytes"]
        else:
            continue
        inner = PurePosixPath(path.lstrip("/"))
        for group, name in product((inner, *inner.parents), names):
            with contextlib.suppress(OSError, ValueError):  # the file contains "max" if there is no limit
                yield int((top / group / name).read_text())
