"""Mutants of nodes that catch up, have lost their disk or were restored. Each removes the fix of a real bug."""

from __future__ import annotations

from unittest import mock

from chaos.sim.mutants.registry import Patches, register_mutant
from chaos.sim.mutants.wrong_disks import ignore_reminders
from sidecar.consensus import backup
from sidecar.consensus.node import Node
from sidecar.consensus.ports import Introduction
from sidecar.consensus.progress import Progress
from sidecar.consensus.raft import Raft


@register_mutant("restore", breaks="two-holders")
def vote_right_after_a_restore() -> Patches:
    """Make a restored node a voter at once, although the cluster may have moved on since the backup."""
    yield backup, "mark_restored", lambda store, origin: None
    yield from ignore_reminders()


@register_mutant("lost-bootstrap", breaks="two-holders")
def bootstrap_without_listening() -> Patches:
    """Let a node that knows no other member accept no calls, so that it bootstraps again after it has lost its disk."""
    introduced = Node.peer_introduced

    def listen_only_with_peers(self: Node, peer: str, about: Introduction) -> str:
        return introduced(self, peer, about) if self.contacts().addresses else "the peer port is closed"

    yield Node, "peer_introduced", listen_only_with_peers


@register_mutant("wipe-twice", breaks="no-convergence")
def trust_the_progress_of_an_emptied_node() -> Patches:
    """Keep what an empty node has acknowledged when it reconnects, although it may have lost its disk again."""
    on_connected = Progress.on_connected

    def keep_progress(self: Progress, now_s: float) -> None:
        with mock.patch.object(self, "_forget_store", lambda: None):
            on_connected(self, now_s)

    yield Progress, "on_connected", keep_progress


@register_mutant("cut-transfers", breaks="unready")
def wait_for_the_rest_of_a_snapshot() -> Patches:
    """Keep an unfinished snapshot whose leader has died, although the next leader has sent the entries."""
    yield Raft, "abandon_useless_transfer", lambda self: None
