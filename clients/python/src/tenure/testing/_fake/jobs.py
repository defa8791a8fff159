"""Jobs in the fake sidecar.

Triggered occurrences run, stay queued through a pause, are retried, and can be held for review. Groups follow
``sidecar/core/jobs/trigger_groups.py``. Schedules are validated but never fire.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Any

from tenure._api.jobs.defaults import with_defaults
from tenure._session.connection import causes
from tenure.testing._fake.checks import (
    check_job_name,
    check_key,
    check_reason,
    check_sizes,
    conflict,
    invalid_error,
    key_reused,
    not_found,
    unsupported_error,
)
from tenure.testing._fake.history import History, first_run
from tenure.testing._fake.lifecycle import (
    CANCELLED,
    FAILED,
    OVER_CAP,
    RETRYING,
    SUCCEEDED,
    UNKNOWN,
    Attempt,
    Outcome,
    Report,
    stops_group,
)
from tenure.testing._fake.options import check_can_trigger
from tenure.testing._fake.runs import FakeRuns
from tenure.testing._fake.sessions import Session, until
from tenure.testing._fake.specs import check_spec, shortest_gap_ms
from tenure.testing._fake.switches import KILL, PAUSE
from tenure.v1 import dedup_pb2, job_pb2

log = logging.getLogger("tenure.testing")

NO_SCHEDULES = "schedules never fire in the fake cluster. Use tenure.testing.run(), or tenure.testing.sidecar()"
PENDING = job_pb2.OCCURRENCE_STATE_PENDING
RUNNING = job_pb2.OCCURRENCE_STATE_RUNNING
SKIPPED = job_pb2.OCCURRENCE_STATE_SKIPPED
_QUEUED = (PENDING, RETRYING)
_UNFINISHED = (*_QUEUED, RUNNING)
_START_ORDER = {RUNNING: 0, RETRYING: 1}


@dataclass(eq=False)
class _Triggered:
    occurrence: job_pb2.Occurrence
    history: History
    has_own_payload: bool
    turn: int  # the smallest starts first
    is_behind: bool  # it has a group, and is not the one that may run
    backoff: object = None  # identifies the delay that the next attempt waits for
    is_follow_up: bool = False
    is_woken: bool = False  # a wake has come during the latest run


class FakeJobs(FakeRuns):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.jobs: dict[str, job_pb2.JobSpec] = {}
        self.served: list[tuple[str, tuple[str, ...], int]] = []  # (session id, jobs, slots) of each ServeJobs call
        # The ids of the sessions that `run` and `run_leader` opened. `run` assigns their runs itself, so `_dispatch`
        # skips them.
        self.manual_sessions: set[str] = set()
        self._revisions: dict[str, int] = {}
        self._applied_at: dict[str, tuple[int, int]] = {}  # `wall_ms` and `advanced_ms` when each job last changed
        self._from_code: set[str] = set()
        self._triggered: list[_Triggered] = []
        self._sequences = itertools.count(1)
        self._turns = itertools.count()
        self._keys: dict[tuple[str, str, str], tuple[bytes | None, job_pb2.Occurrence]] = {}  # by tenant, job and key

    # ---- definitions -------------------------------------------------------------------------------------------

    def _spec(self, name: str) -> job_pb2.JobSpec:
        check_job_name(name)
        if name in self.jobs:
            return self.jobs[name]
        # Under `run` and `run_leader`, treat an unknown job as existing, because the code may use jobs that the test
        # does not define.
        if self.manual_sessions:
            return job_pb2.JobSpec()
        raise not_found("JOB_NOT_FOUND", f"there is no job {name}. Define it with apply_job")

    def _apply_jobs(self, session: Session, number: int, request: job_pb2.ApplyJobsRequest) -> Any:
        (wanted,) = request.jobs
        name = wanted.name
        known = self.jobs.get(wanted.name)
        check_job_name(name, "jobs[0].name")
        check_spec(wanted.spec, "jobs[0].spec")
        self._claim(session.tenant, "job", name)
        self._resolve_spec(wanted.spec, known)
        is_changed = known is None or with_defaults(known) != with_defaults(wanted.spec)
        revision = 0 if known is None else self._revisions.get(name, 1)
        # Code may replace a definition from code, whatever its revision, but not one that `apply_job` has set.
        if is_changed and wanted.HasField("expected_revision") and wanted.expected_revision != revision:
            if not request.from_code:
                raise conflict("JOB_REVISION_MISMATCH", f"job {name} has revision {revision}", job=name)
            if name not in self._from_code:
                kept = job_pb2.AppliedJob(name=name, change=job_pb2.JOB_CHANGE_UNCHANGED, revision=revision)
                kept.differences.append("the definition from apply_job applies")
                return job_pb2.ApplyJobsResponse(jobs=[kept])

        change = job_pb2.JOB_CHANGE_UNCHANGED
        if is_changed:
            change = job_pb2.JOB_CHANGE_CREATED if known is None else job_pb2.JOB_CHANGE_CHANGED
            revision += 1
            self._store_job(name, wanted.spec, revision, is_from_code=request.from_code)
            self._dispatch()
        return job_pb2.ApplyJobsResponse(jobs=[job_pb2.AppliedJob(name=name, change=change, revision=revision)])

    def _resolve_spec(self, spec: job_pb2.JobSpec, known: job_pb2.JobSpec | None) -> None:
        """Give a definition its stored form, which has an absolute time, and ``enabled`` only if that is false."""
        for name in ("budget", "max_cost_micros", "max_tokens", "on_failure", "on_missed", "on_recovery"):
            if not getattr(spec, name):
                spec.ClearField(name)
        if spec.enabled:
            spec.ClearField("enabled")
        elif known is not None and _is_disabled(known):
            spec.enabled = False
        if spec.schedule.HasField("once_after_ms"):
            spec.schedule.once_wall_ms = self.wall_ms() + spec.schedule.once_after_ms

    def _store_job(self, name: str, spec: job_pb2.JobSpec, revision: int, *, is_from_code: bool) -> None:
        self._revisions[name] = revision
        self.jobs[name] = spec
        self._applied_at[name] = (self.wall_ms(), self.advanced_ms)
        if is_from_code:
            self._from_code.add(name)
        else:
            self._from_code.discard(name)

    def _get_job(self, session: Session, number: int, request: job_pb2.GetJobRequest) -> Any:
        return job_pb2.GetJobResponse(job=self._describe_job(session.tenant, request.name))

    def _describe_job(self, tenant: str, name: str) -> job_pb2.Job:
        spec = self._spec(name)
        states = [each.state for each in self._occurrences(name)]
        ended = [each for each in self._occurrences(name) if each.state not in _UNFINISHED]
        workers = self._workers(name)
        switch = self._strongest_switch(name)
        return job_pb2.Job(
            tenant=tenant,
            name=name,
            revision=self._revisions.get(name, 1),
            spec=with_defaults(spec),
            switch_id="" if switch is None else switch.switch_id,
            pending=sum(state in _QUEUED for state in states),
            running=sum(run.job == name for run in self.runs.values()),
            workers=len(workers),
            free_slots=sum(workers.values()),
            recent=map(self._describe_occurrence, ended[:5]),
            warnings=[NO_SCHEDULES] if _is_scheduled(spec) else [],
        )

    async def _call_list_jobs(self, request: job_pb2.ListJobsRequest, context: Any) -> Any:
        names = [name for name in sorted(self.jobs) if name.startswith(request.prefix)]
        names = [name for name in names if self._tenants.get(("job", name), request.tenant) == request.tenant]
        return job_pb2.ListJobsResponse(jobs=[self._describe_job(request.tenant, name) for name in names])

    async def _call_delete_job(self, request: job_pb2.DeleteJobRequest, context: Any) -> Any:
        check_job_name(request.name)
        check_reason(request)
        has_traces = request.erase and bool(self._occurrences(request.name))
        if request.erase:
            self._claim(request.tenant, "job", request.name)
            self._erase(request.name)
        if self.jobs.pop(request.name, None) is None and not has_traces:
            raise not_found("JOB_NOT_FOUND", f"there is no job {request.name}")
        self._cancel_queued(request.name, "job_deleted")
        for run in [run for run in self.runs.values() if run.job == request.name]:
            self.interrupt(run, "job_deleted")
        return job_pb2.DeleteJobResponse()

    def _erase(self, job: str) -> None:
        occurrences = self._occurrences(job)
        if any(run.job == job for run in self.runs.values()):
            raise conflict("RUN_ACTIVE", f"job {job} has an active run: cancel it, and erase when it has stopped")
        if any(each.held or self.effects_in_doubt(each.idempotency_key) for each in occurrences):
            raise conflict("JOB_IN_DOUBT", f"job {job} has a held occurrence or an effect in doubt: settle it first")
        self._cancel_queued(job, "job_deleted")
        for each in occurrences:
            self.store.erase(each.idempotency_key)
        self._triggered = [each for each in self._triggered if each.occurrence.job != job]
        self._keys = {key: known for key, known in self._keys.items() if known[1].job != job}

    def check_advance(self, milliseconds: int) -> None:
        """Reject a clock advance that could skip a scheduled run, because schedules never fire in the fake.

        For a repeating schedule, reject an advance of one period or more. Comparing with the next due time instead
        would make tests depend on the time of day.
        """
        for name, spec in self.jobs.items():
            applied_wall_ms, advanced_before_ms = self._applied_at.get(name, (0, 0))
            due_in_ms = _first_due_in_ms(spec.schedule, applied_wall_ms)
            advanced_since_ms = self.advanced_ms + milliseconds - advanced_before_ms
            if due_in_ms is not None and advanced_since_ms >= due_in_ms and not _is_disabled(spec):
                raise unsupported_error(f"schedules, and advance() may pass a due time of job {name!r}")

    # ---- workers -----------------------------------------------------------------------------------------------

    def _serve_jobs(self, session: Session, number: int, request: job_pb2.ServeJobsRequest) -> Any:
        self.served.append((session.session_id, tuple(request.jobs), request.slots))
        for name, spec in self.jobs.items():
            if request.slots and _is_scheduled(spec) and session.session_id in self._workers(name):
                log.warning("job %r has a schedule, but %s", name, NO_SCHEDULES)
        self._schedule_after(0, self._dispatch)  # assign runs after the response is sent
        return job_pb2.ServeJobsResponse()

    def _workers(self, job: str) -> dict[str, int]:
        """Return the number of free slots of each session that serves the job."""
        latest = {session_id: (jobs, slots) for session_id, jobs, slots in self.served}
        free_slots = {}
        for session_id, (patterns, slots) in latest.items():
            if session_id not in self.sessions or session_id in self.manual_sessions:
                continue
            if any(_matches(job, pattern) for pattern in patterns):
                running = sum(run.session_id == session_id for run in self.runs.values())
                free_slots[session_id] = max(0, slots - running)
        return free_slots

    # ---- occurrences -------------------------------------------------------------------------------------------

    def _occurrences(self, job: str) -> list[job_pb2.Occurrence]:
        """Return the occurrences of a job, newest first. An empty name means all jobs."""
        return [each.occurrence for each in reversed(self._triggered) if job in ("", each.occurrence.job)]

    def _describe_occurrence(self, occurrence: job_pb2.Occurrence) -> job_pb2.Occurrence:
        """Update the fields that report what the occurrence waits for and whether it can be retried, and return it."""
        occurrence.approval_id = next(iter(self._history_of(occurrence).open_requests), "")
        occurrence.waits_for_budget &= occurrence.state in _QUEUED
        unsuccessful = occurrence.state not in _UNFINISHED and not self._is_plain_success(occurrence)
        obstacle = self._find_retry_obstacle(occurrence) if unsuccessful else None
        occurrence.can_retry = unsuccessful and obstacle is None
        occurrence.why_no_retry = str(obstacle or "")
        return occurrence

    async def _call_list_occurrences(self, request: job_pb2.ListOccurrencesRequest, context: Any) -> Any:
        found = [each for each in self._occurrences(request.job) if each.held or not request.held_only]
        found = [each for each in found if request.group in ("", each.group)]
        # The client applies the state and the pattern itself.
        found = [each for each in found if each.ended_wall_ms >= request.ended_since_wall_ms]
        found = sorted((each for each in found if each.tenant == request.tenant), key=lambda each: each.job)
        return job_pb2.ListOccurrencesResponse(occurrences=map(self._describe_occurrence, found))

    def _is_plain_success(self, occurrence: job_pb2.Occurrence) -> bool:
        """Return whether the occurrence has succeeded with all its effects done, which leaves nothing to retry."""
        return occurrence.state == SUCCEEDED and not self._history_of(occurrence).attempts[-1].not_done

    def _history_of(self, occurrence: job_pb2.Occurrence) -> History:
        return next(each.history for each in self._triggered if each.occurrence is occurrence)

    def _find_retry_obstacle(self, occurrence: job_pb2.Occurrence) -> Exception | None:
        """Return the error with which a retry would be rejected, or None."""
        if occurrence.state in _UNFINISHED:
            return _not_retryable("state", "the occurrence has not ended")
        if self._is_plain_success(occurrence):
            return _not_retryable("state", "the occurrence has succeeded")
        if occurrence.job not in self.jobs:
            return not_found("JOB_NOT_FOUND", f"there is no job {occurrence.job}")
        if self.effects_in_doubt(occurrence.idempotency_key):
            return _not_retryable("effect_in_doubt", "the occurrence has effects in doubt: settle them first")
        switch = self._strongest_switch(occurrence.job)
        return self._switched_off_error(switch) if switch is not None and switch.mode == KILL else None

    async def _call_retry_occurrence(self, request: job_pb2.RetryOccurrenceRequest, context: Any) -> Any:
        check_reason(request)
        triggered = self._require_triggered(request.job, request.due_wall_ms, request.sequence)
        occurrence = triggered.occurrence
        if request.wake:
            self._wake(triggered, request)
            return job_pb2.RetryOccurrenceResponse(occurrence=self._describe_occurrence(occurrence))

        if request.HasField("attempt") and request.attempt != occurrence.attempt:
            raise conflict("ATTEMPT_STALE", f"the occurrence's last attempt is {occurrence.attempt}")
        if (obstacle := self._find_retry_obstacle(occurrence)) is not None:
            raise obstacle
        spec = self.jobs[request.job]
        has_run = occurrence.attempt > 0
        if spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE and has_run and not request.repeat_at_most_once:
            raise _not_retryable("at_most_once", "the job is at-most-once, so a retry must be confirmed")

        if not request.dry_run:
            check_can_trigger(spec)
            triggered.history.retry()
            triggered.history.spec = spec
            triggered.backoff = None
            occurrence.error = ""
            self._apply_outcome(triggered, Outcome(PENDING))
            occurrence.retries = triggered.history.run.retries
            self._dispatch()
        return job_pb2.RetryOccurrenceResponse(occurrence=self._describe_occurrence(occurrence))

    def _wake(self, triggered: _Triggered, request: job_pb2.RetryOccurrenceRequest) -> None:
        if request.repeat_at_most_once or request.nothing_since_backup:
            raise invalid_error("wake", True, "only without the options of a retry")
        if request.dry_run:
            return
        triggered.is_woken = True
        if triggered.occurrence.state == RETRYING and triggered.history.attempts[-1].failure.not_now:
            triggered.backoff = None
            self._dispatch()

    async def _call_interrupt_run(self, request: job_pb2.InterruptRunRequest, context: Any) -> Any:
        if request.run_id:
            raise unsupported_error("InterruptRun with a run's id")
        check_reason(request)
        triggered = self._require_triggered(request.job, request.due_wall_ms, request.sequence)
        self._claim(request.tenant, "job", request.job)
        occurrence = triggered.occurrence
        history = triggered.history
        is_known_hold = occurrence.held and (occurrence.state != UNKNOWN or occurrence.reason.startswith("effect"))
        if occurrence.state == RUNNING and not history.run.interrupted:
            self.interrupt(history.run, causes.CANCELLED, with_defaults(history.spec).interrupt_grace_ms)
        # Any other hold stays, because work may have happened without a record.
        elif occurrence.state in _QUEUED or is_known_hold:
            outcome = Outcome(CANCELLED, causes.CANCELLED)
            if self.effects_in_doubt(occurrence.idempotency_key):
                history.attempts[-1] = Attempt(job_pb2.AcknowledgeInterruptRequest(), causes.CANCELLED, in_doubt=True)
                outcome = history.outcome
            self._apply_outcome(triggered, outcome)
            self._dispatch()
        return job_pb2.InterruptRunResponse(occurrence=self._describe_occurrence(occurrence))

    def _require_triggered(self, job: str, due_wall_ms: int, sequence: int) -> _Triggered:
        for each in self._triggered:
            occurrence = each.occurrence
            if (occurrence.job, occurrence.due_wall_ms, occurrence.sequence) == (job, due_wall_ms, sequence):
                return each
        raise not_found("OCCURRENCE_NOT_FOUND", f"job {job} has no such occurrence")

    def _trigger_job(self, session: Session, number: int, request: job_pb2.TriggerJobRequest) -> Any:
        return job_pb2.TriggerJobResponse(occurrence=self._trigger(session.tenant, request))

    async def _call_trigger_job_once(self, request: job_pb2.TriggerJobOnceRequest, context: Any) -> Any:
        """Trigger a job unless the key is known. A repeat returns the first occurrence, and needs the same payload."""
        check_key(request.key)
        key = (request.tenant, request.name, request.key)
        payload = request.payload if request.HasField("payload") else None
        repeated = key in self._keys
        if not repeated:
            # Always set a payload, because `_trigger` then queues the occurrence and never skips it.
            request.payload = self._spec(request.name).payload if payload is None else payload
            self._keys[key] = (payload, self._trigger(request.tenant, request))
        first_payload, occurrence = self._keys[key]
        if _comparable(payload) != _comparable(first_payload):
            raise key_reused(f"job {request.name} was already triggered", request.key, job=request.name)
        return job_pb2.TriggerJobOnceResponse(occurrence=self._describe_occurrence(occurrence), repeated=repeated)

    async def _call_get_occurrence(self, request: job_pb2.GetOccurrenceRequest, context: Any) -> Any:
        """Find an occurrence by its trigger's key or its due time, and wait up to ``wait_ms`` for its end."""
        wanted = (request.due_wall_ms, request.sequence)
        if request.HasField("key"):
            known = self._keys.get((request.tenant, request.job, request.key))
            if known is None:
                raise not_found("RECORD_NOT_FOUND", f"job {request.job} has no trigger with this key")
            _, occurrence = known
            wanted = (occurrence.due_wall_ms, occurrence.sequence)
        rows = (each for each in self._occurrences(request.job) if (each.due_wall_ms, each.sequence) == wanted)
        found = next(rows, job_pb2.Occurrence(job=request.job, reason="it is not in the history"))
        with suppress(TimeoutError):
            await asyncio.wait_for(until(lambda: found.state not in _UNFINISHED), request.wait_ms / 1000)
        explanation = found.error or found.reason or "it has not ended"
        if found.result_type == job_pb2.RESULT_TYPE_NOT_KEPT:
            explanation = f"succeeded: its result was not kept ({found.reason.removeprefix('result_not_kept: ')})"
        checkpoint = b""
        if found in self._occurrences(request.job):
            self._describe_occurrence(found)
            checkpoint = b"" if self._is_plain_success(found) else self._history_of(found).run.checkpoint
        return job_pb2.GetOccurrenceResponse(occurrence=found, explanation=explanation, checkpoint=checkpoint)

    def _trigger(self, tenant: str, request: Any) -> job_pb2.Occurrence:
        """Create an occurrence and return it. Without a payload, one that overlaps is a follow-up, or is skipped."""
        name = request.name
        spec = self._spec(request.name)
        check_sizes(request, payload=65_536)
        check_can_trigger(spec)
        switch = self._strongest_switch(name)
        if switch is not None:
            if request.despite_pause:
                raise unsupported_error("despite_pause")
            can_wait = request.group or isinstance(request, job_pb2.TriggerJobOnceRequest)
            if switch.mode != PAUSE or not can_wait:
                raise self._switched_off_error(switch)

        run = first_run(name, spec, self.wall_ms(), next(self._sequences), request.group)
        run.tenant = tenant
        shared = ("tenant", "job", "due_wall_ms", "sequence", "origin", "idempotency_key", "group")
        occurrence = job_pb2.Occurrence(state=PENDING, **{key: getattr(run, key) for key in shared})
        history = History(self.store, spec, run)
        triggered = _Triggered(occurrence, history, request.HasField("payload"), next(self._turns), bool(run.group))
        active = (each for each in self._occurrences(name) if each.state in _UNFINISHED and not each.group)
        if triggered.has_own_payload:
            run.payload = request.payload
        elif run.group:
            last = self._collect_groups().get((name, run.group), [None])[-1]
            if last and last.occurrence.state == PENDING and not (last.has_own_payload or last.occurrence.attempt):
                return self._describe_occurrence(last.occurrence)
        elif any(not self._history_of(each).open_requests for each in active):
            if spec.overlap_policy > job_pb2.OVERLAP_POLICY_SKIP:
                raise unsupported_error("overlap policies other than skip")
            waiting = (each.occurrence for each in self._triggered if each.is_follow_up)
            if not request.follow_up:
                self._apply_outcome(triggered, Outcome(SKIPPED, "overlap"))
            elif found := next((each for each in waiting if each.job == name and each.state == PENDING), None):
                return self._describe_occurrence(found)
            triggered.is_follow_up = True
        self._triggered.append(triggered)
        self._dispatch()
        return self._describe_occurrence(occurrence)

    def _collect_groups(self) -> dict[tuple[str, str], list[_Triggered]]:
        """Return the unfinished and held occurrences by job and group, oldest first."""
        queues: dict[tuple[str, str], list[_Triggered]] = {}
        for each in self._triggered:
            occurrence = each.occurrence
            if occurrence.group and (occurrence.held or occurrence.state in _UNFINISHED):
                queues.setdefault((occurrence.job, occurrence.group), []).append(each)
        return queues

    def _advance_groups(self) -> None:
        """Let the oldest occurrence of each idle group run, after those of the job that are already waiting."""
        for (job, _), queue in self._collect_groups().items():
            is_idle = all(each.is_behind for each in queue)
            if is_idle and not queue[0].occurrence.held and self._strongest_switch(job) is None:
                queue[0].is_behind = False
                queue[0].turn = next(self._turns)

    def _dispatch(self) -> None:
        """Start every queued occurrence that can start."""
        self._advance_groups()
        unfinished: dict[str, int] = {}  # how many of each job's unfinished occurrences without a group were seen
        # Occurrences that have started come first, because they keep their slots between attempts.
        for each in sorted(self._triggered, key=lambda each: (_START_ORDER.get(each.occurrence.state, 2), each.turn)):
            occurrence = each.occurrence
            job = each.occurrence.job
            history = each.history
            if occurrence.state not in _UNFINISHED or history.open_requests or each.is_behind:
                continue
            slots_kept = 0 if occurrence.group else 1
            unfinished[job] = unfinished.get(job, 0) + slots_kept
            is_ready = occurrence.state in _QUEUED and each.backoff is None
            if not is_ready or self._strongest_switch(job) is not None:
                continue
            free_workers = [session_id for session_id, slots in self._workers(job).items() if slots]
            history.spec = self.jobs.get(job, history.spec)
            concurrent_max = history.spec.concurrent_max or 1
            is_full = 0 < history.spec.concurrent_max <= sum(run.job == job for run in self.runs.values())
            if not free_workers or is_full or (slots_kept and unfinished[job] > concurrent_max):
                continue
            history.cap.start_attempt(history.spec)
            if history.cap.error:  # Earlier attempts have used up the job's cap.
                self._apply_outcome(each, Outcome(FAILED, OVER_CAP, error=history.cap.error))
                unfinished[job] -= slots_kept
            else:
                occurrence.waits_for_budget = not self._reserve_funds(history)
                if not occurrence.waits_for_budget:
                    self._start_occurrence(each, session_id=free_workers[0])

    def _reserve_funds(self, history: History) -> bool:
        """Reserve the next run's estimated cost, or return False if its budget lacks that much."""
        raise NotImplementedError

    def _start_occurrence(self, triggered: _Triggered, session_id: str) -> None:
        history = triggered.history
        if not triggered.has_own_payload and not any(each.waits for each in history.attempts):
            history.run.payload = history.spec.payload
        run = self.start_run(session_id, history)
        triggered.is_woken = False
        occurrence = triggered.occurrence
        occurrence.state = RUNNING
        occurrence.reason = ""
        occurrence.attempt = run.attempt
        occurrence.run_id = run.run_id
        occurrence.session_id = run.session_id

    def _end_run(self, run: job_pb2.Run, report: Report | None) -> None:
        super()._end_run(run, report)
        for each in self._triggered:
            if each.occurrence.run_id == run.run_id:
                each.occurrence.error = getattr(report, "error", "")
                each.occurrence.result = getattr(report, "result", b"")
                if report is not None:
                    each.occurrence.cost.usd_micros += report.spent.usd_micros
                    each.occurrence.cost.tokens += report.spent.tokens
                if isinstance(report, job_pb2.CompleteRunRequest) and each.history.outcome.state == SUCCEEDED:
                    each.occurrence.result_type = (
                        job_pb2.RESULT_TYPE_NOT_KEPT if report.not_kept else report.result_type
                    )
                self._apply_outcome(each, each.history.outcome)
        self._dispatch()

    def _apply_outcome(self, each: _Triggered, outcome: Outcome) -> None:
        occurrence = each.occurrence
        occurrence.state = outcome.state
        occurrence.reason = outcome.reason
        occurrence.held = outcome.held
        occurrence.error = outcome.error or occurrence.error
        occurrence.ended_wall_ms = 0 if outcome.state in _UNFINISHED else self.wall_ms()
        if outcome.state == RETRYING:
            skips_delay = each.is_woken and each.history.attempts[-1].is_own_deferral
            self._retry(each, 0 if skips_delay else outcome.delay_ms)
        elif outcome.state != PENDING:
            each.history.open_requests.clear()
            if occurrence.group:
                each.is_behind = True  # A retry must wait for whichever is running by then.
                occurrence.held |= stops_group(outcome, each.history.attempts)
            if standing := self.store.scope.occurrences.get(occurrence.idempotency_key):
                standing.is_open = occurrence.held

    def _retry(self, each: _Triggered, wait_ms: float) -> None:
        def ready() -> None:
            if each.backoff is ready:  # After a wake, a later delay may have begun.
                each.backoff = None
                self._dispatch()

        each.backoff = ready
        self._schedule_after(wait_ms, ready)

    def _on_record_resolved(self, record: dedup_pb2.Record) -> None:
        """Continue the effect's occurrence if it was held, or mark its running attempt as having skipped the effect."""
        for each in self._triggered:
            if each.occurrence.idempotency_key == self.store.occurrence_of.get(record.key):
                if each.occurrence.state == RUNNING:
                    each.history.attempts[-1].skipped_effect = True
                elif each.occurrence.state == UNKNOWN and each.history.continue_if_resolved():
                    self._apply_outcome(each, each.history.outcome)
                    self._dispatch()

    def _cancel_queued(self, job: str, reason: str) -> None:
        for each in self._triggered:
            if job in ("", each.occurrence.job) and each.occurrence.state in _QUEUED:
                is_skipped = reason == "killed" and each.occurrence.state == PENDING
                self._apply_outcome(each, Outcome(SKIPPED if is_skipped else CANCELLED, reason))

    def _is_job(self, name: str) -> bool:
        # A test may serve or run a job without defining it.
        is_served = any(name in jobs for _, jobs, _ in self.served)
        return name in self.jobs or is_served or any(run.job == name for run in self.runs.values())

    def _kill(self, job: str) -> None:
        super()._kill(job)
        self._cancel_queued(job, "killed")

    def _replace_switches(self, active: list[Any]) -> None:
        super()._replace_switches(active)
        self._dispatch()


def _first_due_in_ms(schedule: job_pb2.Schedule, applied_wall_ms: int) -> int | None:
    """Return the time from a job's definition to its only due time, or its shortest gap. None means never due."""
    if schedule.HasField("once_wall_ms"):
        return schedule.once_wall_ms - applied_wall_ms
    return shortest_gap_ms(schedule)


def _matches(job: str, pattern: str) -> bool:
    return job.startswith(pattern[:-1]) if pattern.endswith("*") else job == pattern


def _not_retryable(cause: str, message: str) -> Exception:
    return conflict("OCCURRENCE_NOT_RETRYABLE", message, cause=cause)


def _comparable(payload: bytes | None) -> object:
    """Return a form that ignores the spacing, the order of keys and the spelling of numbers in JSON."""

    def parse_number(text: str) -> tuple[Decimal]:
        return (Decimal(text),)  # A bare 1 would equal True.

    with suppress(ValueError, RecursionError, InvalidOperation):
        value = json.loads((payload or b"").decode(), parse_int=parse_number, parse_float=parse_number)
        if isinstance(value, dict | list | tuple):
            return value
    return payload


def _is_disabled(spec: job_pb2.JobSpec) -> bool:
    return spec.HasField("enabled") and not spec.enabled


def _is_scheduled(spec: job_pb2.JobSpec) -> bool:
    return spec.schedule.WhichOneof("kind") not in (None, "manual") and not _is_disabled(spec)
