"""The truth about a data directory: which of its node's votes and acknowledgements it holds. Only checkers read it."""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass
class Promises:
    """Everything that one node has promised, on any directory. A start is identified by ``Host.life``."""

    counts: dict[int, int] = field(default_factory=dict)  # start -> the number of different promises in it
    term: int = 0  # the latest term in which the node took part
    last_entry: tuple[int, int] = (0, 0)  # the term and index of the latest entry that it held then


@dataclass
class Memory:
    """One directory's knowledge of its node's promises, and of its peers'."""

    promises: Promises = field(default_factory=Promises)  # shared by all directories of the node
    counts: dict[int, int] = field(default_factory=dict)  # the part of ``promises.counts`` that this directory holds
    witnessed: dict[str, int] = field(default_factory=dict)  # peer -> the last start in which it promised something
    exposed_by: str = ""  # a peer that has met this directory, and knew of a promise that it lacks

    def is_intact(self) -> bool:
        return all(self.counts.get(start) == count for start, count in self.promises.counts.items())

    def add_promise(self, start: int) -> None:
        self.counts[start] = self.promises.counts[start] = self.counts[start] + 1

    def regain_vote(self, *, admitted: bool) -> None:
        """Record an admission, which makes up for all earlier promises, or a bootstrap, which does not."""
        if admitted:
            self.counts |= self.promises.counts
        self.exposed_by = ""

    def copy(self) -> Memory:
        return replace(self, counts=dict(self.counts), witnessed=dict(self.witnessed))
