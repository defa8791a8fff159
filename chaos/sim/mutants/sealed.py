"""Mutants of sealed rows. Most change the order of a write to the database and of what depends on it."""

from __future__ import annotations

from typing import Any
from unittest import mock

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.consensus.compaction import Compaction
from sidecar.consensus.ports import Entry
from sidecar.consensus.raft import IncomingSnapshot
from sidecar.consensus.sealed import copies, scrub
from sidecar.consensus.sealed.copies import Copies
from sidecar.consensus.sealed.keeper import Keeper
from sidecar.core.kernel.sealed import SealedRows

# ---- reads and writes ------------------------------------------------------------------------------------------------


@register_mutant("sealed", breaks="key-looks-new digest")
def take_an_unfetched_key_for_new() -> Patches:
    """Apply an entry without reading its keys from the database."""
    yield SealedRows, "is_known", lambda self, key: True


@register_mutant("sealed", breaks="key-looks-new digest")
def keep_a_read_that_a_write_has_outdated() -> Patches:
    """Keep what a read has found for a key, although the database has since received a row for it."""
    note_written = SealedRows.note_written

    def without_update(self: SealedRows, serial: int) -> None:
        with mock.patch.object(self, "remember", lambda key, row: None):
            note_written(self, serial)

    yield SealedRows, "note_written", without_update


@register_mutant("sealed", breaks="ledger")
def free_rows_before_they_are_durable() -> Patches:
    """Count rows as written as soon as their write starts."""
    list_unwritten = SealedRows.list_unwritten

    def list_and_free(self: SealedRows, rows_max: int, bytes_max: int) -> Any:
        rows = list_unwritten(self, rows_max, bytes_max)
        if rows and self.written:  # The first write also creates the database.
            self.note_written(rows[-1].serial)
        return rows

    yield SealedRows, "list_unwritten", list_and_free


@register_mutant("sealed", breaks="false-damage")
def keep_rows_beyond_the_snapshot() -> Patches:
    """Start on a database that is ahead of the snapshot without discarding its later rows."""
    init = Keeper.__init__

    def without_leftovers(self: Keeper, *arguments: Any, **options: Any) -> None:
        init(self, *arguments, **options)
        self._has_leftovers = False

    yield Keeper, "__init__", without_leftovers


# ---- deletions -------------------------------------------------------------------------------------------------------


@register_mutant("sealed", breaks="ledger")
def purge_before_the_snapshot_is_durable() -> Patches:
    """Delete the rows that a new snapshot no longer needs, before the log store has durably recorded it."""
    on_written = Compaction._on_written

    def purge_at_once(self: Compaction, *arguments: Any) -> None:
        on_written(self, *arguments)
        self._keeper._purge_due = self._keeper.stored

    yield Compaction, "_on_written", purge_at_once


@register_mutant("sealed", breaks="false-damage stored-result")
def purge_despite_a_loan() -> Patches:
    """Delete rows that a scrub, a backup or a listing still reads."""
    yield Keeper, "_find_purgeable", lambda self: self._purge_due


@register_mutant("sealed-damage", breaks="ledger")
def delete_the_old_database_too_early() -> Patches:
    """Delete the replaced database before the log store has durably named the new one."""
    switch_to = Keeper.switch_to

    def switch_and_delete(self: Keeper, *arguments: Any) -> None:
        switch_to(self, *arguments)
        while self._obsolete:
            self.run(self._obsolete.pop().delete, lambda _: None)

    yield Keeper, "switch_to", switch_and_delete


# ---- copies ----------------------------------------------------------------------------------------------------------


@register_mutant("sealed", breaks="ledger")
def install_a_snapshot_without_its_rows() -> Patches:
    """Install the leader's snapshot as soon as its file has arrived."""
    init = IncomingSnapshot.__init__
    yield IncomingSnapshot, "__init__", lambda self, meta, has_rows=False: init(self, meta)


@register_mutant("sealed-damage", breaks="ledger")
def trust_a_copy_unchecked() -> Patches:
    """Install a copy of the leader's rows without comparing it with the ledger."""
    yield copies, "walk_index", lambda database, moment: ()


@register_mutant("sealed-damage", breaks="leak")
def keep_an_abandoned_copy() -> Patches:
    """Leave the database of a failed or useless copy on the disk."""
    yield Copies, "discard", lambda self, copy: None


# ---- damage ----------------------------------------------------------------------------------------------------------


@register_mutant("sealed-damage", breaks="damaged-serves")
def apply_despite_damage() -> Patches:
    """Let a node that has found damage go on applying entries."""
    may_apply = Keeper._may_apply

    def ignore_damage(self: Keeper, entry: Entry) -> bool:
        with mock.patch.object(self._raft, "damage", ""):
            return may_apply(self, entry)

    yield Keeper, "_may_apply", ignore_damage


@register_mutant("sealed-damage", breaks="leak")
def scrub_without_the_ledger() -> Patches:
    """Read every row in a scrub, but never compare the totals with the ledger, so that a lost row stays lost."""
    yield scrub, "_compare", lambda database, part, totals, moment: None
