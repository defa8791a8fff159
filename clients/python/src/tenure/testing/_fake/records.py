"""Idempotency records in the fake sidecar."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tenure.testing._fake.checks import (
    DAY_MS,
    STORED_BYTES_MAX,
    check_key,
    check_range,
    check_required,
    check_size,
    conflict,
    not_found,
)
from tenure.testing._fake.leases import FakeLeases
from tenure.testing._fake.sessions import Session
from tenure.v1 import dedup_pb2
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
_RESOLVED = {
    dedup_pb2.RESOLUTION_FAILED: RECORD_STATE_FAILED,
    dedup_pb2.RESOLUTION_RETRY: RECORD_STATE_RETRYABLE,
}


class FakeRecords(FakeLeases):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.records: dict[str, Record] = {}
        self._revision = 0  # orders the ends of effects and the checkpoints
        self._waiting_begins: dict[tuple[Session, int], dedup_pb2.BeginRecordRequest] = {}

    def _on_record_begun(self, record: Record, session: Session, request: dedup_pb2.BeginRecordRequest) -> None:
        """Handle a request to begin a record that has no outcome. Subclasses override this."""

    def _on_record_resolved(self, record: Record) -> None:
        """Handle a record that an operator has resolved. Subclasses override this."""

    def _next_revision(self) -> int:
        self._revision += 1
        return self._revision

    def _record(self, key: str) -> Record | None:
        record = self.records.get(key)
        # The record of a job's effect does not expire here, because its occurrence may still continue.
        if record is not None and not record.job and 0 < record.expires_ms <= self.wall_ms():
            del self.records[key]
        return self.records.get(key)

    def _require_record(self, key: str, attempt: int | None = None) -> Record:
        check_key(key)
        record = self._record(key)
        if record is None:
            raise not_found("RECORD_NOT_FOUND", f"nothing is known of the key {key}")
        if attempt not in (None, record.attempt):
            raise conflict("ATTEMPT_STALE", f"attempt {attempt} is not the current one, which is {record.attempt}")
        return record

    def _require_running_record(self, session: Session, key: str, attempt: int) -> Record:
        record = self._require_record(key, attempt)
        if record.owner_session_id != session.session_id:
            raise conflict("RECORD_OWNED_BY_OTHER", f"attempt {attempt} belongs to {record.owner_session_id}")
        if record.state != RECORD_STATE_IN_PROGRESS:
            raise conflict("RECORD_NOT_RUNNING", f"attempt {attempt} is over")
        return record

    def _check_fence(self, fence: dedup_pb2.Fence) -> None:
        if fence.lease_name and not self._is_current(fence.lease_name, fence.token):
            message = f"token {fence.token} of lease {fence.lease_name} is not current"
            raise conflict("FENCE_STALE", message, current_token=str(self._current_token(fence.lease_name)))

    def _finish(self, record: Record, state: Any, *, result: bytes = b"", error: str = "") -> None:
        if record.job and record.state == RECORD_STATE_IN_PROGRESS:
            record.ended_revision = self._next_revision()
        record.state, record.result, record.error, record.ended_ms = state, result, error, self.wall_ms()
        record.expires_ms = 0 if state == RECORD_STATE_UNKNOWN else record.ended_ms + record.retention_ms
        self._wake_waiters(record.key)

    def _wake_waiters(self, key: str) -> None:
        for (session, number), request in list(self._waiting_begins.items()):
            if request.key == key:
                del self._waiting_begins[session, number]
                self._perform(session, number, "begin_record", request)

    def _stop_waiting(self, session: Session, number: int) -> None:
        if (request := self._waiting_begins.pop((session, number), None)) is not None:
            last_try = dedup_pb2.BeginRecordRequest()
            last_try.CopyFrom(request)
            last_try.wait_ms = 0
            self._perform(session, number, "begin_record", last_try)

    def _cancel(self, session: Session, number: int) -> None:
        super()._cancel(session, number)
        self._stop_waiting(session, number)

    def lose_owner(self, record: Record) -> None:
        """Apply the owner loss policy to a record, if it is in progress."""
        if record.state == RECORD_STATE_IN_PROGRESS:
            unknown = record.owner_loss == dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN
            self._finish(record, RECORD_STATE_UNKNOWN if unknown else RECORD_STATE_RETRYABLE)

    def end_session(self, session_id: str) -> None:
        super().end_session(session_id)
        for waiter in [waiter for waiter in self._waiting_begins if waiter[0].session_id == session_id]:
            del self._waiting_begins[waiter]
        for record in [record for record in self.records.values() if record.owner_session_id == session_id]:
            self.lose_owner(record)

    # ---- operations --------------------------------------------------------------------------------------------

    def _begin_record(self, session: Session, number: int, request: dedup_pb2.BeginRecordRequest) -> Any:
        check_key(request.key)
        for name, maximum in (("fingerprint", 64), ("name", 128), ("detail", 256)):
            check_size(getattr(request, name), name, maximum)
        for name, maximum in (("key_definition", 64), ("inside", 1_024), ("stands_for", 512)):
            check_size(getattr(request.placement, name), f"placement.{name}", maximum)
        if request.HasField("retention_ms"):
            check_range(request.retention_ms, "retention_ms", 1_000, 90 * DAY_MS)
        self._claim(session.tenant, "key", request.key)
        self._check_not_killed()
        self._check_fence(request.fence)
        record = self._record(request.key)
        if record is not None and record.fingerprint != request.fingerprint:
            raise conflict("RECORD_MISMATCH", "the key was used before, for another payload")
        if record is None or record.state == RECORD_STATE_RETRYABLE:
            record = self._new_attempt(session, request, record or Record())
            return dedup_pb2.BeginRecordResponse(outcome=dedup_pb2.BEGIN_OUTCOME_NEW, record=record)
        if record.job and record.state in (RECORD_STATE_IN_PROGRESS, RECORD_STATE_UNKNOWN):
            self._on_record_begun(record, session, request)
        if record.state == RECORD_STATE_IN_PROGRESS and request.wait_ms:
            self._waiting_begins[session, number] = request
            self._schedule_after(request.wait_ms, lambda: self._stop_waiting(session, number))
            return None
        no_result = record.state == RECORD_STATE_COMPLETED and record.error
        outcome = dedup_pb2.BEGIN_OUTCOME_FAILED if no_result else _OUTCOMES[record.state]
        return dedup_pb2.BeginRecordResponse(outcome=outcome, record=record)

    def _new_attempt(self, session: Session, request: dedup_pb2.BeginRecordRequest, before: Record) -> Record:
        record = self.records[request.key] = Record(
            tenant=session.tenant,
            key=request.key,
            state=RECORD_STATE_IN_PROGRESS,
            attempt=before.attempt + 1,
            fingerprint=request.fingerprint,
            owner_session_id=session.session_id,
            owner_loss=request.owner_loss or dedup_pb2.OWNER_LOSS_POLICY_RETRY,
            fence=request.fence if request.HasField("fence") else None,
            begun_ms=self.wall_ms(),
            retention_ms=request.retention_ms or 30 * DAY_MS,
            name=request.name,
            detail=request.detail,
            cleared=before.cleared and not request.placement.stands_for,
        )
        self._on_record_begun(record, session, request)
        return record

    def _complete_record(self, session: Session, number: int, request: dedup_pb2.CompleteRecordRequest) -> Any:
        check_size(request.result, "result", STORED_BYTES_MAX)
        record = self._require_record(request.key, request.attempt)
        if record.state == RECORD_STATE_COMPLETED and record.owner_session_id == session.session_id:
            if record.result != request.result:
                raise conflict("RECORD_RESULT_MISMATCH", "this attempt was completed before, with another result")
            return dedup_pb2.CompleteRecordResponse(already_completed=True)
        self._check_fence(self._require_running_record(session, request.key, request.attempt).fence)
        self._finish(record, RECORD_STATE_COMPLETED, result=request.result)
        return dedup_pb2.CompleteRecordResponse()

    def _fail_record(self, session: Session, number: int, request: dedup_pb2.FailRecordRequest) -> Any:
        check_size(request.error, "error", 4_096)
        record = self._require_running_record(session, request.key, request.attempt)
        if request.took_effect:
            self._finish(record, RECORD_STATE_COMPLETED, error=request.error or "its result was not kept")
        elif request.in_doubt:
            self._finish(record, RECORD_STATE_UNKNOWN, error=request.error)
        else:
            state = RECORD_STATE_RETRYABLE if request.retryable else RECORD_STATE_FAILED
            record.rejected = bool(record.job) and request.retryable and request.rejected
            self._finish(record, state, error=request.error)
        return dedup_pb2.FailRecordResponse()

    def _get_record(self, session: Session, number: int, request: dedup_pb2.GetRecordRequest) -> Any:
        self._claim(session.tenant, "key", request.key)
        return dedup_pb2.GetRecordResponse(record=self._require_record(request.key))

    async def _call_list_records(self, request: dedup_pb2.ListRecordsRequest, context: Any) -> Any:
        response = dedup_pb2.ListRecordsResponse()
        for key in sorted(self.records):
            record = self._record(key)
            wanted = key.startswith(request.prefix) and self._is_visible(request.tenant, "key", key)
            if wanted and record is not None and request.state in (dedup_pb2.RECORD_STATE_UNSPECIFIED, record.state):
                response.records.append(record)
                response.records[-1].result = b""
        return response

    async def _call_resolve_record(self, request: dedup_pb2.ResolveRecordRequest, context: Any) -> Any:
        check_required(request.reason, "reason", 1_024)
        check_size(request.result, "result", STORED_BYTES_MAX)
        record = self._require_record(request.key, request.attempt)
        if request.resolution == dedup_pb2.RESOLUTION_FORGET:
            del self.records[record.key]
            self._wake_waiters(record.key)
        elif record.state == RECORD_STATE_COMPLETED:
            raise conflict("RECORD_NOT_RUNNING", "the record is completed: it can only be forgotten")
        elif request.resolution == dedup_pb2.RESOLUTION_COMPLETED:
            earlier = self.records.get(record.placement.stands_for)
            if request.result or earlier is None or earlier.state != RECORD_STATE_COMPLETED:
                earlier = Record(result=request.result)
            self._finish(record, RECORD_STATE_COMPLETED, result=earlier.result, error=earlier.error)
        else:
            if request.resolution == dedup_pb2.RESOLUTION_RETRY and record.placement.stands_for:
                record.cleared = request.new_path
            self._finish(record, _RESOLVED[request.resolution], error=request.error)
        record.rejected = False
        self._on_record_resolved(record)
        return dedup_pb2.ResolveRecordResponse(record=record)
