"""Mutants of the rule by which a voter recognises an outdated disk. Each removes one clause."""

from __future__ import annotations

from unittest import mock

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.consensus.messages import Reminder, VotingStatus
from sidecar.consensus.node import Node
from sidecar.consensus.ports import NO_START
from sidecar.consensus.progress import Progress
from sidecar.consensus.starts import Starts


def ignore_reminders() -> Patches:
    """Remove the whole rule, which would otherwise hide the mutant of another defence against lost data."""
    yield Starts, "lacks_start", lambda self, peer, reminder: False
    yield Starts, "lacks_entry", lambda self, reminder: False


@register_mutant("wrong-disks-idle", breaks="copy-takes-part")
def vote_with_an_old_disk() -> Patches:
    """Let a disk keep its vote, although a peer remembers a start that it lacks."""
    yield Starts, "lacks_start", lambda self, peer, reminder: False


@register_mutant("wrong-disks", breaks="copy-takes-part", seeds_max=200)
def vote_with_a_copy_of_a_running_node() -> Patches:
    """Let a disk keep its vote, although its leader holds an acknowledgement that it lacks."""
    yield Starts, "lacks_entry", lambda self, reminder: False


@register_mutant("wrong-disks-idle", breaks="copy-takes-part", seeds_max=200)
def let_a_copy_pass_after_a_restart() -> Patches:
    """Trust a disk that was last opened after the start that a peer remembers, as a copy is once it has restarted."""
    lacks_start = Starts.lacks_start

    def unless_opened_since(self: Starts, peer: str, reminder: Reminder) -> bool:
        is_older: bool = self._store.continues < reminder.start[1]  # type: ignore[attr-defined]
        return is_older and lacks_start(self, peer, reminder)

    yield Starts, "lacks_start", unless_opened_since


@register_mutant("wrong-disks-idle", breaks="intact-condemned", seeds_max=200)
def admit_without_covering_earlier_starts() -> Patches:
    """Hold the starts of earlier disks against a disk that was admitted since."""
    yield Starts, "lacks_start", lambda self, peer, reminder: self.record.told.get(peer, NO_START) < reminder.start


@register_mutant("wrong-disks-idle", breaks="intact-condemned", seeds_max=200)
def report_a_start_that_promised_nothing() -> Patches:
    """Let a start outdate the node's other disks before it has voted or acknowledged."""
    report = Starts.report
    yield Starts, "report", lambda self, promises: report(self, promises=True)


@register_mutant("wrong-disks-idle", breaks="intact-condemned")
def reject_a_disk_that_was_mounted_late() -> Patches:
    """Let the handshake judge every disk by the last start that it has met, even one on an empty directory."""
    yield Node, "can_remind", lambda self, peer: False


@register_mutant("wrong-disks", breaks="not-healed", seeds_max=200)
def trust_the_progress_of_a_rolled_back_node() -> Patches:
    """Keep a voter's ``match`` when it reconnects, so that the leader never resends what an older copy lacks."""
    on_connected = Progress.on_connected

    def keep_match(self: Progress, now_s: float) -> None:
        forget = (lambda: None) if self.standing is VotingStatus.VOTER else self._forget_store
        with mock.patch.object(self, "_forget_store", forget):
            on_connected(self, now_s)

    yield Progress, "on_connected", keep_match
    yield from ignore_reminders()
