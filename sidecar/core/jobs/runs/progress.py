"""The progress of an occurrence: its checkpoint, and the link from its steps and effects to its runs.

Example: a run charges a card, and crashes while it sends the email. Each of the two effects has an idempotency record,
whose key starts with the occurrence's key. The next attempt gets the stored receipt instead of charging again. The
email's outcome is unknown, so the occurrence is held until an operator answers whether it was sent.

Rules
  * An idempotency record is linked to an occurrence if two conditions hold. The session that begins the record is
    running that occurrence, and the record's key starts with the occurrence's idempotency key and a separator. Clients
    need not declare the link, so these rules hold for clients of every release.
  * An effect is in doubt while its outcome is unknown. Its occurrence is then held instead of finishing. holds.py
    decides how the occurrence continues when the last such effect is resolved.
  * A run skips any effect that is in doubt. If the effect is resolved before that run ends, another attempt follows, so
    that the effect is not left out.
  * An occurrence with a decorated effect has a recorded path (coordination/records.py), which later attempts must
    follow. The client checks that, from the placements that the cluster stores. If an attempt leaves the path, the
    client puts the new effect in doubt without starting it, and names the earlier effect that it may repeat. Only
    workers that follow paths get such an occurrence (starts.py).
  * An attempt that follows tries which may have happened keeps the digests of the *first try*, and names its record.
    With job scope, another occurrence may have made that try. The client can then compare its inputs, and send the
    receiver the same idempotency key. A clear rejection or an operator's answer rules out the tries of one record.
  * If an operator adds the missing result of an effect, the effects after it may change, so later attempts must reach
    them. That is rejected during a run, which may have received the old answer.
  * A run reads the completed effects of its recorded path ahead of their calls. They cannot be forgotten until it ends.
  * An interrupted run can still store a step, because the result has already been paid for.
  * After a restore, an effect may have happened although the backup does not record it as done. Such an effect is put
    in doubt when a run begins it (restored.py).
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from sidecar.core.coordination.commands import BeginRecord, OwnerLoss, Resolution, ResolveRecord
from sidecar.core.coordination.record_rows import Effect, ProgressKey, Record, RecordState
from sidecar.core.coordination.restored import Restoration
from sidecar.core.jobs.holds import Holds
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import UNFINISHED, OccurrenceState, progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import Store
from sidecar.core.jobs.runs.commands import CheckpointRun, SaveStep
from sidecar.core.jobs.runs.job_scope import JobScope
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.scope_index import ScopeIndex
from sidecar.core.jobs.runs.space_waits import SpaceWaits
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.jobs.steps import Steps, StoredStep, size_of_step
from sidecar.core.jobs.waits import Shortage
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import BeginOutcome, Done, Reason, RecordBegun, RecordShared, Rejected, reject

UNRECORDED = "the cluster was restored from a backup, and the effect may have happened after that backup was taken"
_OUTCOMES = {RecordState.COMPLETED: "happened", RecordState.FAILED: "failed", RecordState.RETRYABLE: "can be retried"}


def _name_answer(command: ResolveRecord, effect: Effect) -> str:
    """Return the kind of timeline entry for an operator's answer about an effect."""
    # An effect that stands for an earlier one raises the question whether both are the same work. For any other effect,
    # the question is whether it has happened.
    is_changed = bool(effect.placement.stands_for)
    if command.resolution is Resolution.FORGET:
        return "answered_forget"
    if command.resolution is Resolution.FAILED:
        return "answered_failed"
    if command.resolution is Resolution.COMPLETED:
        return "answered_same_work" if is_changed else "answered_happened"
    if command.new_path:
        return "answered_new_path"
    if command.stopped_before:
        return "answered_stopped_before"
    return "answered_new_work" if is_changed else "answered_not_happened"


class Progress(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(JobRecords)
        self._steps = context.part(Steps)
        self._holds = context.part(Holds)
        self._runs = context.part(Runs)
        self._occurrences = context.part(Occurrences)
        self._restoration = context.part(Restoration)
        self._scope = context.part(JobScope)
        self._scope_index = context.part(ScopeIndex)
        self._space = context.part(SpaceWaits)

    def handlers(self) -> Handlers:
        return {SaveStep: self.save_step, CheckpointRun: self.checkpoint}

    def begin_effect(self, command: BeginRecord) -> RecordBegun | Rejected | None:
        """Begin a record whose key belongs to a run of the session, and link it to that run. Return None for others."""
        run = self._runs.owner_of_key(command.session, command.key) if self._context.has(Feature.EFFECTS) else None
        if run is None:
            return self._scope.begin(command, None, "") if command.placement.job_scope else None

        before = self._records.find(command.tenant, command.key)
        if self._scope.is_inherited(progress_key(run), command.key):
            command = replace(command, placement=replace(command.placement, job_scope=True))

        first_key = ""
        if earlier := self._find_open_try(command, run, before):
            assert earlier.effect is not None
            first_key = earlier.first_key or earlier.key
            first = earlier.effect.placement
            placement = replace(command.placement, arguments=first.arguments, inputs=first.inputs)
            command = replace(command, placement=placement)

        if command.placement.job_scope:
            begin = partial(self._scope.begin, command, run, first_key)
        else:
            begin = partial(self._records.begin_effect, command, run.job, first_key=first_key)
        if isinstance(begun := begin(), Rejected):
            begun = self._space.on_rejected(run, begun, Shortage(Store.EFFECTS), begin)
        # A shared record belongs to another occurrence, so it is not linked to this one.
        if isinstance(begun, Rejected | RecordShared):
            return begun

        # A new effect is progress. A ``whole_path`` record is only a question to an operator.
        if before is None and not command.placement.whole_path:
            self._note_progress(run)
        effect = Effect(
            occurrence=progress_key(run),
            run=run.run,
            name=command.name,
            detail=command.detail,
            begun_wall_ms=self._context.stamp.wall_ms,
            placement=command.placement,
        )
        begun = self._records.link(command.tenant, command.key, effect, begun)
        if begun.outcome is BeginOutcome.NEW and self._may_be_lost_by_restore(command, run, before):
            return self._records.put_in_doubt(command.tenant, command.key, UNRECORDED)
        return begun

    def _find_open_try(self, command: BeginRecord, run: Run, before: Record | None) -> Record | None:
        """Return a record that describes the first of the effect's tries that may have happened, or None."""
        if not self._context.has(Feature.FIRST_TRIES):
            return None
        records = [] if before is None else [before]
        if command.placement.job_scope and not command.placement.stands_for:
            records += self._scope_index.list_others(progress_key(run), command.key)
        # Records from before this feature or before their job scope may each be a first try. The oldest is chosen, and
        # the record that has made that choice then passes it on.
        tries = (each for each in records if each.has_open_try)
        return min(tries, key=lambda each: (not each.first_key, each.begun_ms), default=None)

    def _may_be_lost_by_restore(self, command: BeginRecord, run: Run, before: Record | None) -> bool:
        """Return whether the effect may have happened between the backup and the restore, and is still unresolved."""
        # The caller has declared the effect safe to repeat, so it does not matter whether it has already happened.
        if command.owner_loss is OwnerLoss.RETRY:
            return False
        if before is not None and before.ended_ms > self._restoration.cluster_ms:
            return False  # The record got its outcome after the restore, so it is up to date.
        return self._restoration.may_have_run(self._runs.occurrence_of(run))

    def doubt_running_effects(self) -> None:
        """Record the restore as the cause of doubt for the effects that were running in the backup."""
        for _, run in sorted(self._runs.table.items()):
            for record in sorted(self._records.effects(progress_key(run)), key=lambda each: each.key):
                # An effect with the policy RETRY is safe to try again, so it needs no review.
                if record.state is RecordState.IN_PROGRESS and record.owner_loss is not OwnerLoss.RETRY:
                    self._records.put_in_doubt(record.tenant, record.key, UNRECORDED)

    def resolve_effect(self, command: ResolveRecord, before: Record) -> Done | Rejected:
        """Apply an operator's decision about an effect, and update and continue its occurrence."""
        assert before.effect is not None
        if self._adds_result(command, before):
            return self._add_result(command, before, before.effect.occurrence)
        if command.resolution is Resolution.FORGET and (run := self._find_replaying_run(before)):
            message = f"run {run} may already have read the result for its replay: forget it when that run has ended"
            return reject(Reason.RUN_ACTIVE, message, run=run)
        resolved = self._records.resolve(command)
        if isinstance(resolved, Rejected):
            return resolved

        # The operator states that the old cluster's run stopped before this effect, so the restore has lost no later
        # effect either.
        if command.stopped_before and command.resolution is Resolution.RETRY:
            self._trust_records(before.effect.occurrence)
        if self._context.has(Feature.PAST_DOUBTS):
            self._note_answer(command, before.effect)
        self._on_settled(before, command.actor, command.reason)
        return Done(revision=self._context.revision)

    def _find_replaying_run(self, record: Record) -> str:
        """Return the id of an active run that may replay the record without asking again, or "" if there is none."""
        if record.effect is None or not self._context.has(Feature.READ_AHEAD):
            return ""
        if record.state is not RecordState.COMPLETED or not record.effect.placement.decorated:
            return ""
        for row in self._occurrences.sharing_progress(record.effect.occurrence):
            if row.state is OccurrenceState.RUNNING and row.run != record.effect.run:
                return row.run
        return ""

    def _note_answer(self, command: ResolveRecord, effect: Effect) -> None:
        """Add the answer to the timeline, because the next attempt can overwrite the effect's record."""
        what = _name_answer(command, effect)
        facts = {"cause": effect.name, "actor": command.actor, "reason": command.reason}
        for row in self._occurrences.sharing_progress(effect.occurrence):
            is_open = row.held or row.state in UNFINISHED
            if row.attempt and is_open:
                self._occurrences.put(self._occurrences.with_timeline_entry(row, what, **facts))

    def _trust_records(self, occurrence: ProgressKey) -> None:
        """Note that no effect of the occurrence has happened without a record, despite the restore."""
        for row in self._occurrences.sharing_progress(occurrence):
            # Mark only rows that have started. A later restore must clear the mark, and could miss a pending row.
            if row.attempt and self._restoration.may_have_run(row):
                self._occurrences.put(replace(row, nothing_since_backup=True))

    def on_reported(self, before: Record) -> None:
        """Continue what has waited for the outcome that an effect's owner has reported. ``before`` predates that."""
        assert before.effect is not None
        if before.orphaned:  # Only a record that the end of its session has changed can have held up its occurrence.
            self._continue_occurrence(before)
        else:  # An effect can outlast the run that began it.
            self._holds.finish_cancellations(before.effect.occurrence, "", "its replica reported the outcome")

    def _continue_occurrence(self, before: Record) -> None:
        """Add a late outcome to the timeline, and continue the occurrence. ``before`` predates the report."""
        outcome = _OUTCOMES.get(self._records.table[before.tenant, before.key].state)
        if before.effect is None or outcome is None:  # The record has no occurrence, or is still in doubt.
            return
        text = f"{before.effect.name or 'an effect'} {outcome}"
        for row in self._occurrences.sharing_progress(before.effect.occurrence):
            if row.held or row.state in UNFINISHED:
                self._occurrences.put(self._occurrences.with_timeline_entry(row, "late_outcome", reason=text))
        self._on_settled(before, "", "its replica reported the outcome")

    def _on_settled(self, before: Record, actor: str, reason: str) -> None:
        """Continue the occurrence of an effect that has got an outcome. ``before`` is its record until then."""
        assert before.effect is not None
        run = self._runs.table.get(before.effect.run)
        if run is not None and before.state is RecordState.UNKNOWN:
            # The active run has already passed over this effect, so another attempt must follow it.
            self._runs.put(replace(run, skipped_effect=True))
        if not self._records.doubts(before.effect.occurrence):
            self._holds.on_doubts_settled(before.effect.occurrence, actor, reason)

    def _adds_result(self, command: ResolveRecord, record: Record) -> bool:
        """Return whether the command supplies the missing result of a record that is already completed."""
        if command.resolution is not Resolution.COMPLETED or not self._context.has(Feature.REPAIRS):
            return False
        # Even an empty result changes a record whose error says that its result was not kept.
        changes_record = bool(command.result or record.error)
        return changes_record and record.lacks_result

    def _add_result(self, command: ResolveRecord, record: Record, occurrence: ProgressKey) -> Done | Rejected:
        """Store an effect's missing result. Later effects may depend on it, so the next attempts must reach them."""
        for row in self._occurrences.sharing_progress(occurrence):
            if row.state is OccurrenceState.RUNNING:
                message = f"run {row.run} may be working without the result: add it when that run has ended"
                return reject(Reason.RUN_ACTIVE, message, run=row.run)
        resolved = self._records.resolve(command)
        if not isinstance(resolved, Rejected):
            others = (each for each in self._records.effects(occurrence) if each.key != record.key)
            self._records.require_path([each for each in others if each.begun_ms >= record.ended_ms])
        return resolved

    def save_step(self, command: SaveStep) -> Done | Rejected:
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        step = StoredStep(
            occurrence=progress_key(run),
            key=command.key,
            name=command.name,
            detail=command.detail,
            ended_ms=self._context.now_ms,
            ended_wall_ms=self._context.stamp.wall_ms,
            duration_ms=command.duration_ms,
            result=None if command.not_stored else command.result,
            not_stored=command.not_stored,
            page=command.journal_page,
        )
        # Every attempt may rewrite the journal, so a page is no progress.
        is_new = not step.page and step.key not in self._steps.of(step.occurrence)
        save = partial(self._steps.save_page, step) if step.page else partial(self._steps.save, step, run.run)
        if (refusal := save()) and not step.not_stored:
            refusal = self._space.on_rejected(run, refusal, Shortage(Store.STEPS, size_of_step(step)), save)
        if refusal:
            return refusal
        if is_new:
            self._note_progress(run)
        return Done(revision=self._context.revision)

    def checkpoint(self, command: CheckpointRun) -> Done | Rejected:
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        if run.interrupt_cause:
            message = f"run {run.run} was asked to stop ({run.interrupt_cause}): only its end is accepted"
            return reject(Reason.RUN_INTERRUPTED, message, cause=run.interrupt_cause, run=run.run)
        row = self._runs.occurrence_of(run)
        if refusal := self._space.reserve_data(run, len(command.state) - len(row.checkpoint)):
            return refusal

        updated = self._occurrences.with_timeline_entry(row, "checkpointed", run=run.run, session=run.session)
        # Only new content is progress, which restarts the backoff of deferrals and gives the checkpoint a new revision.
        has_changed = command.state != row.checkpoint
        in_a_row = 0 if has_changed else row.deferrals_in_a_row
        # A checkpoint from before RECORDED_PATHS has no revision yet.
        needs_revision = has_changed or not row.checkpoint_revision
        if needs_revision and self._context.has(Feature.RECORDED_PATHS):
            updated = replace(updated, checkpoint_revision=self._context.revision + 1)
        self._occurrences.put(replace(updated, checkpoint=command.state, deferrals_in_a_row=in_a_row))
        return Done(revision=self._runs.emit(Kind.RUN_CHECKPOINTED, run))

    def _note_progress(self, run: Run) -> None:
        """Reset the occurrence's counts of consecutive lost workers and deferrals.

        The run has reached a new step or effect, so the occurrence is not in a crash loop.
        """
        row = self._runs.occurrence_of(run)
        if row.disturbed_in_a_row or row.deferrals_in_a_row:
            self._occurrences.put(replace(row, disturbed_before_progress=row.disturbed, deferrals_in_a_row=0))
