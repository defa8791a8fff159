"""The leader function of both products, and the file in which all replicas record their terms.

All processes append to one file. A term's start is written after it has won, and its end before it releases the name,
so the order of the lines proves whether two terms overlapped, whatever the clock does.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path

PREFIX = "connector:"
HEARTBEAT_S = 20
STARTED = "started"
ENDED = "ended"
KILLED = "killed"


def list_names(elections: int) -> list[str]:
    return [f"{PREFIX}{number}" for number in range(elections)]


class Recorder:
    """Appends the events of one replica, each with a single system call."""

    def __init__(self, path: Path, replica: str) -> None:
        self._file = path.open("ab", buffering=0)
        self._replica = replica

    def record(self, event: str, name: str = "-") -> None:
        self._file.write(f"{event} {self._replica} {name} {time.time():.6f}\n".encode())

    def close(self) -> None:
        self._file.close()

    async def lead(self, name: str, checkpoint: bytes | None, heartbeat: Callable[[], object]) -> None:
        """Run one term, until it is cancelled. A real poller would continue from ``checkpoint``."""
        self.record(STARTED, name)
        try:
            while True:
                await asyncio.sleep(HEARTBEAT_S)
                heartbeat()
        finally:
            self.record(ENDED, name)


class Terms:
    """The leaders according to the file, as of the latest call of ``read``. All times are wall times."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self.path = path
        self.leaders: dict[str, str] = {}  # by name
        self.shares: Counter[str] = Counter()  # by replica
        self.gaps_s: list[float] = []  # from the end of a term to the start of the next, in the order of the starts
        self.orphans: dict[str, list[str]] = {}  # the names that each killed replica led
        self.changes = 0
        self.starts_s: dict[str, list[float]] = {}  # by name
        self.latest_s: dict[tuple[str, str], float] = {}  # the time of each other event, by event and replica
        self._ended_s: dict[str, float] = {}
        self._overlaps: list[str] = []
        self._offset = 0

    def read(self) -> None:
        with self.path.open("rb") as file:
            file.seek(self._offset)
            *lines, _ = file.read().split(b"\n")
        for line in lines:
            self._offset += len(line) + 1
            event, replica, name, at_s = line.decode().split()
            self._apply(event, replica, name, float(at_s))

    def _apply(self, event: str, replica: str, name: str, at_s: float) -> None:
        if (KILLED, replica) in self.latest_s:
            return  # The process wrote this line while the signal was on its way.
        if event == STARTED:
            self._start(replica, name, at_s)
        elif event == ENDED:
            self._end(replica, name, at_s)
        else:
            self.latest_s[event, replica] = at_s
            if event == KILLED:
                self.orphans[replica] = self.list_led(replica)
                for each in self.orphans[replica]:
                    self._end(replica, each, at_s)

    def _start(self, replica: str, name: str, at_s: float) -> None:
        if other := self.leaders.get(name):
            self._overlaps.append(f"{name} by {other} and {replica}")
            self._end(other, name, at_s)
        if name in self._ended_s:
            self.gaps_s.append(at_s - self._ended_s[name])
        self.leaders[name] = replica
        self.shares[replica] += 1
        self.starts_s.setdefault(name, []).append(at_s)
        self.changes += 1

    def _end(self, replica: str, name: str, at_s: float) -> None:
        if self.leaders.get(name) == replica:
            del self.leaders[name]
            self.shares[replica] -= 1
            self._ended_s[name] = at_s
            self.changes += 1

    def list_led(self, replica: str) -> list[str]:
        return [name for name, leader in self.leaders.items() if leader == replica]

    def find_led_s(self, names: Iterable[str], since_s: float) -> float:
        """Return the time by which each name had started a term after ``since_s``, or infinity if one has not."""
        return max(next((at_s for at_s in self.starts_s.get(name, ()) if at_s > since_s), math.inf) for name in names)

    def find_faults(self, elections: int) -> list[str]:
        never = [name for name in list_names(elections) if name not in self.starts_s]
        found = {"led by two replicas at once": self._overlaps, "never led": never}
        return [f"{len(names):,} {fault}, such as {names[0]}" for fault, names in found.items() if names]
