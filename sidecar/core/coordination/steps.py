"""Steps: results that a run has stored, so that later attempts at its occurrence need not compute them again.

Rules
  * A stored result is never overwritten. An operator's retry can drop it, with all steps that were saved after it.
  * Results are kept while the occurrence can continue. After that, only names and durations remain, until the
    occurrence leaves the history or new steps need the space.
  * Steps have their own size limit, so they never take space from records. At the limit, the steps of occurrences that
    have ended are evicted (step_space.py). If that is not enough, new results are rejected.
  * A step that runs again may return something else, so the same work may become another effect. After an eviction or a
    drop, a later attempt must therefore reach the earlier effects before it starts a new one
    (``Records.require_path``). A drop spares a keyed effect that finished before the step, outside all other calls.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.records import ProgressKey, Record, Records
from sidecar.core.coordination.step_space import Need, StepSpace
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Saved, Table

# Each step counts this many bytes against ``step_bytes_max``, in addition to its texts and result.
STEP_OVERHEAD_BYTES = 256
LOST_NAMES_MAX = 5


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
    # The revision of the first event after the step was saved. It orders the step among effects and checkpoints.
    revision: Annotated[int, Since(Feature.REPAIRS)] = 0

    def precedes(self, record: Record) -> bool:
        """Return whether the step was saved before an effect stopped running."""
        assert record.effect is not None
        stopped = (record.effect.stopped_ms or record.ended_ms, record.effect.ended_revision)
        return not record.ended_ms or stopped >= (self.ended_ms, self.revision)


class Loss(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The results of an occurrence that were evicted or never stored. The limit on occurrences bounds these rows."""

    occurrence: ProgressKey
    count: int
    names: tuple[str, ...]  # the first distinct names; one more than LOST_NAMES_MAX shows that there were others
    run: str  # the run that could not store them, or "" after an eviction


STEPS = Table(29, list[StoredStep], since=Feature.EFFECTS)
LOSSES = Table(37, list[Loss], since=Feature.STEP_EVICTION)


class Steps(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records, self._space = context.part(Records), StepSpace(context)
        self._table: dict[ProgressKey, dict[str, StoredStep]] = {}
        self.losses = {row.occurrence: row for row in context.stored.rows(LOSSES)}
        for step in context.stored.rows(STEPS):
            self._put(step)

    def collect_state(self) -> Saved:
        steps = [step for steps in self._table.values() for step in steps.values()]
        return {STEPS: steps, LOSSES: list(self.losses.values())}

    def of(self, occurrence: ProgressKey) -> dict[str, StoredStep]:
        """Return the steps of an occurrence by key. The caller must not change them."""
        return self._table.get(occurrence, {})

    def save(self, step: StoredStep, run: str) -> Rejected | None:
        """Store a step of a run. If it has no result, that is noted even if the step itself does not fit."""
        before = self.of(step.occurrence).get(step.key)
        if before is not None and before.result is not None:
            return None
        if self._context.has(Feature.RECORDED_PATHS):
            position = len(self.of(step.occurrence)) if before is None else before.position
            step = replace(step, position=position, revision=self._context.revision + 1)
        if step.not_stored and self._context.has(Feature.STEP_EVICTION):
            self._note_loss([step], run)
        (tenant, job, _, _), growth = step.occurrence, _size(step) - (0 if before is None else _size(before))
        refusal = self._space.check_job(tenant, job, growth)
        while refusal is None and (other := self._space.next_to_evict(tenant, growth)):
            self._evict(other)
        refusal = refusal or self._space.bytes.refusal(tenant, growth)
        if refusal is None:
            self._put(step)
        return refusal

    def since(self, first: StoredStep) -> list[StoredStep]:
        """Return a step and those that were saved after it, which include the steps that enclose it."""
        steps = self.of(first.occurrence).values()
        return [each for each in steps if (each.ended_ms, each.position) >= (first.ended_ms, first.position)]

    def drop_since(self, first: StoredStep) -> int:
        """Remove a step and the later ones, so that they run again. Return their number."""
        occurrence, steps = first.occurrence, self.since(first)

        def may_change(record: Record) -> bool:
            assert record.effect is not None
            placement = record.effect.placement
            # Only clients know which call an effect is inside of, and older ones do not even report that it is.
            return first.precedes(record) or bool(placement.inside) or not placement.key_definition

        self._records.require_path(list(filter(may_change, self._records.effects(occurrence))))
        for step in steps:
            self._space.grow(occurrence, -_size(self._table[occurrence].pop(step.key)))
        if not self.of(occurrence):
            self.forget(occurrence)
        return len(steps)

    def set_need(self, occurrence: ProgressKey, need: Need) -> None:
        """Set how much an occurrence that has steps needs them. Until this is called, it counts as unfinished."""
        size = sum(map(_size, self._table[occurrence].values()))
        self._space.remove(occurrence, size)
        self._space.add(occurrence, need, size)

    def release(self, occurrence: ProgressKey) -> None:
        """Drop the step results of an occurrence that will not run again."""
        self.losses.pop(occurrence, None)
        for step in list(self.of(occurrence).values()):
            self._put(replace(step, result=None))

    def forget(self, occurrence: ProgressKey) -> None:
        """Remove all steps of an occurrence that has some."""
        self._space.remove(occurrence, sum(map(_size, self._table.pop(occurrence).values())))

    def _evict(self, occurrence: ProgressKey) -> None:
        if occurrence in self._records.retained:
            self._records.require_path(self._records.effects(occurrence))
            if steps := [step for step in self.of(occurrence).values() if step.result is not None]:
                self._note_loss(steps, "")
        self.forget(occurrence)

    def _note_loss(self, steps: list[StoredStep], run: str) -> None:
        occurrence = steps[0].occurrence
        before = self.losses.get(occurrence)
        # A later run has repeated the steps that were lost before it, so they are not counted twice.
        count, names = (before.count, before.names) if before and before.run and run in ("", before.run) else (0, ())
        names = tuple(dict.fromkeys((*names, *(step.name or "unnamed" for step in steps))))
        self.losses[occurrence] = Loss(occurrence, count + len(steps), names[: LOST_NAMES_MAX + 1], run)

    def _put(self, step: StoredStep) -> None:
        if steps := self._table.setdefault(step.occurrence, {}):
            # All steps of an occurrence share one copy of its key, which saves 250 bytes for each.
            step = replace(step, occurrence=next(iter(steps.values())).occurrence)
        else:
            self._space.add(step.occurrence, Need.RUN, 0)
        before = steps.get(step.key)
        self._space.grow(step.occurrence, _size(step) - (0 if before is None else _size(before)))
        steps[step.key] = step


def _size(step: StoredStep) -> int:
    texts = (step.key + step.name + step.detail + step.not_stored).encode()
    return STEP_OVERHEAD_BYTES + len(texts) + len(step.result or b"")
