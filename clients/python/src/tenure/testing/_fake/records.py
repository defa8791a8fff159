"""Idempotency records in the fake sidecar."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tenure.testing._fake.checks import (
    DAY_MS,
    STORED_BYTES_MAX,
    check_key,
    check_range,
    check_reason,
    check_sizes,
    conflict,
    not_found,
)
from tenure.testing._fake.leases import FakeLeases
from tenure.testing._fake.sessions import Session
from tenure.testing._fake.store import Store
from tenure.v1 import dedup_pb2, job_pb2
from tenure.v1.dedup_pb2 import RECORD_STATE_COMPLETED, RECORD_STATE_IN_PROGRESS, Record


class FakeRecords(FakeLeases):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        store = Store(self.wall_ms, on_finished=self._wake_waiters)
        self.store = store
        self.records = store.records
        self.steps = store.steps
        self.lose_owner = store.lose_owner
        self.effects = store.effects
        self.effects_in_doubt = store.effects_in_doubt
        # Each request with the key that it waits for, which may be that of another occurrence's effect.
        self._waiting_begins: dict[tuple[Session, int], tuple[dedup_pb2.BeginRecordRequest, str]] = {}

    def _run_of_effect(self, session_id: str, key: str) -> job_pb2.Run | None:
        """Return the session's run that a record belongs to. Subclasses override this."""
        return None

    def _on_record_resolved(self, record: Record) -> None:
        """Handle a record that an operator has resolved. Subclasses override this."""

    def _check_not_replayed(self, record: Record) -> None:
        """Raise if an active run may have read the record ahead of its call. Subclasses override this."""

    def _require_record(self, key: str, attempt: int | None = None) -> Record:
        check_key(key)
        record = self.store.find(key)
        if record is None:
            raise not_found("RECORD_NOT_FOUND", f"there is no record with the key {key}")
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

    def _wake_waiters(self, key: str) -> None:
        for (session, number), (request, awaited) in list(self._waiting_begins.items()):
            if awaited == key:
                del self._waiting_begins[session, number]
                self._perform(session, number, "begin_record", request)

    def _stop_waiting(self, session: Session, number: int) -> None:
        """End the wait of a ``begin_record`` by running it again without a wait, which gives it a response."""
        if (session, number) in self._waiting_begins:
            request, _ = self._waiting_begins.pop((session, number))
            last_try = dedup_pb2.BeginRecordRequest()
            last_try.CopyFrom(request)
            last_try.wait_ms = 0
            self._perform(session, number, "begin_record", last_try)

    def _cancel(self, session: Session, number: int) -> None:
        super()._cancel(session, number)
        self._stop_waiting(session, number)

    def end_session(self, session_id: str) -> None:
        super().end_session(session_id)
        for session, number in list(self._waiting_begins):
            if session.session_id == session_id:
                del self._waiting_begins[session, number]
        for record in [record for record in self.records.values() if record.owner_session_id == session_id]:
            self.lose_owner(record)

    # ---- operations --------------------------------------------------------------------------------------------

    def _begin_record(self, session: Session, number: int, request: dedup_pb2.BeginRecordRequest) -> Any:
        check_key(request.key)
        check_sizes(request, fingerprint=256, name=128, detail=256)
        check_sizes(request.placement, "placement.", key_definition=64, inside=1_024, stands_for=512)
        check_sizes(request.placement, "placement.", arguments=128, inputs=2_048)
        if request.HasField("retention_ms"):
            check_range(request.retention_ms, "retention_ms", 1_000, 90 * DAY_MS)
        self._claim(session.tenant, "key", request.key)
        self._check_not_killed()
        self._check_fence(request.fence)
        run = self._run_of_effect(session.session_id, request.key)
        response = self.store.begin(request, session.tenant, session.session_id, run)
        if response.outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS and request.wait_ms:
            self._waiting_begins[session, number] = (request, response.record.key)
            self._schedule_after(request.wait_ms, lambda: self._stop_waiting(session, number))
            return None  # `_wake_waiters` or `_stop_waiting` responds later.
        return response

    def _complete_record(self, session: Session, number: int, request: dedup_pb2.CompleteRecordRequest) -> Any:
        check_sizes(request, result=STORED_BYTES_MAX)
        record = self._require_record(request.key, request.attempt)
        is_repeat = record.state == RECORD_STATE_COMPLETED and record.owner_session_id == session.session_id
        if is_repeat:
            if record.result != request.result:
                raise conflict("RECORD_RESULT_MISMATCH", "this attempt was completed before, with another result")
            return dedup_pb2.CompleteRecordResponse(already_completed=True)
        running = self._require_running_record(session, request.key, request.attempt)
        self._check_fence(running.fence)
        self.store.finish(record, RECORD_STATE_COMPLETED, request.result)
        return dedup_pb2.CompleteRecordResponse()

    def _fail_record(self, session: Session, number: int, request: dedup_pb2.FailRecordRequest) -> Any:
        check_sizes(request, error=4_096)
        self.store.fail(self._require_running_record(session, request.key, request.attempt), request)
        return dedup_pb2.FailRecordResponse()

    def _get_record(self, session: Session, number: int, request: dedup_pb2.GetRecordRequest) -> Any:
        self._claim(session.tenant, "key", request.key)
        self._require_record(request.key)
        return self.store.read_records(request)

    async def _call_list_records(self, request: dedup_pb2.ListRecordsRequest, context: Any) -> Any:
        response = dedup_pb2.ListRecordsResponse()
        for key in sorted(self.records):
            record = self.store.find(key)
            if record is None:  # expired
                continue
            has_wanted_state = request.state in (dedup_pb2.RECORD_STATE_UNSPECIFIED, record.state)
            if has_wanted_state and key.startswith(request.prefix) and self._is_visible(request.tenant, "key", key):
                response.records.append(record)
                response.records[-1].result = b""  # Lists omit results. `append` has copied the record.
        return response

    async def _call_resolve_record(self, request: dedup_pb2.ResolveRecordRequest, context: Any) -> Any:
        check_reason(request)
        check_sizes(request, result=STORED_BYTES_MAX)
        record = self._require_record(request.key, request.attempt)
        if request.resolution == dedup_pb2.RESOLUTION_FORGET:
            self._check_not_replayed(record)
            del self.records[record.key]
            self._wake_waiters(record.key)
        elif record.state == RECORD_STATE_COMPLETED:
            raise conflict("RECORD_NOT_RUNNING", "the record is completed: it can only be forgotten")
        else:
            self.store.resolve(record, request)
        self._on_record_resolved(record)
        return dedup_pb2.ResolveRecordResponse(record=record)
