"""Builds API messages for jobs, occurrences, runs and switches from this node's state."""

from __future__ import annotations

from itertools import islice

from tenure.v1 import job_pb2, switch_pb2

from sidecar.core.commands import JobDefinition, SwitchMode
from sidecar.core.coordination.switches import Switch
from sidecar.core.jobs.jobs import Job, JobRevision
from sidecar.core.jobs.occurrence_rows import ENDED, Occurrence, OccurrenceState, Origin, TimelineEntry, progress_key
from sidecar.core.jobs.reasons import Why, parse
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.specification import Delivery, JobSpec, Overlap
from sidecar.core.kernel.results import AppliedJob, JobChange
from sidecar.scheduling import zones
from sidecar.scheduling.expected import expected_ms
from sidecar.scheduling.schedules import implied_anchor_ms
from sidecar.services.diagnoses import limit_warnings, option_warnings, remembered_keys
from sidecar.services.diagnoses.caveats import describe_caveat, has_merged_effects
from sidecar.services.diagnoses.clock_warnings import warn_of_clock
from sidecar.services.diagnoses.schedule_warnings import warn_of_new_zone
from sidecar.services.progress import count_progress, describe_loss
from sidecar.services.runtime import Runtime
from sidecar.services.translate import budget_views, job_specs, traces, webhooks
from sidecar.services.translate.budget_specs import cost_message
from sidecar.services.translate.excerpts import excerpt_of
from sidecar.services.translate.switch_views import switch_message
from sidecar.services.translate.unconfirmed_costs import (
    booked_by,
    is_capped_by_unconfirmed,
    unconfirmed_message,
    unconfirmed_of_occurrence,
)

RECENT_MAX = 5
# The number of occurrences to scan for a job's recent results. Unfinished occurrences are skipped.
RECENT_SCAN_MAX = 20
RUNS_SHOWN_MAX = 1_000
RUNS_LISTED_MAX = 20


class Views:
    """Builds API messages. Every method reads the current state of the state machine."""

    def __init__(self, runtime: Runtime) -> None:
        self._clock = runtime.clock
        self._proposer = runtime.proposer
        self._machine = runtime.proposer.machine
        self._runtime = runtime
        self._spans = runtime.spans

    def now_ms(self) -> int:
        """Return the current cluster time."""
        return self._proposer.cluster_now_ms()

    def wall_ms(self) -> int:
        return self._clock.wall_ms()

    # ---- jobs -------------------------------------------------------------------------------------------------------

    def job(self, row: Job, *, listed: bool = False) -> job_pb2.Job:
        """Build a job's message. With ``listed``, omit the payload and include fewer runs."""
        machine = self._machine
        switch = machine.effective_switch(row.tenant, row.name)
        pending, running, workers, free_slots = machine.job_counts(row.tenant, row.name)
        runs = machine.runs(row.tenant, row.name, 0, RUNS_LISTED_MAX if listed else RUNS_SHOWN_MAX)
        wall_ms = self.wall_ms()
        defined_by_code, definers = machine.job_definers(row.tenant, row.name)
        recent = self._recent(row)
        stopped_groups, waiting_behind_holds = machine.count_stopped(row.tenant, row.name)
        return job_pb2.Job(
            tenant=row.tenant,
            name=row.name,
            revision=row.revision,
            spec=job_specs.spec_message(row.spec, with_payload=not listed),
            schedule_text=job_specs.text_of(row.spec),
            implied_anchor_wall_ms=implied_anchor_ms(row.spec.schedule),
            default_catch_up_window_ms=self._default_window_ms(row),
            next_due_wall_ms=max(0, row.next_due_ms),  # negative until the leader has computed it
            settled_wall_ms=row.settled_ms,
            created_wall_ms=row.created_wall_ms,
            changed_wall_ms=row.changed_wall_ms,
            changed_by=row.changed_by,
            changed_identity=machine.changed_identity(row),
            switch_id=switch.switch if switch else "",
            switch_mode=switch_pb2.SwitchMode.ValueType(switch.mode if switch else 0),
            pending=pending + machine.count_asking(row.tenant, row.name),  # includes those that await approval
            running=running,
            workers=workers,
            free_slots=free_slots,
            flag_age_ms=max(0, wall_ms - row.flag_since_ms) if row.flag_since_ms else 0,
            runs=[self.run(run, listed=True) for run in runs],
            recent=[self.occurrence(each, listed=True, with_excerpt=not listed) for each in recent],
            awaiting_approval=machine.count_approvals((row.tenant,), row.name),
            caveat=describe_caveat(machine, row, recent),
            stopped_groups=stopped_groups,
            waiting_behind_holds=waiting_behind_holds,
            warnings=[
                *job_specs.warnings_of(row.spec, wall_ms, row.flag_since_ms),
                *(() if listed else warn_of_clock(row, wall_ms)),
                *(() if listed else option_warnings.warnings(row.spec)),
                *(() if listed else warn_of_new_zone(self.spec_of(row.tenant, row.name, row.revision - 1), row.spec)),
                *budget_views.warnings(machine, row.tenant, row.name, row.spec),
                *(() if listed else webhooks.job_warnings(self._runtime, row.tenant, row.name, row.spec)),
                *webhooks.link_warnings(row, row.spec),
            ],
            last_success_wall_ms=row.last_success_ms,
            missed_total=row.missed,
            succeeded_total=row.succeeded,
            failed_total=row.failed,
            skipped_total=row.skipped,
            cancelled_total=row.cancelled,
            unknown_total=row.unknown,
            defined_by_code=defined_by_code,
            definers=definers,
            served=machine.is_served(row),
            source=row.source,
            expected_wall_ms=expected_ms(row),
            cost=budget_views.job_cost(machine, row),
        )

    def _recent(self, row: Job) -> list[Occurrence]:
        newest = self._machine.recent_occurrences(row.tenant, row.name, RECENT_SCAN_MAX, RECENT_MAX)
        return list(islice((occurrence for occurrence in newest if occurrence.state in ENDED), RECENT_MAX))

    def revision(self, row: JobRevision, *, with_payload: bool = True) -> job_pb2.JobRevision:
        return job_pb2.JobRevision(
            revision=row.revision,
            spec=job_specs.spec_message(row.spec, with_payload=with_payload),
            wall_ms=row.wall_ms,
            actor=row.actor,
            identity=row.identity,
            reason=row.reason,
            rolled_back_to=row.rolled_back_to,
        )

    def applied_job(
        self, definition: JobDefinition, done: AppliedJob, merged: JobSpec | None = None
    ) -> job_pb2.AppliedJob:
        """Build the message that reports the result of applying a job definition.

        ``merged`` is the stored result of a definition from code, which includes the edits of operators.
        """
        before = self._spec_before(done)
        job = self._machine.job(done.tenant, done.name)
        flag_since_ms = job.flag_since_ms if job is not None else 0
        return job_pb2.AppliedJob(
            tenant=done.tenant,
            name=done.name,
            change=job_pb2.JobChange.ValueType(done.change),
            revision=done.revision,
            before=job_specs.spec_message(before) if before is not None else None,
            after=job_specs.spec_message(definition.spec),
            warnings=[
                *job_specs.warnings_of(
                    definition.spec, self.wall_ms(), flag_since_ms, applied=done.change is not JobChange.UNCHANGED
                ),
                *option_warnings.warnings(merged or definition.spec),
                *warn_of_new_zone(before, definition.spec),
                *webhooks.job_warnings(self._runtime, done.tenant, done.name, definition.spec),
                *webhooks.link_warnings(job, definition.spec),
                *budget_views.warnings(self._machine, done.tenant, done.name, definition.spec),
                *limit_warnings.warnings(self._machine, done.tenant, definition.spec),
            ],
            schedule_text=job_specs.text_of(definition.spec),
        )

    def _default_window_ms(self, row: Job) -> int:
        """Return the job's default catch-up window. A revision from before TRUE_TIMES still has the old one."""
        if row.spec.has_old_window and not self._machine.job_revisions(row.tenant, row.name)[0].chose_old_window:
            return row.spec.catch_up_window_ms
        return job_specs.default_window_ms(row.spec)

    def _spec_before(self, done: AppliedJob) -> JobSpec | None:
        """Return the job's specification before an apply, or None if it is new or that revision is no longer kept."""
        if done.change is JobChange.CREATED:
            return None
        wanted = done.revision - 1 if done.change is JobChange.CHANGED else done.revision
        return self.spec_of(done.tenant, done.name, wanted)

    def spec_of(self, tenant: str, name: str, revision: int) -> JobSpec | None:
        job = self._machine.job(tenant, name)
        if job is not None and job.revision == revision:
            return job.spec
        kept = (row.spec for row in self._machine.job_revisions(tenant, name) if row.revision == revision)
        return next(kept, None)

    # ---- occurrences ------------------------------------------------------------------------------------------------

    def occurrence_at(self, tenant: str, job: str, due_ms: int, sequence: int) -> job_pb2.Occurrence:
        """Build the message for an occurrence in its current state.

        If the occurrence has left the history, the message contains only the ids and what its key remembers.
        """
        row = self._machine.recent_occurrence((tenant, job, due_ms, sequence))
        if row is None:
            return remembered_keys.describe_removed(self._machine, (tenant, job, due_ms, sequence))
        return self.occurrence(row)

    def occurrence(self, row: Occurrence, *, listed: bool = False, with_excerpt: bool = False) -> job_pb2.Occurrence:
        """Build an occurrence's message. With ``listed``, omit the result and the steps."""
        run = self._machine.run(row.run) if row.run else None
        has_undone_effects = bool(row.succeeded_token)  # Only a success that left effects undone sets this token.
        all_done = row.state is OccurrenceState.SUCCEEDED and not has_undone_effects
        left_work = row.state in ENDED and not all_done
        no_retry = self._machine.why_no_retry(row) if left_work else None
        result_type = job_pb2.ResultType.ValueType(row.result_type)
        if _lacks_result(row):
            result_type = job_pb2.RESULT_TYPE_NOT_KEPT
        first, others = self._machine.first_of_group(row) if row.group else (None, 0)
        return job_pb2.Occurrence(
            tenant=row.tenant,
            job=row.job,
            due_wall_ms=row.due_ms,
            sequence=row.sequence,
            origin=job_pb2.OccurrenceOrigin.ValueType(row.origin),
            state=job_pb2.OccurrenceState.ValueType(row.state),
            reason=row.reason,
            attempt=row.attempt,
            run_id=row.run,
            session_id=run.session if run is not None else "",
            error=row.error,
            result=b"" if listed else row.result,
            result_type=result_type,
            ended_wall_ms=row.ended_wall_ms,
            first_due_wall_ms=row.first_due_ms or row.due_ms,
            count=row.count,
            held=row.held,
            group=row.group,
            waiting_behind=others if first is not None and first.sequence == row.sequence else 0,
            idempotency_key=self._machine.idempotency_key(row),
            job_revision=row.job_revision,
            created_wall_ms=row.created_wall_ms,
            canary=row.canary,
            shadow=row.shadow,
            steps=() if listed else map(_step, row.steps),
            cost=cost_message(row.cost if run is None else row.cost + run.share.spent),
            in_doubt=unconfirmed_of_occurrence(self._machine, row),
            capped_by_unconfirmed=is_capped_by_unconfirmed(row),
            waits_for_budget=row.wait is not None and row.wait.budget is not None and row.question is None,
            approval_id=row.question.approval if row.question else "",
            progress=count_progress(self._machine, row),
            lost_steps=describe_loss(self._machine, progress_key(row)),
            can_retry=left_work and no_retry is None,
            may_have_started=self._machine.may_have_started(row),
            why_no_retry=no_retry.message if no_retry else "",
            no_retry_cause=dict(no_retry.facts).get("cause", no_retry.reason.name.lower()) if no_retry else "",
            restored=not all_done and self._machine.is_restored(row),
            retries=row.retries,
            payload_excerpt=excerpt_of(row.payload) if with_excerpt else "",
            rejected=self._machine.is_rejected(row),
            effects_merged=has_merged_effects(self._machine, row),
        )

    # ---- runs -------------------------------------------------------------------------------------------------------

    def run(self, row: Run, *, listed: bool = False) -> job_pb2.Run:
        """Build a run's message. With ``listed``, omit the payload, the checkpoint and the decisions."""
        now_ms = self.now_ms()
        session = self._machine.session(row.session)
        occurrence = self._machine.occurrence_at_hand(row.tenant, row.job, row.due_ms, row.sequence)
        spec = self.spec_of(row.tenant, row.job, row.job_revision)
        payload = occurrence.fixed_payload if occurrence is not None else None
        if payload is None:
            payload = spec.payload if spec is not None else b""

        trigger = occurrence.traceparent if occurrence is not None else ""
        key = self._machine.idempotency_key(row)
        traceparent = traces.context(row, key, trigger, row.run)
        if self._spans is not None:
            traceparent = self._spans.sample(traceparent, trigger)

        has_stored = bool(self._machine.steps_of(row) or self._machine.journal_of(row))
        message = job_pb2.Run(
            run_id=row.run,
            tenant=row.tenant,
            job=row.job,
            due_wall_ms=row.due_ms,
            sequence=row.sequence,
            origin=job_pb2.OccurrenceOrigin.ValueType(row.origin),
            session_id=row.session,
            token=row.token,
            attempt=row.attempt,
            kill_epoch=row.kill_epoch,
            job_revision=row.job_revision,
            payload=b"" if listed else payload,
            checkpoint=b"" if listed or occurrence is None else occurrence.checkpoint,
            idempotency_key=key,
            started_ms=row.started_ms,
            deadline_ms=row.deadline_ms,
            remaining_ms=max(0, row.deadline_ms - now_ms),
            traceparent=traceparent,
            # The agent's spans need an exported parent. If this node exports no spans, that is the trigger's span.
            parent_traceparent=trigger if self._spans is None else traceparent,
            sidecar_started_trace=self._spans is not None and not trigger,
            interrupted=bool(row.interrupt_cause),
            interrupt_cause=row.interrupt_cause,
            interrupt_reason=row.interrupt_reason,
            share=budget_views.run_allowance(self._machine, row),
            spent=cost_message(row.share.spent),
            in_doubt=unconfirmed_message([booked_by(row)]),
            feature_level=self._machine.level,
            limits=row.limits,
            may_have_steps=row.attempt > 1 or row.origin is Origin.BACKFILL or has_stored,
            has_effects=self._machine.has_records(row),
            has_path=self._machine.has_path(row),
            decisions=[
                job_pb2.ActionDecision(
                    key=each.key, approved=each.approved, actor=each.actor, reason=each.reason, effect=each.effect
                )
                for each in (() if listed else self._machine.decisions(row))
            ],
        )
        if session is not None:
            message.agent = session.agent
            message.host = session.host
            message.session_remaining_ms = max(0, session.deadline_ms - now_ms)
        if spec is not None:
            message.estimated_cost_micros = spec.estimated_cost_micros
            message.due_local = zones.iso(row.due_ms, spec.schedule.zone)
            message.zone = spec.schedule.zone
            message.may_overlap = spec.overlap is Overlap.ALLOW
            message.at_most_once = spec.delivery is Delivery.AT_MOST_ONCE
        if occurrence is not None:
            message.group = occurrence.group
            message.may_overlap |= bool(occurrence.group)
            message.slash_keys = occurrence.slash_keys
            message.retries = occurrence.retries
            message.restored = self._machine.is_restored(occurrence)
            message.checkpoint_revision = occurrence.checkpoint_revision
            message.succeeded_token = occurrence.succeeded_token
        return message

    # ---- switches ---------------------------------------------------------------------------------------------------

    def switch(self, row: Switch) -> switch_pb2.Switch:
        """Build a switch's message, with the number of runs that are still in progress."""
        return switch_message(self._machine, row, self.now_ms(), self._runs_left(row))

    def _runs_left(self, row: Switch) -> int:
        """Count the unfinished runs: for a kill those that it hit, for another active switch all in its scope."""
        if row.mode is SwitchMode.KILL:
            # A run reports its end only to the first kill that hit it.
            return min(max(0, row.runs_at_set - row.runs_ended), self._machine.count_runs(row.tenant, row.job))
        return 0 if row.ended_ms else self._machine.count_runs(row.tenant, row.job)


def _lacks_result(row: Occurrence) -> bool:
    """Return whether the occurrence has succeeded, but the cluster does not have what its handler returned."""
    lost = (Why.RESULT_NOT_KEPT, Why.RESOLVED, Why.RECORD_COMPLETED)
    return row.state is OccurrenceState.SUCCEEDED and not row.result and parse(row.reason).why in lost


def _step(row: TimelineEntry) -> job_pb2.OccurrenceStep:
    return job_pb2.OccurrenceStep(
        wall_ms=row.wall_ms,
        what=row.what,
        attempt=row.attempt,
        run_id=row.run,
        session_id=row.session,
        agent=row.agent,
        host=row.host,
        pid=int(row.pid or 0),
        cause=row.cause,
        actor=row.actor,
        identity=row.identity,
        reason=row.reason,
        cluster_ms=row.cluster_ms,
    )
