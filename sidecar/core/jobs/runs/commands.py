"""The commands with which workers get runs and report on them."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec

from sidecar.core.jobs.occurrence_rows import ResultType
from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.cost_texts import costs_problem
from sidecar.core.kernel.costs import NOTHING, Causes, Cost
from sidecar.core.kernel.field_bounds import (
    Actor,
    Bound,
    Checkpoint,
    Detail,
    Error,
    Info,
    JobName,
    Key,
    Name,
    Outcome,
    ReasonText,
    SessionId,
    Tenant,
)
from sidecar.core.kernel.levels import Feature, Since


def _served_problem(jobs: tuple[str, ...], low: int) -> str | None:
    if not low <= len(jobs) <= bounds.SERVED_JOBS_MAX:
        return f"jobs must be {low} to {bounds.SERVED_JOBS_MAX}"
    if not all(bounds.fits(job, 1, bounds.JOB_NAME_BYTES_MAX) for job in jobs):
        return f"each of jobs must be 1 to {bounds.JOB_NAME_BYTES_MAX} bytes of UTF-8"
    return None


class ServeJobs(Command, frozen=True, tag=50):
    """Replace the list of jobs that a session serves. Each entry is a job name, or a prefix followed by ``*``."""

    tenant: Tenant
    session: SessionId
    jobs: tuple[str, ...]
    slots: Annotated[int, Bound(0, bounds.SLOTS_MAX)]
    plain_keys: Annotated[bool, Since(Feature.UNIQUE_KEYS)] = False
    follows_paths: Annotated[bool, Since(Feature.RECORDED_PATHS)] = False

    def problem(self) -> str | None:
        return _served_problem(self.jobs, 0)  # an empty list is how a worker stops taking runs


class ClaimRun(Command, frozen=True, tag=51):
    """Assign the next run of these jobs to a session that polls for work. The session needs no free slot."""

    tenant: Tenant
    session: SessionId
    jobs: tuple[str, ...]
    is_last: Annotated[bool, Since(Feature.FINAL_ANSWERS)] = False  # as in BeginRecord

    def problem(self) -> str | None:
        return _served_problem(self.jobs, 1)


class HolderCommand(Command, frozen=True):
    """The base class of the commands that only a run's holder may send."""

    tenant: Tenant
    session: SessionId
    run: Name
    token: int


class DeliverRun(HolderCommand, frozen=True, tag=58):
    """Record that a run is about to be sent to its worker. The worker cannot have started it before this entry."""

    LEVEL = Feature.LOST_WORKERS
    REPEATABLE = True


class CheckpointRun(HolderCommand, frozen=True, tag=52):
    state: Checkpoint


class SaveStep(HolderCommand, frozen=True, tag=59):
    """Store the result of a step, so that later attempts of the same occurrence can reuse it."""

    LEVEL = Feature.EFFECTS
    REQUIRED = ("key",)

    key: Key
    name: Info = ""
    detail: Name = ""
    result: Annotated[bytes, Bound(0, bounds.KEPT_BYTES_MAX)] = b""
    # The reason why the step's result could not be stored, or empty.
    not_stored: Annotated[str, Bound(0, bounds.NOT_KEPT_BYTES_MAX)] = ""
    duration_ms: Annotated[int, Bound(0, bounds.STEP_DURATION_MAX_MS)] = 0
    # If not 0, ``result`` is this page of the occurrence's journal (steps.py).
    journal_page: Annotated[int, Since(Feature.JOURNAL), Bound(0, bounds.COUNT_MAX)] = 0

    def problem(self) -> str | None:
        return "journal_page excludes not_stored" if self.journal_page and self.not_stored else None


class CallState(IntEnum):
    RUNNING = 1
    DONE = 2
    REUSED = 3
    FAILED = 4
    DEFERRED = 5
    UNFINISHED = 6


class Notice(IntEnum):
    MERGED = 1
    OTHER_ARGUMENTS = 2
    SKIPPED = 3
    OTHER_PROMPT = 4
    STATE_NOT_RESTORED = 5
    IN_TRANSACTION = 6
    LEFTOVER_PROCESS = 7


class Call(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """One call of an attempt, as its worker describes it. The API has a message with the same fields."""

    number: int
    kind: int
    state: CallState
    key: str = ""
    name: str = ""
    detail: str = ""
    depth: int = 0
    offset_ms: int = 0
    duration_ms: int = 0
    cost: Cost | None = None
    error: str = ""
    arguments: str = ""
    traceback: str = ""
    fatal: bool = False
    notice: Annotated[int, Since(Feature.CALL_NOTICES)] = 0
    keyed: Annotated[bool, Since(Feature.DOUBTFUL_SUCCESSES)] = False

    @property
    def size(self) -> int:
        return len(f"{self.key}{self.name}{self.detail}{self.error}{self.arguments}{self.traceback}".encode())


def _calls_problem(calls: tuple[Call, ...], count_max: int, bytes_max: int) -> str | None:
    """Check only the total size. That bounds the state, and nothing that runs depends on a call's fields."""
    if len(calls) > count_max or sum(each.size for each in calls) > bytes_max:
        return f"calls must be at most {count_max}, with at most {bytes_max} bytes"
    return None


class ReportCalls(HolderCommand, frozen=True, tag=113):
    LEVEL = Feature.CALL_REPORTS

    calls: tuple[Call, ...]

    def problem(self) -> str | None:
        return _calls_problem(self.calls, bounds.CALLS_MAX, bounds.CALLS_BYTES_MAX)


class CompleteRun(HolderCommand, frozen=True, tag=53):
    result: Outcome = b""
    # If the run succeeded but its result could not be stored, the reason why.
    not_kept: Annotated[str, Since(Feature.LARGE_RESULTS), Bound(0, bounds.NOT_KEPT_BYTES_MAX)] = ""
    # The total cost of the run, or None if the worker reported none.
    spent: Annotated[Cost | None, Since(Feature.BUDGETS)] = None
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    result_type: Annotated[ResultType, Since(Feature.RESULT_TYPES)] = ResultType.INFERRED
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()
    # Calls with a notice. Their own report may have been lost, and would be rejected after this one.
    calls: Annotated[tuple[Call, ...], Since(Feature.DOUBTFUL_SUCCESSES)] = ()

    def problem(self) -> str | None:
        if self.calls and (found := _calls_problem(self.calls, bounds.FINAL_CALLS_MAX, bounds.FINAL_CALLS_BYTES_MAX)):
            return found
        return costs_problem(self.spent, self.in_doubt, causes=self.causes)


class DelaySource(IntEnum):
    """The source of a deferral's delay (deferrals.py). Older clients do not report it."""

    UNKNOWN = 0
    HANDLER = 1
    PROVIDER = 2
    GUESS = 3


class ActionRequest(msgspec.Struct, frozen=True, array_like=True):
    """A call that a person must approve first. ``key`` identifies it and its arguments within the occurrence."""

    key: str
    function: str
    arguments: str
    effect: Annotated[str, Since(Feature.BOUND_APPROVALS)] = ""  # the key of the effect's record
    job_scope: Annotated[bool, Since(Feature.JOB_SCOPE)] = False

    @property
    def size(self) -> int:
        return len(f"{self.key}{self.function}{self.arguments}{self.effect}".encode())


class FailRun(HolderCommand, frozen=True, tag=54):
    error: Error
    retryable: bool
    retry_after_ms: Annotated[
        int, Bound(0, bounds.RETRY_AFTER_MAX_MS, later=((Feature.TRUE_TIMES, bounds.DELAY_MAX_MS),))
    ] = 0
    # The attempt ended because its worker was stopped, not because the work failed.
    worker_stopped: Annotated[bool, Since(Feature.LOST_WORKERS)] = False
    # True for a deferral: the run did not fail, but an external service asked the run to try again later.
    not_now: Annotated[bool, Since(Feature.DEFERRALS)] = False
    spent: Annotated[Cost | None, Since(Feature.BUDGETS)] = None
    # If a budget stopped the run, the amount that the next attempt needs from its budgets. ``not_now`` is then True.
    needed: Annotated[Cost, Since(Feature.BUDGETS)] = NOTHING
    # True if the worker states that the attempt had no effect. Even an at-most-once occurrence may then start again.
    nothing_done: Annotated[bool, Since(Feature.STOPPED_RUNS)] = False
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    delay_source: Annotated[DelaySource, Since(Feature.DEFERRAL_BACKOFF)] = DelaySource.UNKNOWN
    actions: Annotated[tuple[ActionRequest, ...], Since(Feature.ACTION_APPROVALS)] = ()
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()
    # True if the attempt only replayed, and the next one will do the work.
    replayed_errors: Annotated[bool, Since(Feature.JOURNAL)] = False
    # True if a stopping worker has ended the attempt between two calls.
    handed_over: Annotated[bool, Since(Feature.HAND_OVERS)] = False
    # True if a model provider's failure has caused the deferral (deferrals.py).
    provider_failed: Annotated[bool, Since(Feature.OUTAGES)] = False
    # True if a sidecar takes back a claimed run that it could not deliver. That is rejected for a shared grant.
    is_undo: Annotated[bool, Since(Feature.SHARED_GRANTS)] = False
    # True if a failure that is not ``retryable`` was not the handler's decision, so that it stops the run's group.
    stops_group: Annotated[bool, Since(Feature.ORDERED_GROUPS)] = False

    def problem(self) -> str | None:
        if len(self.actions) > bounds.ACTIONS_MAX or sum(each.size for each in self.actions) > bounds.ACTIONS_BYTES_MAX:
            return f"actions must be at most {bounds.ACTIONS_MAX}, with at most {bounds.ACTIONS_BYTES_MAX} bytes"
        names = (
            ("key", 1, bounds.ACTION_KEY_BYTES_MAX),
            ("function", 1, bounds.INFO_FIELD_BYTES_MAX),
            ("effect", 0, bounds.KEY_BYTES_MAX),
        )
        for each in self.actions:
            if problem := bounds.texts_problem(each, "actions.", names):
                return problem
            if each.job_scope and not each.effect:
                return "actions.job_scope needs actions.effect"
        return costs_problem(self.spent, self.needed, self.in_doubt, causes=self.causes)


class AcknowledgeInterrupt(HolderCommand, frozen=True, tag=55):
    detail: Detail = ""
    spent: Annotated[Cost | None, Since(Feature.BUDGETS)] = None
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()

    def problem(self) -> str | None:
        return costs_problem(self.spent, self.in_doubt, causes=self.causes)


class InterruptRun(Command, frozen=True, tag=56):
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    run: Name
    actor: Actor
    reason: ReasonText


class CancelOccurrence(Command, frozen=True, tag=66):
    """Cancel one occurrence, whether it waits, runs or is held."""

    LEVEL = Feature.CANCELLATIONS
    REQUIRED = ("actor", "reason")

    tenant: Tenant
    job: JobName
    due_ms: int
    sequence: int
    actor: Actor
    reason: ReasonText
