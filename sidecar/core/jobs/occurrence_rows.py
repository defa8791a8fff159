"""The row of an occurrence, and the values that are derived from its identity (idempotency key, jitter, backoff).

Rules
  * Idempotency keys are used outside the cluster, so they include a hash of the cluster's name and the tenant.
"""

from __future__ import annotations

from enum import IntEnum, unique
from hashlib import blake2b
from itertools import takewhile
from typing import TYPE_CHECKING, Annotated, Protocol

import msgspec

from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.specification import JobSpec, Retry
from sidecar.core.jobs.waits import ApprovalCause, ApprovalRequest, Shortage, Wait
from sidecar.core.kernel.costs import NOTHING, Cost
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key

TIMELINE_MAX = 64
TIMELINE_HEAD_KEPT = 8
TIMELINE_TEXT_MAX = 1_024
# The maximum number of characters of the job's name in an idempotency key. The name only makes the key readable.
KEY_NAME_MAX = 40
_LETTERS_OR_DASHES = bytes(code if chr(code).isalnum() else ord("-") for code in range(256))

Spans = tuple[tuple[int, int], ...]  # ranges of due times, including both ends


@unique
class OccurrenceState(IntEnum):
    PENDING = 1
    RUNNING = 2
    RETRYING = 3  # waiting for its next attempt
    SUCCEEDED = 4
    FAILED = 5
    SKIPPED = 6
    MISSED = 7
    CANCELLED = 8
    UNKNOWN = 9


ENDED = frozenset(
    {
        OccurrenceState.SUCCEEDED,
        OccurrenceState.FAILED,
        OccurrenceState.SKIPPED,
        OccurrenceState.MISSED,
        OccurrenceState.CANCELLED,
        OccurrenceState.UNKNOWN,
    }
)


@unique
class Origin(IntEnum):
    SCHEDULE = 1
    CATCH_UP = 2
    TRIGGER = 3
    BACKFILL = 4


@unique
class ResultType(IntEnum):
    INFERRED = 0
    TEXT = 1
    BYTES = 2
    NOT_KEPT = 3


class TimelineEntry(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """One entry in the timeline of an occurrence. Not to be confused with a handler's stored steps (steps.py)."""

    what: str
    wall_ms: int
    cluster_ms: int
    attempt: int = 0
    run: str = ""
    session: str = ""
    agent: str = ""
    host: str = ""
    cause: str = ""
    actor: str = ""
    reason: str = ""
    identity: Annotated[str, Since(Feature.AUTHORS)] = ""  # authenticated, unlike ``actor``
    pid: Annotated[str, Since(Feature.TIMELINE_PIDS)] = ""
    session_opened_ms: Annotated[int, Since(Feature.DEATHS)] = 0  # only for a start after a lost or stopped run


# The order in which snapshots store the fields of ``Occurrence``. A new field goes last, and none is moved or removed.
STORED_ORDER = (
    "tenant", "job", "due_ms", "sequence", "origin", "state", "job_revision", "created_ms", "created_wall_ms",
    "ready_ms", "start_by_ms", "priority", "reason", "attempt", "run", "checkpoint", "payload", "result", "error",
    "ended_ms", "ended_wall_ms", "expires_ms", "first_due_ms", "count", "held", "canary", "shadow", "steps",
    "disturbed", "awaits_report", "despite_pause", "postponed", "traceparent", "slash_keys", "cost",
    "approved_revision", "wait", "waited", "needed", "may_exceed", "doubted", "cancelled_for", "needs_plain_keys",
    "disturbed_before_progress", "parked", "resumable", "retries", "attempts_before_retry", "nothing_since_backup",
    "one_shot", "lost_allowance", "deferrals_in_a_row", "triggered_by", "by_operator", "reports_costs",
    "checkpoint_revision", "needs_paths", "asked", "forgotten", "spared", "result_type", "restarts", "restart_series",
    "succeeded_token", "handed_over", "outage_since_ms", "key_words", "capped_by_unconfirmed", "kept_payload",
    "woken", "rejected_attempt", "is_follow_up", "has_fixed_deadline", "surplus", "stays", "shortage", "group",
    "behind",
)  # fmt: skip

# A field keeps the position that a base class has given it. So ``Occurrence`` can declare its fields in any order.
if TYPE_CHECKING:
    _InStoredOrder = msgspec.Struct
else:
    _InStoredOrder = msgspec.defstruct("_InStoredOrder", STORED_ORDER, frozen=True, kw_only=True, gc=False)


class Occurrence(_InStoredOrder, frozen=True, kw_only=True, array_like=True, gc=False):
    """One due time of a job and its outcome.

    Each group of fields starts with its invariants, which hold between applies. tests/core/invariants.py checks them.
    """

    # ---- identity: which due time this is ----------------------------------------------------------------------------
    # * The key is (tenant, job, due_ms, sequence).
    # * Triggers and backfills have a ``sequence``, and no other rows do.
    # * ``first_due_ms`` is at most ``due_ms``. Only a MISSED row stands for several due times.

    tenant: str
    job: str
    due_ms: int  # wall time
    sequence: int  # the revision that created the trigger or the backfill
    origin: Origin
    # A row can stand for a range of missed due times: ``count`` of them, from ``first_due_ms`` to ``due_ms``.
    first_due_ms: int = 0
    count: int = 1

    # ---- request: who asked for the work, and on which terms ---------------------------------------------------------
    # * Only a trigger has ``despite_pause``, ``traceparent``, ``key_words`` or a ``group``.
    # * Only a trigger or a backfill has an author, and neither is ever ``one_shot``.

    job_revision: int
    created_ms: int
    created_wall_ms: int
    priority: int = 0
    canary: bool = False
    shadow: bool = False
    # True if the job was a one-shot job when the occurrence was created. Such an occurrence is queued instead of
    # skipped, even if the job later gets a recurring schedule ("Accepted work" in occurrences.py).
    one_shot: Annotated[bool, Since(Feature.ACCEPTED_WORK)] = False
    # The authenticated author, and whether that author is an operator.
    triggered_by: Annotated[str, Since(Feature.AUTHORS)] = ""
    by_operator: Annotated[bool, Since(Feature.OPERATOR_RIGHTS)] = False
    # True if the occurrence was triggered manually while the job was paused.
    despite_pause: Annotated[bool, Since(Feature.JOB_POLICIES)] = False
    # The W3C trace context of the caller that triggered the occurrence.
    traceparent: Annotated[str, Since(Feature.TRACING)] = ""
    # The hashes of the words in the trigger's key, by which a person can search.
    key_words: Annotated[bytes, Since(Feature.KEY_WORDS)] = b""
    # The triggers of one group run one at a time, in order (trigger_groups.py).
    group: Annotated[str, Since(Feature.ORDERED_GROUPS)] = ""

    # ---- state: where the occurrence is in its life ------------------------------------------------------------------
    # * A row has a ``run`` exactly while it is RUNNING. That run is active, and is the row's latest attempt.
    # * The timeline has at most ``TIMELINE_MAX`` entries.

    state: OccurrenceState
    reason: str = ""  # see reasons.py
    run: str = ""  # the run's id
    steps: tuple[TimelineEntry, ...] = ()  # the timeline

    # ---- waiting: when the next attempt may start --------------------------------------------------------------------
    # * Only a PENDING row is ``parked``. Only a PENDING or RETRYING row with a ``group`` is ``behind``.
    # * A row with a ``wait`` has ``waited``, and a row that has ``waited`` is PENDING or RETRYING.
    # * Only a row that has started is ``woken``. Only a RETRYING row has a ``shortage``.

    # The earliest start and the starting deadline, in cluster milliseconds. See ``has_deadline``.
    ready_ms: int
    start_by_ms: int
    # True while the occurrence waits for a pause or a drain to end. It has no starting deadline meanwhile.
    parked: Annotated[bool, Since(Feature.ACCEPTED_WORK)] = False
    # True while the occurrence waits for its turn within its group. It has no starting deadline meanwhile.
    behind: Annotated[bool, Since(Feature.ORDERED_GROUPS)] = False
    # True if the occurrence was queued to wait briefly for the job's previous run to report its end. If no report
    # arrives, the two overlap, and the overlap policy skips this occurrence. See ``without_report_wait``.
    awaits_report: Annotated[bool, Since(Feature.OVERLAP_WAITS)] = False
    # ``wait`` is set while the occurrence waits for an approval or a budget (gates.py). ``waited`` records that there
    # was such a wait, and stays true until the next attempt starts.
    wait: Annotated[Wait | None, Since(Feature.BUDGETS)] = None
    waited: Annotated[bool, Since(Feature.BUDGETS)] = False
    # True for a trigger that was queued although the overlap policy would have skipped it.
    is_follow_up: Annotated[bool, Since(Feature.FOLLOW_UPS)] = False
    # True once a deferral has extended the starting deadline, which the time spent running no longer moves.
    has_fixed_deadline: Annotated[bool, Since(Feature.LONG_DEFERRALS)] = False
    # True if a wake has come since the latest attempt started (retries.py).
    woken: Annotated[bool, Since(Feature.WAKES)] = False
    # Set while the occurrence waits for space (runs/space_waits.py).
    shortage: Annotated[Shortage | None, Since(Feature.SPACE_WAITS)] = None
    # The revision of the job for which the occurrence was approved, or 0.
    approved_revision: Annotated[int, Since(Feature.APPROVALS)] = 0

    # ---- attempts: how many have started, and which do not count against ``attempts_max`` ----------------------------
    # * No attempt is exempted twice, so ``attempts_counted`` is never negative.
    # * Only a row with ``retries`` has ``attempts_before_retry``.

    attempt: int = 0  # the number of the latest attempt, or 0 before the first
    # The attempts that do not count, by how they ended (runs/ends.py).
    disturbed: Annotated[int, Since(Feature.LOST_WORKERS)] = 0  # the worker was stopped or lost
    handed_over: Annotated[int, Since(Feature.HAND_OVERS)] = 0  # a stopping worker handed it over
    postponed: Annotated[int, Since(Feature.DEFERRALS)] = 0  # with a deferral, or for lack of space
    doubted: Annotated[int, Since(Feature.EFFECTS)] = 0  # with an effect in doubt
    asked: Annotated[int, Since(Feature.ACTION_APPROVALS)] = 0  # by asking for the approval of actions
    restarts: Annotated[int, Since(Feature.JOURNAL)] = 0  # with an immediate restart
    # How often a command has retried the ended occurrence (retries.py). Each such retry grants ``attempts_max`` new
    # attempts, so ``attempts_before_retry`` stores how many attempts were used before the latest retry.
    retries: Annotated[int, Since(Feature.ACCEPTED_WORK)] = 0
    attempts_before_retry: Annotated[int, Since(Feature.ACCEPTED_WORK)] = 0

    # ---- streaks: the counts that keep exempt attempts from repeating in a tight loop --------------------------------
    # * No streak is longer than its total: ``disturbed``, ``postponed`` or ``restarts``.

    # The value of ``disturbed`` when the occurrence last reached a new step or effect. The difference between the two
    # is the number of workers that the occurrence has lost without making progress.
    disturbed_before_progress: Annotated[int, Since(Feature.EFFECTS)] = 0
    # The number of deferrals since the occurrence last made progress (deferrals.py).
    deferrals_in_a_row: Annotated[int, Since(Feature.DEFERRAL_BACKOFF)] = 0
    # When a provider first failed among ``deferrals_in_a_row``, or 0. It has no meaning while there are none.
    outage_since_ms: Annotated[int, Since(Feature.OUTAGES)] = 0
    # The first and the last attempt of the latest unbroken series of restarts.
    restart_series: Annotated[tuple[int, int], Since(Feature.JOURNAL)] = (0, 0)

    # ---- inputs: the data that the next attempt starts from ----------------------------------------------------------
    # * Only a row with a known outcome is ``resumable``. Without that, such a row has no payload and no checkpoint.
    # * A success is ``resumable`` only if it has a ``succeeded_token``.
    # * Only a row that has ``asked``, and has neither a ``payload`` nor a known outcome, has a ``kept_payload``.

    payload: bytes | None = None  # overrides the job's payload
    # The job's payload as the run that asked for the approval of actions had it. Unlike ``payload``, it affects neither
    # overlap nor retention, and a retry by command drops it.
    kept_payload: Annotated[bytes | None, Since(Feature.KEPT_PAYLOADS)] = None
    checkpoint: bytes = b""
    # The revision at which ``checkpoint`` got its content.
    checkpoint_revision: Annotated[int, Since(Feature.RECORDED_PATHS)] = 0
    # True if the occurrence has ended and still has the payload and the checkpoint that a retry needs.
    resumable: Annotated[bool, Since(Feature.ACCEPTED_WORK)] = False
    # True if the latest outcome was unknown. ``history_count`` spares such a row as it spares a ``resumable`` one.
    spared: Annotated[bool, Since(Feature.SAFE_REPEATS)] = False
    # The fencing token of the last run that succeeded with effects not done. A plain success clears it.
    succeeded_token: Annotated[int, Since(Feature.RETRIED_SUCCESSES)] = 0

    # ---- outcome: how and when the occurrence ended ------------------------------------------------------------------
    # * The three times are 0 while the row is unfinished. Afterwards, ``expires_ms`` is later than ``ended_ms``.
    # * A ``held`` row is UNKNOWN, or has a ``group`` and no success. Only a held row has ``cancelled_for``.
    # * Only a trigger that has ended, and is not held, is ``surplus``.

    result: bytes = b""
    result_type: Annotated[ResultType, Since(Feature.RESULT_TYPES)] = ResultType.INFERRED
    error: str = ""  # also that of the last attempt, while the occurrence is unfinished
    ended_ms: int = 0
    ended_wall_ms: int = 0
    expires_ms: int = 0  # cluster time at which the row leaves the history
    held: bool = False  # for review; the row does not expire meanwhile
    # True if the row is beyond its job's ``history_count``, and stays only for its caller to collect the result.
    surplus: Annotated[bool, Since(Feature.SPARED_WORK)] = False
    # True if the row was due to be sealed since it last ended, and had to stay in memory (sealing.py).
    stays: Annotated[bool, Since(Feature.SEALED_ROWS)] = False
    # If the occurrence was cancelled while the outcome of one of its effects was unknown, the reason for the
    # cancellation. The occurrence ends as cancelled once all such effects are resolved.
    cancelled_for: Annotated[str, Since(Feature.EFFECTS)] = ""
    # The latest attempt that has failed only because a person rejected its call, or 0.
    rejected_attempt: Annotated[int, Since(Feature.REJECTED_CALLS)] = 0

    # ---- costs: the amounts that were spent, and that the next attempt needs (extensions/budgets) --------------------
    # * A start uses up ``needed`` and ``may_exceed``, so a RUNNING row has neither.
    # * Only a row that has started has a ``cost`` or a ``lost_allowance``.

    # The total cost that the finished attempts have reported.
    cost: Annotated[Cost, Since(Feature.BUDGETS)] = NOTHING
    # True if the worker of a finished attempt has reported a cost. Unlike ``cost``, it ignores corrections.
    reports_costs: Annotated[bool, Since(Feature.COST_LEDGER)] = False
    # The amount that lost attempts may have spent without reporting it. It counts against the job's cap (run_caps.py).
    lost_allowance: Annotated[Cost, Since(Feature.RUN_CAPS)] = NOTHING
    # True if the job's cap has ended the occurrence, and would have sufficed without its unconfirmed cost.
    capped_by_unconfirmed: Annotated[bool, Since(Feature.CAP_CAUSES)] = False
    # ``needed`` is the smallest amount that the next attempt needs from its budgets. ``may_exceed`` lists the budgets
    # that an approver has allowed that attempt to exceed.
    needed: Annotated[Cost, Since(Feature.BUDGETS)] = NOTHING
    may_exceed: Annotated[tuple[Key, ...], Since(Feature.BUDGETS)] = ()

    # ---- repeats: whether the work may have been done without a record -----------------------------------------------
    # * ``forgotten`` lies within the row's own due times. A trigger has none, because no other row shares its work.

    # The row's due times that another occurrence may have run before it left the history (repeats.py).
    forgotten: Annotated[Spans, Since(Feature.SAFE_REPEATS)] = ()
    # True if an operator has stated that no effect without a record happened before the last restore.
    nothing_since_backup: Annotated[bool, Since(Feature.SAFE_RESTORE)] = False

    # ---- older clients: which workers can safely continue the occurrence ---------------------------------------------
    # * Only a PENDING or RETRYING row waits for a newer client.

    # True if the attempts use the effect keys of older clients (legacy/level_1.py).
    slash_keys: Annotated[bool, Since(Feature.UNIQUE_KEYS)] = False
    # True while the occurrence waits for a client that forms today's effect keys (legacy/level_1.py).
    needs_plain_keys: Annotated[bool, Since(Feature.STABLE_KEYS)] = False
    # True while the occurrence waits for a client that follows its recorded path (runs/starts.py).
    needs_paths: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False

    @property
    def fixed_payload(self) -> bytes | None:
        """The payload of the next attempt, or None if that gets the job's newest."""
        return self.kept_payload if self.payload is None else self.payload

    def without_kept_payload(self, spec: JobSpec | None) -> Occurrence:
        """Return the row with the job's newest payload. An approval that showed another one no longer counts."""
        if self.kept_payload is None:
            return self
        is_same = spec is not None and spec.payload == self.kept_payload
        approved_revision = self.approved_revision if is_same else 0
        return msgspec.structs.replace(self, kept_payload=None, approved_revision=approved_revision)

    @property
    def exists_once(self) -> bool:
        """True if no later occurrence would do this work. See ``Occurrences.is_accepted``."""
        if self.origin in (Origin.TRIGGER, Origin.BACKFILL) or self.one_shot:
            return True
        was_retried_by_command = self.retries > 0
        has_requested_approvals = self.asked > 0  # for single calls of a run
        return was_retried_by_command or has_requested_approvals

    @property
    def needs_newer_client(self) -> bool:
        return self.needs_plain_keys or self.needs_paths

    @property
    def disturbed_in_a_row(self) -> int:
        """The number of attempts whose worker was stopped or lost since the last new step or effect."""
        return self.disturbed - self.disturbed_before_progress

    @property
    def lost_in_a_row(self) -> int:
        """Like ``disturbed_in_a_row``, but any other end of an attempt starts the count again."""
        ends = (entry.cause for entry in reversed(self.steps) if entry.what == "run_ended")
        lost = takewhile(lambda cause: cause == reasons.EndCause.LOST, ends)
        return min(self.disturbed_in_a_row, sum(1 for _ in lost))

    @property
    def question(self) -> ApprovalRequest | None:
        return None if self.wait is None else self.wait.question

    @property
    def awaits_actions(self) -> bool:
        """True while actions of its last run are undecided. ``question`` is then the first of their requests."""
        wait = self.wait
        return wait is not None and wait.question is not None and wait.question.cause is ApprovalCause.ACTION

    def approval_request(self) -> tuple[Wait, ApprovalRequest]:
        """Return the wait and its approval request. The occurrence must be waiting for an approval."""
        assert self.wait is not None, f"{self.job} of {self.due_ms} is not set aside"
        assert self.wait.question is not None, f"{self.job} of {self.due_ms} waits for no approval"
        return self.wait, self.wait.question

    @property
    def has_deadline(self) -> bool:
        """True if ``start_by_ms`` is currently enforced."""
        if self.parked or self.behind:
            # These waits suspend the starting deadline, but not the deadline of an approval request.
            return self.question is not None
        if self.state is OccurrenceState.PENDING:
            return True
        # An ordinary retry has no deadline. It gets one by waiting for an approval or a budget (``waited``), for the
        # end of a deferral, or for a newer client.
        return self.waited or self.is_deferred or self.needs_newer_client

    @property
    def attempts_counted(self) -> int:
        """The number of attempts that count against the job's ``attempts_max``."""
        uncounted = self.disturbed + self.postponed + self.doubted + self.asked + self.restarts + self.handed_over
        return self.attempt - uncounted - self.attempts_before_retry

    @property
    def restarts_in_a_row(self) -> int:
        """The number of consecutive restarts just before the current attempt."""
        first_attempt, last_attempt = self.restart_series
        was_just_restarted = last_attempt != 0 and last_attempt == self.attempt - 1
        return last_attempt - first_attempt + 1 if was_just_restarted else 0

    @property
    def is_final_success(self) -> bool:
        """True if the occurrence has succeeded and cannot be retried."""
        return self.state is OccurrenceState.SUCCEEDED and not self.resumable

    @property
    def effects_not_done(self) -> int:
        """The number of effects that a success has left undone."""
        if self.state is not OccurrenceState.SUCCEEDED or not self.reason or self.is_resolved:
            return 0
        _, count = reasons.split_not_done(self.reason)
        return count

    @property
    def is_plain_success(self) -> bool:
        """True if the occurrence has succeeded with no effects not done, and was never retried by command."""
        return self.state is OccurrenceState.SUCCEEDED and not self.retries and not self.effects_not_done

    @property
    def can_continue(self) -> bool:
        """True if a retry, an operator or a backfill may still use the occurrence's steps and effects."""
        if self.state not in ENDED:
            return True
        return self.attempt > 0 and not self.is_final_success

    @property
    def has_undone_payload(self) -> bool:
        """True if the occurrence ended with work left, and its row has the only copy of the work's payload."""
        has_work_left = self.resumable or self.spared  # ``spared`` marks an unknown outcome.
        return has_work_left and self.payload is not None and not self.shadow

    @property
    def is_undone_trigger(self) -> bool:
        """True if a trigger with its own payload has ended with work left, and no operator has given it up."""
        is_payload_trigger = self.origin is Origin.TRIGGER and self.payload is not None and not self.is_rejected
        has_lost_too_many = self.reason == reasons.LOST_TOO_MANY
        return is_payload_trigger and (self.resumable or has_lost_too_many) and not self.is_resolved

    @property
    def is_rejected(self) -> bool:
        """True if the occurrence has failed only because a person rejected its call."""
        return 0 < self.rejected_attempt == self.attempt and self.reason == Why.NOT_RETRYABLE

    @property
    def may_be_rejected(self) -> bool:
        """True if only its calls can show that it was not rejected, because older rows lack ``rejected_attempt``."""
        return self.asked > 0 and self.reason == Why.NOT_RETRYABLE

    @property
    def is_resolved(self) -> bool:
        """True if an operator has given the occurrence its outcome."""
        return reasons.parse(self.reason).why is Why.RESOLVED

    @property
    def is_deferred(self) -> bool:
        """True if the occurrence is waiting after a deferral. ``reason`` then names the agent that deferred it."""
        return self.state is OccurrenceState.RETRYING and reasons.parse(self.reason).why is Why.DEFERRED


assert Occurrence.__struct_fields__ == STORED_ORDER, "a new field of Occurrence must also go last in STORED_ORDER"

OccurrenceKey = tuple[str, str, int, int]


class ClusterName(msgspec.Struct, frozen=True, array_like=True):
    """The cluster's name, which goes into the idempotency keys of due times after ``since_ms``.

    The name is empty until the leader sets it.
    """

    cluster: str = ""
    since_ms: int = 0


class OccurrenceRef(Protocol):
    """The fields that identify an occurrence. Both ``Occurrence`` and ``Run`` have them."""

    @property
    def tenant(self) -> str: ...
    @property
    def job(self) -> str: ...
    @property
    def due_ms(self) -> int: ...
    @property
    def sequence(self) -> int: ...
    @property
    def origin(self) -> Origin: ...


def idempotency_key(row: OccurrenceRef, identity: ClusterName) -> str:
    """Return the occurrence's idempotency key, which is safe to use in HTTP headers and file names.

    A backfill has the same key as the scheduled occurrence of its due time. Each trigger has its own key.
    """
    sequence = row.sequence if row.origin is Origin.TRIGGER else 0
    unique_text = "\0".join((identity.cluster, row.tenant, row.job, str(row.due_ms), str(sequence)))
    digest = blake2b(unique_text.encode(), digest_size=12).hexdigest()
    return f"{key_name(row.job)}-{row.due_ms}-{digest}"


def key_name(job: str) -> str:
    """Return the start of a job's idempotency keys. Similar names can have the same one."""
    return job[:KEY_NAME_MAX].encode("ascii", "replace").translate(_LETTERS_OR_DASHES).decode().strip("-") or "job"


def row_key(row: OccurrenceRef) -> OccurrenceKey:
    return (row.tenant, row.job, row.due_ms, row.sequence)


def progress_key(row: OccurrenceRef) -> ProgressKey:
    """Return the key under which the occurrence's steps and effects are stored.

    A backfill has the same key as the scheduled occurrence of its due time.
    """
    return (row.tenant, row.job, row.due_ms, row.sequence if row.origin is Origin.TRIGGER else 0)


# ---- deterministic jitter ------------------------------------------------------------------------------------------


def spread(span: int, *parts: object) -> int:
    """Hash ``parts`` to a number from 0 to ``span``. The result is the same on every node and in every release."""
    text = "\0".join(map(str, parts))
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest()) % (span + 1)


def jitter(spec: JobSpec, tenant: str, job: str, due_ms: int, sequence: int) -> int:
    return spread(spec.jitter_ms, "jitter", tenant, job, due_ms, sequence) if spec.jitter_ms else 0


def is_canary(spec: JobSpec, tenant: str, job: str, due_ms: int) -> bool:
    if spec.canary is None:
        return False
    percentile = spread(99, "canary", tenant, job, due_ms)
    return percentile < spec.canary.percent


def backoff_ms(retry: Retry, row: Occurrence, step: int | None = None) -> int:
    """Return the delay before the next attempt.

    ``step`` is the position in the backoff sequence, starting at 1. It defaults to the number of counted attempts.
    """
    if step is None:
        step = row.attempts_counted
    power = max(0, step - 1)
    grown_ms: int = retry.initial_ms * retry.multiplier_percent**power // 100**power
    base_ms = min(retry.max_ms, grown_ms)
    jitter_max_ms = base_ms * retry.jitter_percent // 100
    return base_ms + spread(jitter_max_ms, "backoff", row.tenant, row.job, row.due_ms, row.sequence, row.attempt)


UNFINISHED = frozenset({OccurrenceState.PENDING, OccurrenceState.RUNNING, OccurrenceState.RETRYING})
WAITING = frozenset({OccurrenceState.PENDING, OccurrenceState.RETRYING})


def append_to_timeline(steps: tuple[TimelineEntry, ...], step: TimelineEntry) -> tuple[TimelineEntry, ...]:
    """Return the timeline with ``step`` appended.

    A full timeline keeps its first and its latest entries. Consecutive checkpoints are collapsed into the last one.
    """
    if steps and step.what == "checkpointed" and steps[-1].what == step.what:
        return (*steps[:-1], step)
    if len(steps) < TIMELINE_MAX:
        return (*steps, step)
    return (*steps[:TIMELINE_HEAD_KEPT], *steps[TIMELINE_HEAD_KEPT + 1 :], step)
