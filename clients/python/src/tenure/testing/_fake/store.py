"""The records, steps and checkpoints of all test doubles. The doubles decide who may change them, and when.

A record with a ``job`` is an effect. In a placement, ``stands_for`` names the earlier effect that a held one may
repeat, and ``whole_path`` marks a record that only holds the occurrence. ``after_loss`` means that an earlier step has
lost its result.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from tenure._durable.facts import Question, question_of
from tenure.testing._fake.checks import DAY_MS, conflict, key_reused, not_found
from tenure.testing._fake.job_scope import JobScope, Standing
from tenure.v1 import dedup_pb2, job_pb2
from tenure.v1.dedup_pb2 import (
    RECORD_STATE_COMPLETED,
    RECORD_STATE_FAILED,
    RECORD_STATE_IN_PROGRESS,
    RECORD_STATE_RETRYABLE,
    RECORD_STATE_UNKNOWN,
    Record,
)

PAGE_FULL_BYTES = 256 * 1024
_OUTCOMES = {
    RECORD_STATE_IN_PROGRESS: dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS,
    RECORD_STATE_COMPLETED: dedup_pb2.BEGIN_OUTCOME_COMPLETED,
    RECORD_STATE_FAILED: dedup_pb2.BEGIN_OUTCOME_FAILED,
    RECORD_STATE_UNKNOWN: dedup_pb2.BEGIN_OUTCOME_UNKNOWN,
}
_RESOLVED = {
    dedup_pb2.RESOLUTION_COMPLETED: RECORD_STATE_COMPLETED,
    dedup_pb2.RESOLUTION_FAILED: RECORD_STATE_FAILED,
    dedup_pb2.RESOLUTION_RETRY: RECORD_STATE_RETRYABLE,
}


class Store:
    """The state that outlives an attempt. An occurrence is identified by its idempotency key."""

    page_items_max = 256

    def __init__(self, now_ms: Callable[[], int], on_finished: Callable[[str], None] = lambda key: None) -> None:
        self.records: dict[str, Record] = {}
        self.steps: dict[str, dict[str, job_pb2.GetStepResponse]] = {}  # by occurrence, and then by the step's key
        self.occurrence_of: dict[str, str] = {}  # by the record key of an effect
        self.pages: dict[str, dict[str, bytes]] = {}  # of the journals, by occurrence and then by key
        self._step_revisions: dict[tuple[str, str], int] = {}
        self._journal_revisions: dict[str, int] = {}  # of the first page that each occurrence has saved
        self._followers: set[str] = set()  # the keys of the records whose attempt follows a try that may have happened
        self.scope = JobScope(self.records)
        self._now_ms = now_ms
        self._on_finished = on_finished
        self._next_revision = itertools.count(1).__next__  # orders the steps, the ends of effects and the checkpoints

    def find(self, key: str) -> Record | None:
        record = self.records.get(key)
        # The record of a job's effect does not expire here, because its occurrence may still continue.
        if record is None or record.job:
            return record
        has_expired = 0 < record.expires_ms <= self._now_ms()  # 0 means never
        if has_expired:
            del self.records[key]
            return None
        return record

    def begin(
        self, request: dedup_pb2.BeginRecordRequest, tenant: str, session_id: str, run: job_pb2.Run | None
    ) -> dedup_pb2.BeginRecordResponse:
        """Start a record's next attempt, or return the state that prevents it. ``run`` makes the record an effect."""
        record = self.find(request.key)
        if record is not None and record.fingerprint != request.fingerprint:
            raise key_reused("work was already begun", request.key)
        if run is not None and request.placement.job_scope:
            # A deploy may have added job scope, which then also applies to the effect's existing records.
            for each in filter(None, (record, *self.scope.list_records(run, request.key))):
                each.placement.job_scope = True

        # An existing record answers the request. An effect without an outcome notes the last run that has tried it.
        if record is not None and record.state != RECORD_STATE_RETRYABLE:
            if run is not None and record.job and record.state in (RECORD_STATE_IN_PROGRESS, RECORD_STATE_UNKNOWN):
                record.run_token = run.token
            return _answer_with(record)

        # With job scope, another occurrence of the job may answer or block it.
        tries_elsewhere = 0
        if run is not None and request.placement.job_scope:
            claim_error = self.scope.find_claim(run, request.key)
            if claim_error is not None:
                raise claim_error
            other = self.scope.find_answer(run, request.key)
            if other is not None:
                return _answer_with(other)
            tries_elsewhere = self.scope.count_unclear_tries(run, request.key)
        if request.peek:  # The caller only asks for an outcome, and must not start an attempt.
            raise not_found("RECORD_NOT_FOUND", "no occurrence of the job has an outcome for this effect")

        before = record or Record()
        record = self._start_attempt(request, tenant, session_id, before, tries_elsewhere)
        if run is not None:
            self._attach_to_run(record, run, request, before)
            self._keep_first_try(record, run, before)
        return dedup_pb2.BeginRecordResponse(outcome=dedup_pb2.BEGIN_OUTCOME_NEW, record=record)

    def _start_attempt(
        self, request: dedup_pb2.BeginRecordRequest, tenant: str, session_id: str, before: Record, tries_elsewhere: int
    ) -> Record:
        """Store and return a new attempt. Its number is above 1 if a try in any occurrence may have happened."""
        record = Record(
            tenant=tenant,
            key=request.key,
            state=RECORD_STATE_IN_PROGRESS,
            attempt=max(before.attempt, tries_elsewhere) + 1,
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
        self.records[request.key] = record
        return record

    def _attach_to_run(
        self, record: Record, run: job_pb2.Run, request: dedup_pb2.BeginRecordRequest, before: Record
    ) -> None:
        """Make the record an effect of the run's occurrence. ``before`` is the record's previous attempt."""
        if request.placement.ListFields():
            record.placement.CopyFrom(request.placement)
        if before.placement.after_loss:
            _require_on_path(record, after_loss=True)
        record.job = run.job
        record.due_wall_ms = run.due_wall_ms
        record.sequence = run.sequence
        record.run_token = run.token
        self.occurrence_of[record.key] = run.idempotency_key

    def _keep_first_try(self, record: Record, run: job_pb2.Run, before: Record) -> None:
        """Give a new attempt the digests and the key of the first try that may have happened, if there is one."""
        records = [before]
        if record.placement.job_scope and not record.placement.stands_for:
            records += self.scope.list_records(run, record.key)
        tries = filter(self._has_open_try, records)
        earlier = min(tries, key=lambda each: (each.key not in self._followers, each.begun_ms), default=None)
        if earlier is None:
            self._followers.discard(record.key)
            return
        self._followers.add(record.key)
        record.placement.arguments = earlier.placement.arguments
        record.placement.inputs = earlier.placement.inputs
        first_key = earlier.first_key or earlier.key
        record.first_key = "" if first_key == record.key else first_key

    def _has_open_try(self, record: Record) -> bool:
        """Return whether an effect is retryable, and nobody has ruled out that it has happened."""
        if not record.job or record.rejected or record.state != RECORD_STATE_RETRYABLE:
            return False
        follows_try = record.key in self._followers
        if record.placement.stands_for:  # A hold is no try, but it may have replaced the record of one.
            return follows_try
        return not record.resolved and (follows_try or record.owner_loss == dedup_pb2.OWNER_LOSS_POLICY_RETRY)

    def finish(self, record: Record, state: Any, result: bytes = b"", error: str = "") -> None:
        if record.job and record.state == RECORD_STATE_IN_PROGRESS:
            record.ended_revision = self._next_revision()
        record.state = state
        record.result = result
        record.error = error
        record.ended_ms = self._now_ms()
        # A record in doubt never expires.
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

    def resolve(self, record: Record, request: dedup_pb2.ResolveRecordRequest) -> None:
        """Give a record the outcome that an operator has chosen."""
        state = _RESOLVED[request.resolution]
        record.rejected = False
        record.resolved = True
        # ``cleared`` means that the operator lets the occurrence leave its recorded path.
        if record.placement.whole_path:
            record.cleared = state != RECORD_STATE_FAILED and question_of(record) is Question.PATH
        elif record.placement.stands_for and state == RECORD_STATE_RETRYABLE:
            record.cleared = request.new_path
        if state != RECORD_STATE_COMPLETED or record.placement.whole_path:
            self.finish(record, state, error=request.error)
            return

        # A held effect may be the repeat of an earlier effect. If the operator gives no result, use that effect's.
        earlier = self.records.get(record.placement.stands_for)
        if not request.result and earlier is not None and earlier.state == RECORD_STATE_COMPLETED:
            self.finish(record, state, result=earlier.result, error=earlier.error)
        else:
            self.finish(record, state, result=request.result)

    def lose_owner(self, record: Record) -> None:
        """Apply the ``on_owner_loss`` policy to a record, if it is in progress."""
        if record.state == RECORD_STATE_IN_PROGRESS:
            unknown = record.owner_loss == dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN
            self.finish(record, RECORD_STATE_UNKNOWN if unknown else RECORD_STATE_RETRYABLE)

    def effects(self, occurrence: str) -> list[Record]:
        return [record for key, record in list(self.records.items()) if self.occurrence_of.get(key) == occurrence]

    def effects_in_doubt(self, occurrence: str) -> list[Record]:
        return [record for record in self.effects(occurrence) if record.state == RECORD_STATE_UNKNOWN]

    def get_step(self, run: job_pb2.Run, key: str) -> job_pb2.GetStepResponse:
        if page := self.pages.get(run.idempotency_key, {}).get(key):
            return job_pb2.GetStepResponse(result=page)
        return self.steps.get(run.idempotency_key, {}).get(key, job_pb2.GetStepResponse())

    def read_steps(self, run: job_pb2.Run, request: job_pb2.GetStepRequest) -> job_pb2.GetStepResponse:
        """Return a step with the requested page."""
        response = job_pb2.GetStepResponse()
        response.CopyFrom(self.get_step(run, request.key))
        if not request.HasField("page_start"):
            return response
        steps = self.steps.get(run.idempotency_key, {})
        journal = self.pages.get(run.idempotency_key, {})
        keys = journal.keys() if request.key in journal else steps.keys()
        response.step_count = len(keys)
        size = len(response.result)
        for key in itertools.islice(keys, request.page_start, request.page_start + self.page_items_max):
            if size >= PAGE_FULL_BYTES:
                break
            step = self.get_step(run, key)
            result = step.result if step.HasField("result") and key != request.key else None
            size += response.page.add(key=key, result=result, saved_ms=step.saved_ms, position=step.position).ByteSize()
        return response

    def read_records(self, request: dedup_pb2.GetRecordRequest) -> dedup_pb2.GetRecordResponse:
        """Return a record with the requested page."""
        response = dedup_pb2.GetRecordResponse(record=self.find(request.key))
        size = len(response.record.result)
        for key in request.page_keys[: self.page_items_max]:
            if size >= PAGE_FULL_BYTES:
                break
            record = self.find(key)
            if record is None or key == request.key:
                record = Record(key=key)
            response.page.append(record)
            size += record.ByteSize()
        return response

    def save_step(self, run: job_pb2.Run, request: job_pb2.SaveStepRequest) -> None:
        """Save a step or a page of the journal. The first stored result of a step is kept."""
        if request.journal_page:
            self._save_journal_page(run, request)
            return
        steps = self.steps.setdefault(run.idempotency_key, {})
        step = steps.setdefault(request.key, job_pb2.GetStepResponse(position=len(steps)))
        if not step.HasField("result"):
            result = None if request.not_stored else request.result
            step.MergeFrom(job_pb2.GetStepResponse(result=result, saved_ms=self._now_ms()))
            self._step_revisions[run.idempotency_key, request.key] = self._next_revision()

    def _save_journal_page(self, run: job_pb2.Run, request: job_pb2.SaveStepRequest) -> None:
        pages = self.pages.setdefault(run.idempotency_key, {})
        # A different first page starts the journal anew.
        if request.journal_page == 1 and pages.get(request.key) != request.result:
            pages.clear()
        pages[request.key] = request.result
        self._journal_revisions.setdefault(run.idempotency_key, self._next_revision())

    def evict_steps(self, occurrence: str) -> None:
        """Remove an occurrence's steps and its journal, as a cluster does that needs their space."""
        revisions = [self._step_revisions[occurrence, key] for key in self.steps.get(occurrence, ())]
        if self.pages.pop(occurrence, None):
            revisions.append(self._journal_revisions.pop(occurrence))
        if revisions:
            self._require_effects_after(occurrence, min(revisions))
        self.steps.pop(occurrence, None)

    def erase(self, occurrence: str) -> None:
        self.evict_steps(occurrence)
        self.scope.occurrences.pop(occurrence, None)
        for record in self.effects(occurrence):
            del self.records[record.key]

    def _require_effects_after(self, occurrence: str, lost_revision: int) -> None:
        """Put effects on the path, because the steps from ``lost_revision`` on are being removed.

        A step that runs again may return another result. So later attempts must reach each effect that may depend on a
        lost step, and also each effect without a key.
        """
        for record in self.effects(occurrence):
            may_be_inside_step = bool(record.placement.inside and self.steps.get(occurrence))
            ended_before_lost_steps = 0 < record.ended_revision < lost_revision  # 0 means not ended
            may_depend_on_lost_step = may_be_inside_step or not ended_before_lost_steps
            if may_depend_on_lost_step or not record.placement.key_definition:
                _require_on_path(record, after_loss=may_depend_on_lost_step)

    def save_checkpoint(self, run: job_pb2.Run, state: bytes) -> None:
        if run.interrupted:
            raise conflict("RUN_INTERRUPTED", f"run {run.run_id} was interrupted")
        is_first = run.checkpoint_revision == 0
        if is_first or state != run.checkpoint:  # Saving the same state again is no progress.
            run.checkpoint = state
            run.checkpoint_revision = self._next_revision()

    def announce_progress(self, run: job_pb2.Run) -> None:
        """Set the fields that tell a new run about the progress of earlier attempts."""
        self.scope.occurrences[run.idempotency_key] = Standing(run)
        effects = self.effects(run.idempotency_key)
        run.may_have_steps |= run.idempotency_key in self.steps or run.idempotency_key in self.pages
        run.has_effects |= bool(effects)
        run.has_path |= bool(run.decisions) or any(record.placement.decorated for record in effects)


def _answer_with(record: Record) -> dedup_pb2.BeginRecordResponse:
    """Return the response for a record that exists. One that is completed without its result counts as failed."""
    has_no_result = record.state == RECORD_STATE_COMPLETED and record.error
    outcome = dedup_pb2.BEGIN_OUTCOME_FAILED if has_no_result else _OUTCOMES[record.state]
    return dedup_pb2.BeginRecordResponse(outcome=outcome, record=record)


def _require_on_path(record: Record, *, after_loss: bool) -> None:
    """Make later attempts reach an effect, as if it were decorated and had no key."""
    placement = record.placement
    if placement.whole_path:
        return
    placement.decorated = True
    placement.key_definition = ""
    placement.after_loss |= after_loss
    if record.state == RECORD_STATE_COMPLETED:
        placement.stands_for = ""
