"""Steps: results that a run has stored, so that later attempts at its occurrence need not compute them again.

Rules
  * A stored result is never overwritten.
  * Results are kept while the occurrence can continue. After that, only names and durations remain, until the
    occurrence leaves the history or new steps need the space.
  * Steps have their own size limit, so they never take space from records. At the limit, new results are rejected.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.records import ProgressKey
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Sorted
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Saved, Table

# Each step counts this many bytes against ``step_bytes_max``, in addition to its texts and result.
STEP_OVERHEAD_BYTES = 256


class StoredStep(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    occurrence: ProgressKey
    key: str
    name: str
    detail: str
    ended_ms: int
    ended_wall_ms: int
    duration_ms: int
    # None if the result could not be stored, or if the occurrence no longer needs it.
    result: bytes | None
    not_stored: str = ""
    # The number of steps that the occurrence had when this one was first saved.
    position: Annotated[int, Since(Feature.RECORDED_PATHS)] = 0


STEPS = Table(29, list[StoredStep], since=Feature.EFFECTS)


class Steps(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._table: dict[ProgressKey, dict[str, StoredStep]] = {}
        self._bytes = context.part(Tenants).usage["step_bytes"]
        # Derived: for each tenant, the occurrences whose steps may be evicted, sorted by due time. After a snapshot is
        # loaded, every occurrence is listed here until ``retain`` is called for it.
        self._evictable: dict[str, Sorted[tuple[int, ProgressKey]]] = {}
        for step in context.stored.rows(STEPS):
            self._put(step)
        for occurrence in self._table:
            self._mark_evictable(occurrence)

    def collect_state(self) -> Saved:
        return {STEPS: [step for steps in self._table.values() for step in steps.values()]}

    def of(self, occurrence: ProgressKey) -> dict[str, StoredStep]:
        """Return the steps of an occurrence by key. The caller must not change them."""
        return self._table.get(occurrence, {})

    def save(self, step: StoredStep) -> Rejected | None:
        """Store a step of an occurrence that is running or may run again."""
        before = self.of(step.occurrence).get(step.key)
        if before is not None and before.result is not None:
            return None
        if self._context.has(Feature.RECORDED_PATHS):
            step = replace(step, position=len(self.of(step.occurrence)) if before is None else before.position)
        tenant, growth = step.occurrence[0], _size(step) - (0 if before is None else _size(before))
        while largest_user := self._bytes.tenant_to_evict(tenant, growth):
            evictable = self._evictable.get(largest_user) or self._evictable.get(tenant)
            if not evictable:
                break
            self.forget(next(iter(evictable))[1])
        refusal = self._bytes.refusal(tenant, growth)
        if refusal is None:
            self._put(step)
        return refusal

    def retain(self, occurrence: ProgressKey) -> None:
        """Protect an occurrence's steps from eviction, because the occurrence may run again."""
        if occurrence in self._table:
            self._evictable[occurrence[0]].remove((occurrence[2], occurrence))

    def release(self, occurrence: ProgressKey) -> None:
        """Drop the step results of an occurrence that will not run again."""
        if occurrence in self._table:
            for step in list(self._table[occurrence].values()):
                self._put(replace(step, result=None))
            self._mark_evictable(occurrence)

    def forget(self, occurrence: ProgressKey) -> None:
        """Remove all steps of an occurrence. ``release`` must have been called for it."""
        if occurrence in self._table:
            self._evictable[occurrence[0]].remove((occurrence[2], occurrence))
            self._bytes.add(occurrence[0], -sum(map(_size, self._table.pop(occurrence).values())))

    def _mark_evictable(self, occurrence: ProgressKey) -> None:
        self._evictable.setdefault(occurrence[0], Sorted()).add((occurrence[2], occurrence))

    def _put(self, step: StoredStep) -> None:
        steps = self._table.setdefault(step.occurrence, {})
        before = steps.get(step.key)
        self._bytes.add(step.occurrence[0], _size(step) - (0 if before is None else _size(before)))
        steps[step.key] = step


def _size(step: StoredStep) -> int:
    texts = (step.key + step.name + step.detail + step.not_stored).encode()
    return STEP_OVERHEAD_BYTES + len(texts) + len(step.result or b"")
