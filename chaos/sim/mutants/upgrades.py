"""Mutants of feature levels, which show only while releases are mixed."""

from __future__ import annotations

from unittest import mock

from msgspec.structs import replace

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.consensus.node import Node
from sidecar.consensus.versions import Versions
from sidecar.core.kernel import snapshot
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import LEVEL
from sidecar.proposer import proposer


@register_mutant("upgrade", breaks="digest")
def change_a_rule_before_all_know_it() -> Patches:
    """Let an upgraded node apply the new rules immediately, while other nodes still apply the old rules."""
    yield Context, "level", LEVEL
    yield Context, "has", lambda self, feature: True


@register_mutant("upgrade", breaks="digest")
def write_a_new_field_too_early() -> Patches:
    """Store fields that belong to a higher feature level than the cluster's, even if they hold default values."""
    yield snapshot, "omit_added_defaults", lambda value: value
    yield snapshot, "has_added_fields", lambda kind: False


@register_mutant("upgrade-first", breaks="code-crash")
def propose_what_some_do_not_know() -> Patches:
    """Propose a command that needs a higher feature level than the cluster has."""
    yield proposer, "level_of", lambda command: 1


@register_mutant("upgrade-first", breaks="code-crash")
def take_silence_for_the_own_level() -> Patches:
    """Assume the latest feature level for a voter that reports none, so that the cluster's level rises too early."""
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
