"""Cluster membership. A *roster* lists the members: the voters, and the *learners*, which only replicate the log.

Until the first membership change, the roster comes from the settings and is not stored in the log or in snapshots. Each
change is a log entry that holds the complete new roster. changes.py decides when a leader appends one.

1. A node uses the latest roster in its log, committed or not. If that entry is truncated, the previous roster applies
   again.
2. A snapshot starts with the roster that applied at its last entry.
3. Only voters campaign, and only voters count towards a majority. A learner still responds to vote requests, because
   the candidate may already know that the learner was promoted.
4. A node stays connected to the members of its latest committed roster and of all later rosters. It also accepts any
   node with a later roster, because that node may now be the leader.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from sidecar.consensus.history import identities_differ
from sidecar.consensus.messages import TYPE_ROSTER, Roster, roster_in
from sidecar.consensus.ports import Entry, Introduction

# The prefix of a snapshot payload that starts with a roster. No msgpack value starts with byte 0xc1, so the prefix
# cannot be mistaken for application state.
_MARK = b"\xc1roster"
_LENGTH_BYTES = 4


class Contacts(msgspec.Struct, frozen=True):
    """The peers that a node's transport dials and accepts."""

    addresses: Mapping[str, str]  # addresses of the other nodes, by id
    founders: tuple[str, ...]
    index: int = 0  # log index of the latest roster
    committed_index: int = 0  # log index of the latest roster that is known to be committed
    identity: str = ""  # the cluster's identity; empty if this node knows none

    def admits(self, peer: str, about: Introduction) -> bool:
        """Return True if ``peer`` may connect: it is a known member, or it has a later roster (rule 4)."""
        if identities_differ(self.identity, about.identity):
            return False
        return peer in self.addresses or about.roster_index > self.committed_index


class Rosters:
    """The rosters in one node's snapshot and log, oldest first."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """Start with the initial roster, built from ``addresses``: every node in the settings, including this one."""
        names = tuple(sorted(addresses))
        self._configured = Roster(0, dict(addresses), names, names)
        self._all = [self._configured]

    @property
    def last(self) -> Roster:
        return self._all[-1]

    def at(self, index: int) -> Roster:
        """Return the roster that applied right after entry ``index``."""
        for roster in reversed(self._all):
            if roster.index <= index:
                return roster
        return self._all[0]

    def load(self, of_snapshot: Roster | None, later: Iterable[Entry]) -> None:
        """Rebuild the list from the snapshot's roster, if it has one, and the log entries after the snapshot."""
        self._all = [of_snapshot or self._configured]
        for entry in later:
            self.on_append(entry.command)

    def on_append(self, command: bytes) -> None:
        if command[0] == TYPE_ROSTER:
            self._all.append(roster_in(command))

    def truncate_from(self, index: int) -> None:
        while self.last.index >= index:
            self._all.pop()

    def contacts(self, node_id: str, commit_index: int, identity: str = "") -> Contacts:
        """Return the other members of the latest committed roster and of all later rosters (rule 4)."""
        committed = self.at(commit_index)
        addresses: dict[str, str] = {}
        for roster in self._all:
            if roster.index >= committed.index:
                addresses.update(roster.addresses)
        addresses.pop(node_id, None)
        return Contacts(addresses, self.last.founders, self.last.index, committed.index, identity)


def encode_roster(roster: Roster) -> bytes:
    return bytes([TYPE_ROSTER]) + msgspec.msgpack.encode(roster)


def with_roster(roster: Roster, state: Sequence[bytes]) -> Sequence[bytes]:
    """Return a snapshot payload that holds ``state``. If the membership has ever changed, the roster comes first."""
    if not roster.index:
        return state
    entry = encode_roster(roster)
    return [_MARK + len(entry).to_bytes(_LENGTH_BYTES) + entry, *state]


def split_roster(payload: bytes | memoryview) -> tuple[Roster | None, bytes | memoryview]:
    """Split a snapshot payload into its roster (None if the membership never changed) and the application state."""
    if payload[: len(_MARK)] != _MARK:
        return None, payload
    start = len(_MARK) + _LENGTH_BYTES
    stop = start + int.from_bytes(payload[len(_MARK) : start])
    return roster_in(bytes(payload[start:stop])), payload[stop:]
