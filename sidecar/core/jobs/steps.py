"""Steps: results that a run has stored, so that later attempts at its occurrence need not compute them again.

Rules
  * A stored result is never overwritten. An operator's retry can drop it, with all steps that were saved after it.
  * Results are kept while the occurrence can continue. After that, only names and durations remain, until the
    occurrence leaves the history.
  * Steps have their own size limit, so they never take space from records. It applies to unfinished and held
    occurrences (step_space.py), and new results are rejected at it.
  * A step that runs again may return something else, so the same work may become another effect. After an eviction or a
    drop, a later attempt must therefore reach the earlier effects before it starts a new one
    (job_records.py). Those that may depend on the lost result are marked ``after_loss``, so their arguments
    count too. A keyed effect that finished before the step, outside all other calls, is spared.
  * The *journal* of an occurrence is a list of pages that only clients read. Pages share the space of steps and are
    evicted with them, which counts as the loss of a step from the time of the first page. A drop keeps them.
  * A first page with new content replaces the whole journal. If it is not larger than that, it always fits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.record_rows import ProgressKey, Record
from sidecar.core.jobs.bundles import Bundle
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.step_space import Need, StepSpace
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import unindex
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
    # If the row is a page of the journal and not a step, its number.
    page: Annotated[int, Since(Feature.JOURNAL)] = 0

    def precedes(self, record: Record) -> bool:
        """Return whether the step was saved before an effect stopped running."""
        assert record.effect is not None
        is_still_running = not record.ended_ms
        if is_still_running:
            return True
        # An effect that was in doubt stopped running before its record got an outcome.
        stopped_ms = record.effect.stopped_ms or record.ended_ms
        # Within one millisecond, the revisions give the order.
        return (self.ended_ms, self.revision) <= (stopped_ms, record.effect.ended_revision)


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
        self._records = context.part(JobRecords)
        self._space = StepSpace(context)
        self.in_history = self._space.in_history
        self._table: dict[ProgressKey, dict[str, StoredStep]] = {}
        self._journals: dict[ProgressKey, dict[str, StoredStep]] = {}
        self.losses = {row.occurrence: row for row in context.stored.rows(LOSSES)}
        for step in context.stored.rows(STEPS):
            self._put(step)

    def collect_state(self) -> Saved:
        steps = [step for steps in self._table.values() for step in steps.values()]
        pages = [page for pages in self._journals.values() for page in pages.values()]
        return {STEPS: steps + pages, LOSSES: list(self.losses.values())}

    def of(self, occurrence: ProgressKey) -> dict[str, StoredStep]:
        """Return the steps of an occurrence by key. The caller must not change them."""
        return self._table.get(occurrence, {})

    def journal_of(self, occurrence: ProgressKey) -> dict[str, StoredStep]:
        """Return the pages of an occurrence's journal by key. The caller must not change them."""
        return self._journals.get(occurrence, {})

    def uses_space(self, occurrence: ProgressKey) -> bool:
        return occurrence in self._table or occurrence in self._journals

    def size_of(self, occurrence: ProgressKey) -> int:
        return sum(map(size_of_step, self._rows_of(occurrence)))

    def take_out(self, occurrence: ProgressKey) -> Saved:
        """Remove and return all rows of an occurrence that is about to be sealed."""
        loss = self.losses.pop(occurrence, None)
        rows = self._rows_of(occurrence)
        if rows:
            self.forget(occurrence)
        return {STEPS: rows, LOSSES: [loss] if loss else []}

    def put_back(self, bundle: Bundle) -> None:
        self.losses.update((row.occurrence, row) for row in bundle.rows(LOSSES))
        for step in bundle.rows(STEPS):
            self._put(step)

    def headroom(self) -> dict[str, int]:
        return self._space.headroom()

    def save(self, step: StoredStep, run: str) -> Rejected | None:
        """Store a step, unless its key already has a result. Return a rejection if it does not fit.

        A result that the worker could not store is noted as lost, even if the step itself does not fit.
        """
        before = self.of(step.occurrence).get(step.key)
        if before is not None and before.result is not None:
            return None
        if self._context.has(Feature.RECORDED_PATHS):
            # A step that had no result keeps its position when it is saved again.
            position = len(self.of(step.occurrence)) if before is None else before.position
            step = replace(step, position=position, revision=self._context.revision + 1)
        if step.not_stored and self._context.has(Feature.STEP_EVICTION):
            self._note_loss([step], run)

        replaced_size = 0 if before is None else size_of_step(before)
        refusal = self.check_growth(step.occurrence, size_of_step(step) - replaced_size)
        if refusal is None:
            self._put(step)
        return refusal

    def save_page(self, page: StoredStep) -> Rejected | None:
        """Store a page of the journal, or return a rejection if it does not fit. A new page 1 replaces all pages."""
        pages = self.journal_of(page.occurrence)
        before = pages.get(page.key)
        if before is not None and before.result == page.result:
            return None

        if page.page == 1:
            replaced = list(pages.values())
        elif before is not None:
            replaced = [before]
        else:
            replaced = []
        growth = size_of_step(page) - sum(map(size_of_step, replaced))
        if growth > 0:
            refusal = self.check_growth(page.occurrence, growth)
            if refusal is not None:
                return refusal

        # The page keeps the time of the oldest page that it replaces. If the journal is evicted, that time decides
        # which effects may have depended on it.
        page = replace(page, revision=self._context.revision + 1)
        first = _first_saved([page, *replaced])
        self._remove(replaced)
        self._put(replace(page, ended_ms=first.ended_ms, revision=first.revision))
        return None

    def check_growth(self, occurrence: ProgressKey, growth: int) -> Rejected | None:
        """Return a rejection unless ``growth`` bytes fit, in place of the steps of the history."""
        tenant, job, _, _ = occurrence
        refusal = self._space.check_job(tenant, job, growth)
        if refusal or self._context.has(Feature.SEALED_ROWS):  # The history is sealed afterwards.
            return refusal
        while other := self._space.next_to_evict(tenant, growth):
            self._evict(other)
        return self._space.bytes.refusal(tenant, growth)

    def drop_since(self, first: StoredStep) -> int:
        """Remove a step and the later ones, so that they run again. Return their number."""
        steps = list_since(self.of(first.occurrence).values(), first)
        self._require_effects_after(first)
        self._remove(steps)
        return len(steps)

    def _require_effects_after(self, lost: StoredStep) -> None:
        """Protect an occurrence's effects from repeats, after the result of the step ``lost`` is gone.

        The step will run again and may return another result. The same work could then look like a new effect, so later
        attempts must reach the recorded effects first.
        """
        has_steps = bool(self.of(lost.occurrence))
        for record in self._records.effects(lost.occurrence):
            assert record.effect is not None
            placement = record.effect.placement
            # Only clients can tell which call ``inside`` names, so assume that it is the lost step.
            may_be_inside_step = bool(placement.inside) and has_steps
            if lost.precedes(record) or may_be_inside_step:
                self._records.require_path([record], after_loss=self._context.has(Feature.LOST_ANSWERS))
            elif not placement.key_definition:
                # The effect finished before the step, but has no key that identifies its work.
                self._records.require_path([record])

    def set_need(self, occurrence: ProgressKey, need: Need) -> None:
        """Set how much an occurrence that has steps needs them. Until this is called, it counts as unfinished."""
        size = self.size_of(occurrence)
        self._space.remove(occurrence, size)
        self._space.add(occurrence, need, size)

    def release(self, occurrence: ProgressKey) -> None:
        """Drop the step results and the journal of an occurrence that will not run again."""
        self.losses.pop(occurrence, None)
        if not self.uses_space(occurrence):
            return
        self._remove(list(self.journal_of(occurrence).values()))
        for step in list(self.of(occurrence).values()):
            self._put(replace(step, result=None))

    def forget(self, occurrence: ProgressKey) -> None:
        """Remove all steps and pages of an occurrence that has some."""
        self._space.remove(occurrence, self.size_of(occurrence))
        self._table.pop(occurrence, None)
        self._journals.pop(occurrence, None)

    def _rows_of(self, occurrence: ProgressKey) -> list[StoredStep]:
        return [*self.of(occurrence).values(), *self.journal_of(occurrence).values()]

    def shorten_history(self, tenant: str) -> None:
        """Evict the steps of one ended occurrence that stays in memory. The tenant must be in ``in_history``."""
        _, occurrence = self._space.first_to_evict(tenant)
        self._evict(occurrence)

    def _evict(self, occurrence: ProgressKey) -> None:
        """Remove an occurrence's steps. If it may run again, note the loss and protect its effects from repeats."""
        may_run_again = occurrence in self._records.retained
        if may_run_again:
            if self._context.has(Feature.LOST_ANSWERS):
                self._require_effects_after(_first_saved(self._rows_of(occurrence)))
            else:
                self._records.require_path(self._records.effects(occurrence))
            steps = [step for step in self.of(occurrence).values() if step.result is not None]
            if steps:
                self._note_loss(steps, run="")
        self.forget(occurrence)

    def _note_loss(self, steps: list[StoredStep], run: str) -> None:
        """Record the number and names of lost results. ``run`` could not store them, or is "" for an eviction."""
        occurrence = steps[0].occurrence
        before = self.losses.get(occurrence)
        count = len(steps)
        names = [step.name or "unnamed" for step in steps]
        if before is not None and _is_still_lost(before, run):
            count += before.count
            names = [*before.names, *names]
        distinct = tuple(dict.fromkeys(names))
        # One name beyond the maximum shows readers that there were more.
        self.losses[occurrence] = Loss(occurrence, count, distinct[: LOST_NAMES_MAX + 1], run)

    def _put(self, step: StoredStep) -> None:
        if not self.uses_space(step.occurrence):
            # A new occurrence counts as unfinished, until the table of occurrences reports another need.
            self._space.add(step.occurrence, Need.RUN, 0)
        steps = self._table_for(step).setdefault(step.occurrence, {})
        if steps:
            # All steps of an occurrence share one copy of its key, which saves 250 bytes for each.
            step = replace(step, occurrence=next(iter(steps.values())).occurrence)
        before = steps.get(step.key)
        replaced_size = 0 if before is None else size_of_step(before)
        self._space.grow(step.occurrence, size_of_step(step) - replaced_size)
        steps[step.key] = step

    def _remove(self, steps: list[StoredStep]) -> None:
        for step in steps:
            unindex(self._table_for(step), step.occurrence, step.key)
            if self.uses_space(step.occurrence):
                self._space.grow(step.occurrence, -size_of_step(step))
            else:
                self._space.remove(step.occurrence, size_of_step(step))

    def _table_for(self, step: StoredStep) -> dict[ProgressKey, dict[str, StoredStep]]:
        return self._journals if step.page else self._table


def list_since(steps: Iterable[StoredStep], first: StoredStep) -> list[StoredStep]:
    """Return a step and those that were saved after it, which include the steps that enclose it."""
    return [each for each in steps if (each.ended_ms, each.position) >= (first.ended_ms, first.position)]


def _is_still_lost(earlier: Loss, run: str) -> bool:
    """Return whether an earlier loss adds to a new loss of ``run``. Run "" stands for an eviction."""
    if not earlier.run:
        return False  # The occurrence has run since that eviction, and has repeated the evicted steps.
    is_eviction = not run
    # A later run has repeated the steps that an earlier run could not store.
    return is_eviction or run == earlier.run


def _first_saved(steps: list[StoredStep]) -> StoredStep:
    return min(steps, key=lambda step: (step.ended_ms, step.revision))


def size_of_step(step: StoredStep) -> int:
    texts = (step.key + step.name + step.detail + step.not_stored).encode()
    return STEP_OVERHEAD_BYTES + len(texts) + len(step.result or b"")
