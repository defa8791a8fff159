"""The contents of a simulated log store."""

from __future__ import annotations

from sidecar.consensus.ports import Entry, Origin, SnapshotMeta, StartRecord

Operation = tuple[str, object]


class LogImage:
    """A copy of a log store's contents: either its current view in memory or its durable state."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.bytes = 0
        self.term = 0
        self.vote: str | None = None
        self.commit_index = 0
        self.snapshot: SnapshotMeta | None = None
        self.amnesiac_term: int | None = None
        self.origin: Origin | None = None
        self.incarnation = 0
        self.starts = StartRecord()
        self.created = False
        self.met: dict[str, int] = {}  # each peer's incarnation at its last connection

    def copy(self) -> LogImage:
        clone = LogImage()
        clone.__dict__.update(self.__dict__)
        clone.entries = list(self.entries)
        return clone

    def apply(self, operation: Operation) -> None:
        kind, value = operation
        if kind == "append":
            assert isinstance(value, Entry)
            self.entries.append(value)
            self.bytes += len(value.command)
        elif kind == "truncate_from":
            assert isinstance(value, int)
            self.bytes -= sum(len(entry.command) for entry in self.entries[value:])
            del self.entries[value:]
        elif kind == "truncate_to":
            assert isinstance(value, int)
            self.bytes -= sum(len(entry.command) for entry in self.entries[:value])
            del self.entries[:value]
        elif kind == "reset":
            assert isinstance(value, list)
            self.entries = list(value)
            self.bytes = sum(len(entry.command) for entry in self.entries)
        elif kind == "term":
            assert isinstance(value, tuple)
            self.term, self.vote = value
        else:
            setattr(self, kind, value)

    def term_at(self, index: int) -> int | None:
        position = index - self.entries[0].index if self.entries else -1
        return self.entries[position].term if 0 <= position < len(self.entries) else None

    def covers(self, index: int, term: int) -> bool:
        """Return whether the committed entry (index, term) is in this log or in its snapshot."""
        if not self.entries:
            return False
        first = self.entries[0].index
        if index < first:
            return True
        position = index - first
        return position < len(self.entries) and self.entries[position].term == term
