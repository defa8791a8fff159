"""The records, steps and checkpoints of all test doubles. The doubles decide who may change them, and when."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from tenure.testing._fake.checks import DAY_MS, conflict
from tenure.v1 import dedup_pb2, job_pb2
from tenure.v1.dedup_pb2 import (
    RECORD_STATE_COMPLETED,
    RECORD_STATE_FAILED,
    RECORD_STATE_IN_PROGRESS,
    RECORD_STATE_RETRYABLE,
    RECORD_STATE_UNKNOWN,
    Record,
)

_OUTCOMES = {
    RECORD_STATE_IN_PROGRESS: dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS,
    RECORD_STATE_COMPLETED: dedup_pb2.BEGIN_OUTCOME_COMPLETED,
    RECORD_STATE_FAILED: dedup_pb2.BEGIN_OUTCOME_FAILED,
    RECORD_STATE_UNKNOWN: dedup_pb2.BEGIN_OUTCOME_UNKNOWN,
}


class Store:
    """The state that outlives an attempt. An occurrence is identified by its idempotency key."""

    def __init__(self, now_ms: Callable[[], int], on_finished: Callable[[str], None] = lambda key: None) -> None:
        self.records: dict[str, Record] = {}
        self.steps: dict[str, dict[str, job_pb2.GetStepResponse]] = {}  # by occurrence, and then by the step's key
        self.occurrence_of: dict[str, str] = {}  # by the record key of an effect
        self._now_ms, self._on_finished = now_ms, on_finished
        self._next_revision = itertools.count(1).__next__  # orders the ends of effects and the checkpoints

    def find(self, key: str) -> Record | None:
        record = self.records.get(key)
        # The record of a job's effect does not expire here, because its occurrence may still continue.
        if record is not None and not record.job and 0 < record.expires_ms <= self._now_ms():
            del self.records[key]
        return self.records.get(key)

    def begin(
        self, request: dedup_pb2.BeginRecordRequest, tenant: str, session_id: str, run: job_pb2.Run | None
    ) -> dedup_pb2.BeginRecordResponse:
        """Start a record's next attempt, or return the state that prevents it. ``run`` makes the record an effect."""
        record = self.find(request.key)
        if record is not None and record.fingerprint != request.fingerprint:
            raise conflict("RECORD_MISMATCH", "the key was already used with a different payload")
        if record is not None and record.state != RECORD_STATE_RETRYABLE:
            if run is not None and record.job and record.state in (RECORD_STATE_IN_PROGRESS, RECORD_STATE_UNKNOWN):
                record.run_token = run.token
            no_result = record.state == RECORD_STATE_COMPLETED and record.error
            outcome = dedup_pb2.BEGIN_OUTCOME_FAILED if no_result else _OUTCOMES[record.state]
            return dedup_pb2.BeginRecordResponse(outcome=outcome, record=record)
        before = record or Record()
        record = self.records[request.key] = Record(
            tenant=tenant,
            key=request.key,
            state=RECORD_STATE_IN_PROGRESS,
            attempt=before.attempt + 1,
            fingerprint=request.fingerprint,
            owner_session_id=session_id,
            owner_loss=request.owner_loss or dedup_pb2.OWNER_LOSS_POLICY_RETRY,
            fence=request.fence if request.HasField("fence") else None,
            begun_ms=self._now_ms(),
            retention_ms=request.retention_ms or 30 * DAY_MS,
            name=request.name,
            detail=request.detail,
            cleared=before.cleared and not request.placement.stands_for,
        )
        if run is not None:
            if request.placement.ListFields():
                record.placement.CopyFrom(request.placement)
            record.job, record.due_wall_ms, record.sequence = run.job, run.due_wall_ms, run.sequence
            record.run_token, self.occurrence_of[record.key] = run.token, run.idempotency_key
        return dedup_pb2.BeginRecordResponse(outcome=dedup_pb2.BEGIN_OUTCOME_NEW, record=record)

    def finish(self, record: Record, state: Any, result: bytes = b"", error: str = "") -> None:
        if record.job and record.state == RECORD_STATE_IN_PROGRESS:
            record.ended_revision = self._next_revision()
        record.state, record.result, record.error, record.ended_ms = state, result, error, self._now_ms()
        record.expires_ms = 0 if state == RECORD_STATE_UNKNOWN else record.ended_ms + record.retention_ms
        self._on_finished(record.key)

    def fail(self, record: Record, request: dedup_pb2.FailRecordRequest) -> None:
        if request.took_effect:
            self.finish(record, RECORD_STATE_COMPLETED, error=request.error or "its result was not stored")
        elif request.in_doubt:
            self.finish(record, RECORD_STATE_UNKNOWN, error=request.error)
        else:
            state = RECORD_STATE_RETRYABLE if request.retryable else RECORD_STATE_FAILED
            record.rejected = bool(record.job) and request.retryable and request.rejected
            self.finish(record, state, error=request.error)

    def lose_owner(self, record: Record) -> None:
        """Apply the ``on_owner_loss`` policy to a record, if it is in progress."""
        if record.state == RECORD_STATE_IN_PROGRESS:
            unknown = record.owner_loss == dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN
            self.finish(record, RECORD_STATE_UNKNOWN if unknown else RECORD_STATE_RETRYABLE)

    def effects(self, occurrence: str) -> list[Record]:
        return [record for key, record in self.records.items() if self.occurrence_of.get(key) == occurrence]

    def effects_in_doubt(self, occurrence: str) -> list[Record]:
        return [record for record in self.effects(occurrence) if record.state == RECORD_STATE_UNKNOWN]

    def get_step(self, run: job_pb2.Run, key: str) -> job_pb2.GetStepResponse:
        return self.steps.get(run.idempotency_key, {}).get(key, job_pb2.GetStepResponse())

    def save_step(self, run: job_pb2.Run, request: job_pb2.SaveStepRequest) -> None:
        """Save a step. The first stored result is kept."""
        steps = self.steps.setdefault(run.idempotency_key, {})
        step = steps.setdefault(request.key, job_pb2.GetStepResponse(position=len(steps)))
        if not step.HasField("result"):
            result = None if request.not_stored else request.result
            step.MergeFrom(job_pb2.GetStepResponse(result=result, saved_ms=self._now_ms()))

    def save_checkpoint(self, run: job_pb2.Run, state: bytes) -> None:
        if run.interrupted:
            raise conflict("RUN_INTERRUPTED", f"run {run.run_id} was interrupted")
        if state != run.checkpoint or not run.checkpoint_revision:
            run.checkpoint, run.checkpoint_revision = state, self._next_revision()

    def announce_progress(self, run: job_pb2.Run) -> None:
        """Set the fields that tell a new run about the steps and effects of earlier attempts."""
        effects = self.effects(run.idempotency_key)
        run.may_have_steps |= run.idempotency_key in self.steps
        run.has_effects |= bool(effects)
        run.has_path |= any(record.placement.decorated for record in effects)
