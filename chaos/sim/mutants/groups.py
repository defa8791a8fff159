"""Mutants of the order within groups of triggers."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.jobs import occurrences
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.ends import RunEnds
from sidecar.core.jobs.trigger_groups import GroupQueues, stops_group


@register_mutant("jobs-groups", breaks="group-not-held group-order")
def go_on_after_a_failure() -> Patches:
    """Let a group go on after an occurrence has used up its attempts."""
    yield occurrences, "stops_group", lambda state, why: state is not OccurrenceState.FAILED and stops_group(state, why)


@register_mutant("jobs-groups", breaks="group-not-held group-order")
def go_on_after_a_kill() -> Patches:
    """Let new triggers of a group overtake those that a kill has ended."""
    yield occurrences, "stops_group", lambda state, why: not why.startswith("killed") and stops_group(state, why)


@register_mutant("jobs-groups", breaks="group-not-held group-order")
def take_any_last_failure_for_a_decision() -> Patches:
    """Let a group go on after a failure that its worker, but not its handler, has declared permanent."""
    fail = RunEnds.fail
    yield RunEnds, "fail", lambda self, command: fail(self, replace(command, stops_group=False))


@register_mutant("jobs-groups", breaks="group-stalled")
def hold_despite_a_decision() -> Patches:
    """Hold every occurrence of a group that ends without success, even a cancelled one."""
    yield occurrences, "stops_group", lambda state, why: state is not OccurrenceState.SUCCEEDED


@register_mutant("jobs-groups", "jobs-clock", breaks="group-order")
def order_a_group_by_the_wall_clock() -> Patches:
    """Advance a group to the occurrence with the earliest due time, although the wall clock can step back."""

    def earliest(self: GroupQueues, group: str) -> Any:
        return self.active.get(group) or min(self.queues.get(group, ()), key=lambda each: each.row_id, default=None)

    yield GroupQueues, "first", earliest


@register_mutant("jobs-groups", breaks="group-order")
def advance_past_a_hold() -> Patches:
    """Advance a group to its oldest occurrence that is not held."""

    def first_unfinished(self: GroupQueues, group: str) -> Any:
        return self.active.get(group) or next((each for each in self.queues.get(group, ()) if not each.held), None)

    yield GroupQueues, "first", first_unfinished


@register_mutant("jobs-groups", breaks="group-overlap group-order")
def start_what_is_behind() -> Patches:
    """Queue each trigger as if its group were idle."""
    yield GroupQueues, "add", lambda self, row: None
    yield GroupQueues, "remove", lambda self, row: None


@register_mutant("jobs-groups", breaks="stuck")
def never_advance_a_group() -> Patches:
    """Leave the rest of a group waiting after its active occurrence has ended."""
    yield Occurrences, "advance_groups", lambda self: self.idle_groups.clear()
