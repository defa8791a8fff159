"""The audit log. It has one row for each change that names its author, including changes that were rejected.

Rules
  * A row is written in the same apply as its change, and is kept after the changed object is deleted.
  * Each tenant has two partitions with separate capacity, one for agents and one for people. A tenant therefore cannot
    evict another tenant's rows, and an agent cannot evict the record of what an operator did to it.
  * A full partition evicts its oldest row. When the whole log is full, the largest partition evicts its oldest row.
  * Applying a job without changing it writes no row.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from sidecar.core.commands import Command, NoteAct
from sidecar.core.context import Context
from sidecar.core.costs import format_change
from sidecar.core.identity import Author, Role
from sidecar.core.levels import Since
from sidecar.core.ordering import Sorted
from sidecar.core.part import Handlers, Part
from sidecar.core.results import Done, JobChange, JobsApplied, Reason, Refused, Result, RunCorrected, TokenRevoked
from sidecar.core.snapshot import Saved, Table

# The most rows that one tenant's partition for people, and its partition for agents, can hold. A row that names several
# objects, such as three jobs, counts as that many rows.
PEOPLE_PARTITION_MAX, AGENT_PARTITION_MAX = 10_000, 1_000
# The most rows in all partitions together. Without this limit, the log would grow with the number of tenants.
ALL_PARTITIONS_MAX = 200_000
# Rejections with these reasons are not written to the audit log, because the sidecar retries the command by itself.
UNAUDITED_REASONS = (Reason.JOB_BEHIND.name,)


class Change(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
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
    detail: Annotated[str, Since(3)] = ""  # the old and the new value, if the change records them

    @property
    def _partition(self) -> tuple[str, bool]:
        return self.tenant, self.role <= Role.AGENT


CHANGES = Table(15, list[Change], since=2)


def detail_of(result: object) -> str:
    if isinstance(result, TokenRevoked) and result.descendants:
        return f"descendants revoked: {len(result.descendants)}"
    return f"{result.job}: {format_change(result.before, result.after)}" if isinstance(result, RunCorrected) else ""


class Audit(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.table = {row.number: row for row in context.stored.rows(CHANGES)}
        # Derived from the table: each partition's row numbers (oldest first), each partition's size, and the partitions
        # sorted by size (largest first).
        self._partitions: dict[tuple[str, bool], deque[int]] = {}
        self._used: dict[tuple[str, bool], int] = {}
        self._by_size: Sorted[tuple[int, str, bool]] = Sorted()
        self._total = 0
        for row in self.table.values():
            self._count(row)

    def collect_state(self) -> Saved:
        return {CHANGES: list(self.table.values())}

    def handlers(self) -> Handlers:
        return {NoteAct: lambda _: Done(revision=self._context.revision)}

    def note(self, by: Author, command: Command, result: Result) -> None:
        if not isinstance(result, JobsApplied):
            refusal = result.reason.name if isinstance(result, Refused) else ""
            if refusal in UNAUDITED_REASONS:
                return
            self._add(by, command, getattr(command, "tenant", ""), (by.object,), refusal, detail_of(result))
            return
        changed: dict[str, list[str]] = {}
        for job in result.jobs:
            if job.change is not JobChange.UNCHANGED:
                changed.setdefault(job.tenant, []).append(job.name)
        for tenant, names in changed.items():
            self._add(by, command, tenant, tuple(names))

    def since(self, wall_ms: int, before: int) -> Iterator[Change]:
        """Yield the changes since ``wall_ms``, newest first. If ``before`` is not 0, start below that row number."""
        for number in reversed(self.table):
            row = self.table[number]
            if row.wall_ms < wall_ms:
                return
            if not before or number < before:
                yield row

    def _add(
        self, by: Author, command: Any, tenant: str, objects: tuple[str, ...], refusal: str = "", detail: str = ""
    ) -> None:
        row = Change(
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
            detail=detail,
        )
        while self._total + len(objects) > ALL_PARTITIONS_MAX:
            _, largest, of_agents = next(iter(self._by_size))
            self._evict_oldest((largest, of_agents))
        self.table[row.number] = row
        self._count(row)
        partition, limit = row._partition, AGENT_PARTITION_MAX if row.role <= Role.AGENT else PEOPLE_PARTITION_MAX
        while self._used[partition] > limit and len(self._partitions[partition]) > 1:
            self._evict_oldest(partition)

    def _count(self, row: Change) -> None:
        self._partitions.setdefault(row._partition, deque()).append(row.number)
        self._resize(row._partition, len(row.objects))

    def _evict_oldest(self, partition: tuple[str, bool]) -> None:
        self._resize(partition, -len(self.table.pop(self._partitions[partition].popleft()).objects))
        if not self._partitions[partition]:
            del self._partitions[partition], self._used[partition]

    def _resize(self, partition: tuple[str, bool], change: int) -> None:
        before = self._used.get(partition, 0)
        self._used[partition] = now = before + change
        self._total += change
        if before:
            self._by_size.remove((-before, *partition))
        if now:
            self._by_size.add((-now, *partition))
