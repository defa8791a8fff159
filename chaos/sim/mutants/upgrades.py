"""Mutants of feature levels, which show only beside an older release or on its data."""

from __future__ import annotations

from typing import Any
from unittest import mock

from msgspec.structs import replace

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.consensus.handshake import Handshake
from sidecar.consensus.node import Node
from sidecar.consensus.versions import Versions
from sidecar.core.kernel import snapshot
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import LEVEL
from sidecar.proposer import Proposer, proposer


@register_mutant("old-data", breaks="digest")
def replay_old_entries_by_new_rules() -> Patches:
    """Let an upgraded node apply every entry by the latest rules, whatever the cluster's feature level."""
    yield Context, "level", LEVEL
    yield Context, "has", lambda self, feature: True


@register_mutant("upgrade", breaks="digest")
def write_a_new_field_too_early() -> Patches:
    """Store fields that belong to a higher feature level than the cluster's, even if they hold default values."""
    yield snapshot, "omit_added_defaults", lambda value: value
    yield snapshot, "has_added_fields", lambda kind: False


@register_mutant("upgrade", breaks="digest")
def propose_what_some_do_not_know() -> Patches:
    """Propose a command that needs a higher feature level than the cluster has."""
    yield proposer, "level_of", lambda command: 1


@register_mutant("old-data", breaks="not-served")
def wait_for_absent_voters() -> Patches:
    """Raise old data to the oldest served level only while all voters are connected."""
    must_raise = Proposer._must_raise

    def with_all_voters(self: Any) -> bool:
        return must_raise(self) and all(connected for connected, _, _ in self._node.status().peers.values())

    yield Proposer, "_must_raise", with_all_voters


@register_mutant("old-data", breaks="code-crash")
def admit_an_old_peer() -> Patches:
    """Accept a peer below the oldest served level, which then gets entries that it cannot apply."""
    yield Handshake, "_check_level", lambda self, hello: None


@register_mutant("upgrade", breaks="level-too-early")
def take_every_peer_for_upgraded() -> Patches:
    """Assume the latest feature level for every voter, so that the cluster's level rises too early."""
    record_peer = Versions.record_peer
    yield Versions, "record_peer", lambda self, peer, about: record_peer(self, peer, replace(about, level=LEVEL))


@register_mutant("members-upgrade", breaks="level-too-early")
def raise_the_level_without_the_learners() -> Patches:
    """Count only the voters for the common feature level, although learners apply the same log."""
    announce = Node._announce_members

    def announce_voters(self: Node) -> None:
        with mock.patch.object(self._raft, "peers", lambda: sorted(self._raft.members)):
            announce(self)

    yield Node, "_announce_members", announce_voters
