"""The rows of the dedup log, and their sizes. records.py has the rules and the terms."""

from __future__ import annotations

from enum import IntEnum, unique
from typing import Annotated

import msgspec

from sidecar.core.coordination.commands import NO_PLACEMENT, OwnerLoss, Placement
from sidecar.core.kernel.field_bounds import ERROR_BYTES_MAX, RETENTION_LONG_MS
from sidecar.core.kernel.levels import Feature, Since
from sidecar.sealed_rows import FOREVER_MS

# Each record counts this many bytes against ``record_bytes_max``, in addition to its key, fingerprint, result and
# error.
RECORD_OVERHEAD_BYTES = 256
# Reserved for the outcome of each running attempt, so that any error, or a result of up to this size, always fits.
OUTCOME_RESERVE_BYTES = ERROR_BYTES_MAX

RecordKey = tuple[str, str]  # tenant, idempotency key
# Identifies the occurrence that steps and effects belong to: tenant, job, due time, and the sequence of a trigger
# (otherwise 0). Occurrences that share an idempotency key also share this key.
ProgressKey = tuple[str, str, int, int]


@unique
class RecordState(IntEnum):
    IN_PROGRESS = 1
    COMPLETED = 2
    FAILED = 3
    UNKNOWN = 4
    RETRYABLE = 5


@unique
class RetentionKind(IntEnum):
    GIVEN = 0  # by the caller, or by an older release that has not recorded who chose it
    DEFAULT = 1
    # The default, for a decorated effect. The placement cannot tell, because a lost step marks any effect as decorated.
    DECORATED = 2
    UNTIL_SUCCESS = 3  # like DECORATED, for an effect that began with LASTING_KEYS
    GIVEN_TO_TRIGGER = 4


class PastDoubt(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """An attempt at an effect whose outcome was unknown for a time. Only the occurrence's story reads it."""

    begun_wall_ms: int
    duration_ms: int
    settled_wall_ms: int


class Effect(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """The link from a record to the occurrence that caused the effect."""

    occurrence: ProgressKey
    # The last run that began the effect, or that tried to begin it while the effect had no outcome.
    run: str
    name: str
    detail: str
    begun_wall_ms: int
    # When the effect's outcome became unknown. The record's ``ended_ms`` cannot be used for this, because it is
    # overwritten when the outcome is resolved.
    stopped_ms: int = 0
    placement: Annotated[Placement, Since(Feature.RECORDED_PATHS)] = NO_PLACEMENT
    # The revision at which the last attempt stopped running. Clients compare it with that of the checkpoint.
    ended_revision: Annotated[int, Since(Feature.RECORDED_PATHS)] = 0
    # True if the effect is retryable, and its owner has stated that no attempt can have happened.
    rejected: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False
    # True if an operator has accepted the new path on which the effect was held.
    cleared: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False
    # The next attempt overwrites the record, and an agent that was lost may never have reported its call.
    past_doubts: Annotated[tuple[PastDoubt, ...], Since(Feature.PAST_DOUBTS)] = ()


class TriggerEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How the work of a trigger's key ended (trigger_ends.py)."""

    state: int  # an ``OccurrenceState``
    wall_ms: int
    why: str = ""  # only the keyword of the reason
    effects_not_done: int = 0
    notices: tuple[int, ...] = ()  # those that make a success doubtful


class Record(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    tenant: str
    key: str
    state: RecordState
    attempt: int
    owner: str
    fingerprint: bytes
    owner_loss: OwnerLoss
    retention_ms: int
    begun_ms: int
    ended_ms: int = 0
    expires_ms: int = 0
    result: bytes = b""
    error: str = ""
    fence_lease: str = ""
    fence_token: int = 0
    effect: Annotated[Effect | None, Since(Feature.EFFECTS)] = None
    # True if an operator, and not the owner, has given this attempt its outcome.
    resolved: Annotated[bool, Since(Feature.REPAIRS)] = False
    # The occurrence that a trigger with this key created.
    triggered: Annotated[ProgressKey | None, Since(Feature.TRIGGER_KEYS)] = None
    # If the record is a person's rejection of an effect with job scope: the occurrence that had asked (claims.py).
    rejected_for: Annotated[tuple[str, str, int, int] | None, Since(Feature.JOB_SCOPE)] = None
    # True while the record has its state only because its owner's session has ended, and whether an operator had opened
    # that session.
    orphaned: Annotated[bool, Since(Feature.LATE_OUTCOMES)] = False
    of_operator: Annotated[bool, Since(Feature.LATE_OUTCOMES)] = False
    # True if the owner has reported on this attempt from a later session.
    late: Annotated[bool, Since(Feature.LATE_OUTCOMES)] = False
    # Final once ``triggered`` has left the table. Until then, the occurrence itself has the outcome.
    trigger_end: Annotated[TriggerEnd | None, Since(Feature.TRIGGER_ENDS)] = None
    retention_kind: Annotated[RetentionKind, Since(Feature.EXTENDED_KEYS)] = RetentionKind.GIVEN
    # True if a retention of a day was extended (legacy/level_9.py). ``counted_until_ms`` is then when the record would
    # have expired without that, or 0 once it would be gone.
    extended: Annotated[bool, Since(Feature.EXTENDED_KEYS)] = False
    counted_until_ms: Annotated[int, Since(Feature.EXTENDED_KEYS)] = 0
    # True if a second call of the owner has received this attempt (requests.py).
    grant_shared: Annotated[bool, Since(Feature.SHARED_GRANTS)] = False
    # If this attempt follows tries that may have happened: the key of the first one's record, which can be this record.
    first_key: Annotated[str, Since(Feature.FIRST_TRIES)] = ""
    # True for a sealed record that its sealed occurrence keeps past its retention.
    kept: Annotated[bool, Since(Feature.SEALED_ROWS)] = False
    # True for an effect with job scope whose sealed occurrence names it. It may then be sealed, or in memory.
    bundled: Annotated[bool, Since(Feature.SEALED_ROWS)] = False

    @property
    def group(self) -> ProgressKey | None:
        """The occurrence with which an effect or a trigger's key is sealed."""
        return self.effect.occurrence if self.effect else self.triggered

    @property
    def visible_until_ms(self) -> int:
        """The time at which a sealed record expires."""
        return FOREVER_MS if self.kept else self.expires_ms

    @property
    def is_keyed_effect(self) -> bool:
        return self.effect is not None and bool(self.effect.placement.key_definition)

    @property
    def is_counted(self) -> bool:
        """True if the record counts against limits and quotas."""
        return not self.extended or self.counted_until_ms > 0

    @property
    def is_trigger_effect(self) -> bool:
        """True for an effect on a trigger's recorded path that no other occurrence can use."""
        if self.effect is None:
            return False
        _, _, _, sequence = self.effect.occurrence
        return sequence > 0 and self.effect.placement.decorated and not self.effect.placement.job_scope

    @property
    def ends_with_success(self) -> bool:
        """True if the record's month ends early once its occurrence has finally succeeded."""
        if self.retention_kind is RetentionKind.UNTIL_SUCCESS:
            return self.retention_ms == RETENTION_LONG_MS and not self.has_job_scope
        return self.extended and self.retention_kind is RetentionKind.DECORATED and self.is_trigger_effect

    @property
    def has_job_scope(self) -> bool:
        return self.effect is not None and self.effect.placement.job_scope

    @property
    def needs_lookup(self) -> bool:
        """True if an earlier attempt may have caused this retryable effect, so the next one must look it up first."""
        if self.effect is None or self.effect.rejected:  # A clearly rejected effect cannot have happened.
            return False
        return self.state is RecordState.RETRYABLE and self.owner_loss is OwnerLoss.RETRY

    @property
    def has_open_try(self) -> bool:
        """True if this effect is retryable, and nobody has ruled out that it has happened."""
        if self.effect is None or self.effect.rejected or self.state is not RecordState.RETRYABLE:
            return False
        if self.effect.placement.stands_for:  # A hold is no try, but it may have replaced the record of one.
            return bool(self.first_key)
        return not self.resolved and (self.needs_lookup or bool(self.first_key))

    @property
    def holds_whole_path(self) -> bool:
        return self.effect is not None and self.effect.placement.whole_path

    @property
    def lacks_result(self) -> bool:
        """True if the work is done and its result is unknown. An empty result from the owner is a result."""
        if self.state is not RecordState.COMPLETED or self.result:
            return False
        if self.holds_whole_path:  # This record is a question to an operator, and never has a result.
            return False
        if self.resolved:  # An operator has completed the record without giving a result.
            return True
        if self.error:  # The error explains why the result was not kept.
            return True
        # Records from before REPAIRS lack ``resolved``, so infer it: unless the owner has reported late, only an
        # operator can have completed a record that was in doubt.
        was_in_doubt = self.effect is not None and self.effect.stopped_ms > 0
        return was_in_doubt and not self.late


AWAITING_OUTCOME = (RecordState.IN_PROGRESS, RecordState.UNKNOWN)


def size_of(record: Record) -> int:
    """Return the number of bytes that a record counts against record_bytes_max."""
    may_get_outcome = record.state in AWAITING_OUTCOME or record.orphaned
    reserve = OUTCOME_RESERVE_BYTES if may_get_outcome else 0
    texts = len(record.key.encode()) + len(record.error.encode()) + len(record.first_key.encode())
    if record.effect is not None:
        texts += len((record.effect.name + record.effect.detail).encode()) + placement_size(record.effect.placement)
    return RECORD_OVERHEAD_BYTES + texts + len(record.fingerprint) + len(record.result) + reserve


def disk_size_of(key_bytes: int, size_bytes: int) -> int:
    """Estimate the bytes on disk of a row, such as a record of some ``size_of``.

    Its key is stored three times, and pages have gaps.
    """
    return size_bytes + 2 * key_bytes + min(size_bytes * size_bytes // 2_048, 4_096)


def placement_size(placement: Placement) -> int:
    digests = placement.arguments + placement.inputs
    return len((placement.key_definition + placement.inside + placement.stands_for + digests).encode())
