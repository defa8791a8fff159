"""The audit log. It has one row for each change that names its author, including changes that were rejected.

Rules
  * A row is written in the same apply as its change, and is kept after the changed object is deleted.
  * Each tenant has partitions with separate capacity: one for people, and one for each kind of call by agents
    (``Section``). A tenant therefore cannot evict another tenant's rows, an agent cannot evict the record of what an
    operator did to it, and a flood of one kind of call cannot evict the other kinds.
  * A full partition evicts its oldest row. When the whole log is full, the largest partition evicts a row.
  * Among agents' deletions of the last 30 days, that of the job with the shortest life is evicted first. So creating
    and deleting many jobs does not hide the deletion of an established one.
  * Applying a job without changing it writes no row, and neither does repeating a trigger's key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterator
from enum import IntEnum, unique
from itertools import islice
from typing import Annotated, Any

import msgspec

from sidecar.core.coordination.commands import ClearSwitch, SetSwitch
from sidecar.core.extensions.access.commands import AuditOperation
from sidecar.core.kernel.audit_details import detail_of
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, Sorted
from sidecar.core.kernel.part import ERASED, Handlers, Part
from sidecar.core.kernel.results import (
    ActionDecided,
    Done,
    JobChange,
    JobDeleted,
    JobsApplied,
    Reason,
    Rejected,
    Result,
    TriggerRepeated,
)
from sidecar.core.kernel.snapshot import Saved, Table

# The most rows that one tenant's partition for people, and each of its partitions for agents, can hold. A row that
# names several objects, such as three jobs, counts as that many rows.
PEOPLE_PARTITION_MAX = 10_000
AGENT_PARTITION_MAX = 1_000
# The partition for agents' job definitions is larger, because one call can name 1,000 jobs.
DEFINITIONS_PARTITION_MAX = 5_000
# An agent's deletion that is older than this is evicted first, however long its job had existed.
DELETION_AGE_MS = 30 * 86_400_000
# The most rows in all partitions together. Without this limit, the log would grow with the number of tenants.
ALL_PARTITIONS_MAX = 200_000
# The most jobs that the row of a rejected call names.
REJECTED_OBJECTS_MAX = 10
# Rejections with these reasons are not written to the audit log, because the sidecar retries the command by itself.
UNAUDITED_REASONS = (Reason.JOB_BEHIND.name,)


@unique
class Section(IntEnum):
    """The partitions of a tenant. The numbers are stored in the state."""

    PEOPLE = 0
    AGENTS = 1  # calls by agents that belong to no other section, such as triggers
    REJECTIONS = 2
    DEFINITIONS = 3
    DELETIONS = 4
    SWITCHES = 5


Partition = tuple[str, Section]


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    number: int  # rows are numbered in the order of the log
    wall_ms: int
    identity: str
    role: Role
    address: str
    call: str
    tenant: str  # empty for a change to the fleet or the cluster
    objects: tuple[str, ...]
    note: str  # the actor's name as the caller gave it, unverified
    reason: str
    refusal: str = ""  # the reason code of a rejection; empty if the change was applied
    # The old and the new value, the pauses that a trigger overrode, or the decision about an action.
    detail: Annotated[str, Since(Feature.AUTHORS)] = ""
    section: Annotated[Section, Since(Feature.TENANT_ISOLATION)] = Section.AGENTS  # used only for rows of agents
    job_age_ms: Annotated[int, Since(Feature.TENANT_ISOLATION)] = 0  # for a deletion, how long the job had existed
    arguments: Annotated[str, Since(Feature.ACTION_APPROVALS)] = ""  # of a decided action, shortened

    @property
    def partition(self) -> Partition:
        section = self.section if self.role <= Role.AGENT else Section.PEOPLE
        return self.tenant, section


CHANGES = Table(15, list[AuditEntry], since=Feature.ACCESS_CONTROL)


def capacity_of(section: Section) -> int:
    larger = {Section.PEOPLE: PEOPLE_PARTITION_MAX, Section.DEFINITIONS: DEFINITIONS_PARTITION_MAX}
    return larger.get(section, AGENT_PARTITION_MAX)


class Audit(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.table = {row.number: row for row in context.stored.rows(CHANGES)}
        # Derived from the table: each partition's row numbers (oldest first), each partition's size, and the partitions
        # sorted by size (largest first).
        self._partitions: dict[Partition, deque[int]] = {}
        self._used: dict[Partition, int] = {}
        self._by_size: Sorted[tuple[int, str, Section]] = Sorted()
        self._total = 0
        self._numbers: list[int] = []  # of all rows, sorted
        for row in self.table.values():
            self._index(row)

    def collect_state(self) -> Saved:
        return {CHANGES: list(self.table.values())}

    def handlers(self) -> Handlers:
        return {AuditOperation: lambda _: Done(revision=self._context.revision)}

    def on_authored(self, by: Author, command: Command, result: Result) -> None:
        """Write a command's audit rows: one for each tenant whose objects it has changed or tried to change."""
        if isinstance(result, TriggerRepeated):
            return
        if isinstance(result, Rejected) and result.reason.name in UNAUDITED_REASONS:
            return
        for tenant, names in self._objects_by_tenant(by, command, result).items():
            self._add(by, command, result, tenant, tuple(names))

    def _objects_by_tenant(self, by: Author, command: Command, result: Result) -> dict[str, list[str]]:
        """Return the names of the objects that a command has changed or tried to change."""
        if isinstance(result, JobsApplied):
            changed: dict[str, list[str]] = {}
            for job in result.jobs:
                if job.change is not JobChange.UNCHANGED:
                    changed.setdefault(job.tenant, []).append(job.name)
            return changed

        # A rejected apply names its jobs only in the command. Any other command has a single object.
        defined = command.names_by_tenant() if self._context.has(Feature.TENANT_ISOLATION) else {}
        if defined:
            return defined
        tenant = getattr(command, "tenant", "")
        return {tenant: [by.object]}

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        for tenant in dict.fromkeys(tenant for tenant, _ in jobs):
            for number in self._partitions.get((tenant, Section.PEOPLE), ()):
                row = self.table[number]
                if row.arguments and (tenant, row.objects[0]) in jobs:
                    self.table[number] = msgspec.structs.replace(row, arguments="")

    def on_keys_erased(self, tenant: str, is_erased: Callable[[str], bool]) -> None:
        for number in self._partitions.get((tenant, Section.PEOPLE), ()):
            row = self.table[number]
            if row.call == "ResolveRecord" and is_erased(row.objects[0]):
                self.table[number] = msgspec.structs.replace(row, objects=(ERASED,))

    def used(self, partition: Partition) -> int:
        return self._used.get(partition, 0)

    def older_than(self, before: int) -> Iterator[AuditEntry]:
        """Yield the changes, newest first. If ``before`` is not 0, start below that row number."""
        end = bisect_left(self._numbers, before) if before else len(self._numbers)
        return (self.table[self._numbers[at]] for at in reversed(range(end)))

    def _add(self, by: Author, command: Any, result: Result, tenant: str, objects: tuple[str, ...]) -> None:
        """Build and append the audit row for one tenant's objects."""
        refusal = result.reason.name if isinstance(result, Rejected) else ""
        objects = objects[:REJECTED_OBJECTS_MAX] if refusal else objects
        row = AuditEntry(
            number=next(reversed(self.table), 0) + 1,
            wall_ms=self._context.stamp.wall_ms,
            identity=by.identity,
            role=by.role,
            address=by.address,
            call=by.call,
            tenant=tenant,
            objects=objects,
            note=command.actor,
            reason=command.reason,
            refusal=refusal,
            detail=detail_of(command, result),
            section=_section_of(command, result) if self._context.has(Feature.TENANT_ISOLATION) else Section.AGENTS,
            job_age_ms=result.age_ms if isinstance(result, JobDeleted) else 0,
            arguments=result.arguments if isinstance(result, ActionDecided) else "",
        )
        self._append_within_limits(row)

    def _append_within_limits(self, row: AuditEntry) -> None:
        """Append a row, and evict rows to keep the whole log and the row's partition within their limits."""
        # Sizes count objects, so a row that names three jobs counts three times.
        while self._total and self._total + len(row.objects) > ALL_PARTITIONS_MAX:
            _, largest_tenant, largest_section = next(iter(self._by_size))
            self._evict((largest_tenant, largest_section))
        self.table[row.number] = row
        self._index(row)

        partition = row.partition
        _, section = partition
        limit = capacity_of(section)
        # The new row stays even if it exceeds the limit by itself.
        while self._used[partition] > limit and len(self._partitions[partition]) > 1:
            self._evict(partition)

    def _index(self, row: AuditEntry) -> None:
        self._numbers.append(row.number)
        self._partitions.setdefault(row.partition, deque()).append(row.number)
        self._resize(row.partition, len(row.objects))

    def _evict(self, partition: Partition) -> None:
        """Remove a partition's oldest row. Among recent deletions, remove that of the shortest-lived job instead."""
        numbers = self._partitions[partition]
        number = numbers[0]
        is_recent = self.table[number].wall_ms > self._context.stamp.wall_ms - DELETION_AGE_MS
        _, section = partition
        if section is Section.DELETIONS and is_recent:
            # Creating and deleting many jobs must not hide the deletion of an established one.
            earlier = islice(numbers, len(numbers) - 1)  # the newest row stays, because row numbers continue from it
            number = min(earlier, key=lambda each: self.table[each].job_age_ms, default=number)

        numbers.remove(number)
        del self._numbers[bisect_left(self._numbers, number)]
        evicted = self.table.pop(number)
        self._resize(partition, -len(evicted.objects))
        if not numbers:
            del self._partitions[partition], self._used[partition]

    def _resize(self, partition: Partition, change: int) -> None:
        """Add ``change`` to a partition's size, and update its position among the largest partitions."""
        before = self._used.get(partition, 0)
        now = before + change
        self._used[partition] = now
        self._total += change
        if before:
            self._by_size.remove((-before, *partition))
        if now:
            self._by_size.add((-now, *partition))


def _section_of(command: Command, result: Result) -> Section:
    if isinstance(result, Rejected):
        return Section.REJECTIONS
    if isinstance(result, JobDeleted):
        return Section.DELETIONS
    if isinstance(result, JobsApplied):
        return Section.DEFINITIONS
    return Section.SWITCHES if isinstance(command, SetSwitch | ClearSwitch) else Section.AGENTS
