"""The file in which the workers of all processes record their events, and the timing that they share."""

from __future__ import annotations

from pathlib import Path
from typing import TextIO

TTL_MS = 15_000
KEEPALIVE_S = 1.25  # of a Python or TypeScript worker with the default settings
SERVING = "serving"
STARTED = "started"
FINISHED = "finished"
CONFIRMED = "confirmed"
LOST = "lost"
MOVED = "moved"


def note(notes: TextIO, what: str, who: str, milliseconds: float = 0.0) -> None:
    notes.write(f"{what} {who} {milliseconds:.1f}\n")


class Events:
    """Reads the file as it grows. ``of`` holds the name and the duration of each event, by kind."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._of: dict[str, list[tuple[str, float]]] = {}

    def of(self, what: str) -> list[tuple[str, float]]:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            *lines, _ = file.read().split(b"\n")
        for line in lines:
            self._offset += len(line) + 1
            kind, who, milliseconds = line.decode().split()
            self._of.setdefault(kind, []).append((who, float(milliseconds)))
        return self._of.setdefault(what, [])
