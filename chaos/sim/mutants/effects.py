"""Mutants of the rules that keep steps and effects from being repeated after restores, backfills and evictions."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from tenure._base.runtime.drivers import Driver
from tenure._durable.effects import Effect
from tenure._jobs.active_run import ActiveRun
from tenure._session.records.attempts import AttemptState

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.coordination.commands import BeginRecord
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.records import Records
from sidecar.core.coordination.restored import Restoration
from sidecar.core.jobs import occurrence_table
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.repeats import Repeats
from sidecar.core.jobs.runs import job_scope
from sidecar.core.jobs.runs.progress import Progress
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.step_space import Need

# ---- restores --------------------------------------------------------------------------------------------------------


@register_mutant("effects", breaks="effect-twice")
def skip_the_lookup_after_a_restore() -> Patches:
    """Make the client call a lookup only from a record's second attempt, although a restore may have lost the first."""
    look_up = Effect._look_up

    async def look_up_later(self: Effect, driver: Driver, attempt: AttemptState) -> Any:
        return await look_up(self, driver, attempt) if attempt.number > 1 else None

    yield Effect, "_look_up", look_up_later


@register_mutant("effects", breaks="effect-twice")
def trust_a_retryable_record_of_the_backup() -> Patches:
    """Try an effect again that the backup records as not done, although it may have happened since."""
    may_be_lost = Progress._may_be_lost_by_restore

    def only_without_record(self: Progress, command: BeginRecord, run: Run, before: Record | None) -> bool:
        return before is None and may_be_lost(self, command, run, before)

    yield Progress, "_may_be_lost_by_restore", only_without_record


@register_mutant("effects", breaks="effect-twice")
def trust_a_backfill_after_a_restore() -> Patches:
    """Assume that an occurrence that was created after a restore cannot have run, although it was due before."""
    may_have_run = Restoration.may_have_run

    def by_creation(self: Restoration, row: Occurrence) -> bool:
        return may_have_run(self, replace(row, due_ms=row.created_wall_ms))

    yield Restoration, "may_have_run", by_creation


@register_mutant("effects", breaks="effect-twice")
def vouch_for_every_later_restore() -> Patches:
    """Keep an operator's statement that an occurrence did nothing since the backup, when another one is restored."""
    yield Occurrences, "withdraw_statements", lambda self: None


# ---- forgotten work --------------------------------------------------------------------------------------------------


@register_mutant("effects", breaks="ran-after-success")
def backfill_a_forgotten_success() -> Patches:
    """Take a due time that has left the history for one that never ran."""
    yield Repeats, "forget", lambda self, key, spans: None
    # Most of these due times precede a restore, which would be a second obstacle.
    obstacle = Repeats.obstacle
    yield Repeats, "obstacle", lambda self, *args, restored: obstacle(self, *args, restored=False)


@register_mutant("effects", breaks="effect-twice")
def trust_keys_after_an_eviction() -> Patches:
    """Let a retry whose steps were evicted skip effects with a key, although the new results can change the keys."""
    yield JobRecords, "require_path", lambda self, effects, after_loss=False: None


@register_mutant("effects", breaks="step-twice")
def evict_the_steps_of_unfinished_work() -> Patches:
    """Let a full step store evict the results of occurrences that are queued or running."""
    need_of = occurrence_table._need_of
    yield occurrence_table, "_need_of", lambda row: Need.RETRY if need_of(row) is Need.RUN else need_of(row)


# ---- job scope -------------------------------------------------------------------------------------------------------


@register_mutant("effects", breaks="effect-twice")
def ignore_another_occurrences_doubt() -> Patches:
    """Begin an effect with job scope although another occurrence has it in doubt."""
    yield job_scope, "_PRECEDENCE", tuple(each for each in job_scope._PRECEDENCE if each is not RecordState.UNKNOWN)


@register_mutant("effects", breaks="effect-twice")
def skip_the_lookup_after_another_occurrence() -> Patches:
    """Number an effect with job scope as a first try, although another occurrence's try may have happened."""
    begin = Records.begin
    yield (
        Records,
        "begin",
        lambda self, command, earlier_tries=0, *given, **named: begin(self, command, 0, *given, **named),
    )


# ---- the client ------------------------------------------------------------------------------------------------------


@register_mutant("effects", breaks="effect-twice")
def take_a_falsy_lookup_for_nothing() -> Patches:
    """Make the client repeat an effect whose lookup has found a result such as 0."""
    look_up = Effect._look_up

    async def truthy_only(self: Effect, driver: Driver, attempt: AttemptState) -> Any:
        return await look_up(self, driver, attempt) or None

    yield Effect, "_look_up", truthy_only


@register_mutant("effects", breaks="effect-after-end")
def start_an_effect_after_its_run() -> Patches:
    """Make the client start an effect without checking that its run is still valid."""
    yield ActiveRun, "raise_if_cancelled", lambda self: None
