"""Mutants that decide from derived data which a snapshot does not reproduce. Each removes the fix of a real bug."""

from __future__ import annotations

from collections.abc import Container
from unittest import mock

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.jobs.occurrence_table import JobIndex, OccurrenceTable
from sidecar.core.jobs.sweeps import Group, Sweep


@register_mutant("jobs-busy", breaks="restart")
def sweep_without_a_mark() -> Patches:
    """Do not recheck a job whose rows go into sweeps, so that a retry stays stuck when a drain replaces a pause."""
    sweeps_for = OccurrenceTable._sweeps_for

    def without_mark(self: OccurrenceTable, index: JobIndex, groups: Container[Group]) -> list[Sweep]:
        with mock.patch.object(self, "changed", {}):
            return sweeps_for(self, index, groups)

    yield OccurrenceTable, "_sweeps_for", without_mark


@register_mutant("jobs-busy", breaks="restart")
def trim_in_order_of_arrival() -> Patches:
    """Trim the outcomes of a history in the order in which this process first saw them."""
    yield OccurrenceTable, "_outcomes_to_trim", lambda self, index: list(index.counted)
