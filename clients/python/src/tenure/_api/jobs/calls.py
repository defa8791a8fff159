"""The methods of `Client` for jobs, budgets and switches."""

from __future__ import annotations

import asyncio
import getpass
import logging
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar, Unpack

from google.protobuf.message import Message

from tenure._api import wiring
from tenure._api.client_state import ClientState
from tenure._api.jobs.budgets import BudgetInfo, budget_info, find_budget, parse_cap, put_cap
from tenure._api.jobs.listing import (
    PAGE_SIZE_MAX,
    OccurrenceFilter,
    find_occurrence_to_retry,
    iterate_jobs,
    iterate_occurrences,
    parse_since,
    parse_states,
)
from tenure._api.jobs.messages import MISSING_JOB, ShortTraceback, log_warning_once
from tenure._api.jobs.options import (
    HandlerOptions,
    JobInfo,
    JobOptions,
    OccurrenceInfo,
    given_options,
    job_info,
    job_spec,
    occurrence_info,
    wall_ms,
)
from tenure._api.jobs.payloads import encode_payload
from tenure._api.jobs.results import check_key, read_result, select_occurrence, wait_for_outcome
from tenure._base import errors
from tenure._base.durations import Seconds, milliseconds, parse_milliseconds, seconds
from tenure._base.names import group_name, job_name, normalize_name
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import APPLY_JOBS, GET_JOB, TRIGGER
from tenure._session.connection.unary import Stub, call_unary
from tenure._session.records.records import RETENTION_MAX_MS
from tenure._session.serving.serving import DefaultTimeout
from tenure._session.switches import Guard, SwitchInfo, SwitchMode, SwitchState, switch_info
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, job_pb2_grpc, switch_pb2, switch_pb2_grpc

__all__ = ["JobCalls", "JobDecorator", "handler_spec", "resolve_actor"]

log = logging.getLogger("tenure")

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

# Seconds that running handlers get at shutdown. This leaves time to clean up and report before a process supervisor
# kills the process, typically after 30 seconds.
FINISH_TIMEOUT = DefaultTimeout(20)
TRIGGER_REASON = "triggered by a program"
RETRY_REASON = "retried by a program"
DELETE_REASON = "deleted by a program"
DEFINITION_TIMEOUT_MAX = 600
CHANGE_REASON = "changed by a program"
SWITCH_EXPIRY_MAX_MS = 31 * 86_400_000
# The states of a triggered occurrence that will not run.
NOT_RUN_STATES = ("skipped", "missed")
NO_GROUPS = (
    "this sidecar is too old for group, so nothing was triggered. Upgrade it as docs/operate/upgrade.md describes"
)


class JobDecorator:
    """The decorator that ``client.job(...)`` returns. It registers a function and returns it unchanged."""

    def __init__(self, register: Callable[[Callable[..., Any]], None]) -> None:
        self._register = register

    def __call__(self, function: F) -> F:
        self._register(function)
        return function


def handler_spec(name: str, options: JobOptions) -> job_pb2.JobSpec:
    """Build the JobSpec from the options of a job decorator.

    Value ranges and required options are not checked here, so that a web application with one invalid job still starts.
    The sidecar checks them when `work` defines the job.
    """
    if name.endswith("*"):
        raise ValueError(f"{name!r} matches many jobs, so it cannot define one. Create each job with apply_job")
    if options.get("after") is not None:
        raise ValueError("after counts from when a job is applied, so only apply_job accepts it")
    if options.get("protected"):
        raise ValueError("code cannot protect its own job. An operator sets protected in a job file, or with apply_job")
    return job_spec(options)


class JobCalls:
    _connection: Connection
    _state: ClientState

    # ---- serving jobs --------------------------------------------------------------------------------------------

    def job(self, name: str, *, replace: bool = False, **define: Unpack[HandlerOptions]) -> JobDecorator:
        """See `Agent.job`."""
        own = job_name(name, self._connection.options.tenant)

        def serve(function: Callable[..., Any], apply: Callable[[], Any] | None = None) -> None:
            wiring.load_for(function)
            self._state.worker.register(own, function, apply)

        if not define:
            return JobDecorator(serve)
        with ShortTraceback():
            spec = handler_spec(own, define)

        is_defined = False

        async def apply() -> None:
            """Define the job. If a sidecar rejects a repeated definition, only log that, so that work continues."""
            nonlocal is_defined
            try:
                await self._define(own, spec, replace, define)
            except errors.InvalidArgument as error:
                if not is_defined:
                    raise
                log.error("job %r keeps its old definition, because the new sidecar rejects this one: %s", own, error)
            is_defined = True

        def register(function: Callable[..., Any]) -> None:
            serve(function, apply)
            wiring.handler_specs.remember_spec(function, own, spec)

        return JobDecorator(register)

    def on_every_replica(self, name: str, *, replace: bool = False, **define: Unpack[HandlerOptions]) -> JobDecorator:
        """See `Agent.on_every_replica`."""

        def register(function: Callable[[datetime], Any]) -> None:
            decorator = self.job(name, replace=replace, **define)
            self._state.every_replica.add(job_name(name, self._connection.options.tenant), function)
            decorator(self._state.every_replica.handle)

        return JobDecorator(register)

    async def work(
        self, *, slots: int = 1, stop: asyncio.Event | None = None, finish_timeout: Seconds | None = FINISH_TIMEOUT
    ) -> None:
        """Serve the jobs like `Agent.work`, with one slot by default. `stop_work` also starts the shutdown."""
        self._state.need_session()
        with ShortTraceback(only_rejections=True):
            await self._state.serving.serve(slots, stop, finish_timeout)

    def stop_work(self) -> None:
        """Shut `work` down gracefully, if it is running. Any thread or handler can call this."""
        with suppress(errors.ClientClosed):  # the process is exiting
            self._connection.io_thread.post(self._state.serving.stop)

    # ---- switches ----------------------------------------------------------------------------------------------

    def switch_state(self, job: str | None = None) -> SwitchState:
        """Return the last known switch state of a job or, without ``job``, of the whole tenant.

        Each confirmed keepalive refreshes the state. If the last one is more than ``switch_staleness`` seconds old, the
        state is UNKNOWN. The client keeps the state fresh while `work` or a `guard` block is running.
        """
        self._state.need_session()
        name = None if job is None else job_name(job, self._connection.options.tenant)
        return self._connection.switches.state(name)

    @property
    def went_on_unknown(self) -> int:
        """The number of minutes in which guarded work continued although the switch state was unknown.

        It grows only with ``fail_open``. Export it as a counter.
        """
        return self._connection.switches.went_on_unknown

    def guard(self, job: str | None = None) -> Guard:
        """See `Agent.guard`."""
        self._state.need_session()
        name = None if job is None else job_name(job, self._connection.options.tenant)
        return Guard(self._connection.io_thread, self._connection.switches, name, self._state.serving)

    async def set_switch(
        self,
        mode: SwitchMode,
        reason: str,
        *,
        job: str | None = None,
        fleet: bool = False,
        actor: str | None = None,
        expires_after: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> SwitchInfo:
        """Set a switch, and return it. ``mode`` is "pause", "drain" or "kill"; any other mode raises ValueError.

        The switch applies to this tenant, unless you pass ``job`` or ``fleet=True``. It expires after ``expires_after``
        seconds. With None or infinity, it lasts until it is cleared.
        """
        if mode not in ("pause", "drain", "kill"):
            raise ValueError(f"mode must be pause, drain or kill, not {mode!r}")
        scope = switch_pb2.SWITCH_SCOPE_JOB if job is not None else switch_pb2.SWITCH_SCOPE_TENANT
        tenant = self._connection.options.tenant
        expires_ms = None
        if expires_after is not None and expires_after != float("inf"):
            expires_ms = milliseconds(expires_after, "expires_after", most=0)  # ``most`` is only for infinity.
        job = "" if job is None else job_name(job, tenant)
        if fleet:
            scope = switch_pb2.SWITCH_SCOPE_FLEET
            tenant = ""
        request = switch_pb2.SetSwitchRequest(
            scope=scope,
            tenant=tenant,
            job=job,
            mode=switch_pb2.SwitchMode.Value(f"SWITCH_MODE_{mode.upper()}"),
            actor=resolve_actor(actor),
            reason=reason,
            expires_after_ms=expires_ms,
            request_id=uuid.uuid4().hex,
        )
        response = await self._ask(switch_pb2_grpc.SwitchServiceStub, request, timeout, read_only=False)
        return switch_info(response.switch)

    async def clear_switch(
        self,
        switch_id: str,
        reason: str,
        *,
        fleet: bool = False,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> SwitchInfo:
        """Clear a switch of this tenant or its jobs, and return it. For a fleet switch, pass ``fleet=True``.

        Triggered occurrences and one-shot jobs stay queued during a pause or a drain, and can now start. Occurrences
        that were skipped do not run.
        """
        request = switch_pb2.ClearSwitchRequest(
            switch_id=switch_id,
            tenant="" if fleet else self._connection.options.tenant,
            actor=resolve_actor(actor),
            reason=reason,
            request_id=uuid.uuid4().hex,
        )
        response = await self._ask(switch_pb2_grpc.SwitchServiceStub, request, timeout, read_only=False)
        return switch_info(response.switch)

    # ---- jobs --------------------------------------------------------------------------------------------------

    async def apply_job(
        self,
        name: str,
        *,
        expected_revision: int | None = None,
        actor: str | None = None,
        timeout: Seconds | None = None,
        **define: Unpack[JobOptions],
    ) -> int:
        """Create or update a job, and return its revision. `JobOptions` describes the options.

        With ``expected_revision``, raises JobConflict unless the job has that revision. Pass 0 to require that the job
        does not exist yet. In the agent role, omitting a budget, cap, limit or webhook keeps an operator's value.
        ``timeout`` limits this call, to at most 10 minutes. ``run_timeout`` limits the job's runs.

        A job runs only once if it has an option such as ``after=90``, or a time as its schedule. If that time
        has just passed, the job is due immediately. Such a job is removed automatically after it has finished and its
        history has expired.
        """
        own = job_name(name, self._connection.options.tenant)
        _check_call_timeout(timeout)
        define = given_options(define)
        with ShortTraceback():
            spec = job_spec(define)
        if spec.schedule.WhichOneof("kind") in ("once_wall_ms", "once_after_ms"):
            spec.remove_when_over = define.get("remove_when_over", True)
        with ShortTraceback(only_rejections=True):
            response = await self._apply(own, spec, define, expected_revision, actor=actor, timeout=timeout)
        revision: int = response.jobs[0].revision
        return revision

    async def edit_job(
        self,
        name: str,
        *,
        reset: Sequence[str] = (),
        expected_revision: int | None = None,
        reason: str = CHANGE_REASON,
        actor: str | None = None,
        timeout: Seconds | None = None,
        **changes: Unpack[JobOptions],
    ) -> int:
        """Change some options of a job, keep the others, and return its revision.

        ``reset`` lists the options to remove, which then have their defaults. Raises InvalidArgument for a None or ""
        that would change something, and for ``after`` if the job recurs and ``reset`` lacks "schedule".

        Concurrent edits of different options all apply. With ``expected_revision``, raises JobConflict unless the job
        has that revision. Raises NotFound if there is no such job, and InvalidArgument if a job that runs once is moved
        or enabled too late to run. If such a job is due but has not started, its occurrence takes a new payload,
        is cancelled by a new time, and waits while the job is disabled.
        """
        from tenure._api.jobs.edits import edit_spec  # Most programs never need it.

        _check_call_timeout(timeout)
        deadline = time.monotonic() + self._state.timeout(timeout)
        while True:
            found = await self._fetch_job(name, timeout)
            job = found.job
            if expected_revision not in (None, job.revision):
                message = f"job {job.name!r} has revision {job.revision}, not {expected_revision}: read it again"
                raise errors.JobConflict(message, reason="JOB_REVISION_MISMATCH", facts={"job": job.name})
            try:
                with ShortTraceback():
                    spec = edit_spec(found, changes, reset)
                    response = await self._apply(
                        job.name,
                        spec,
                        changes,
                        job.revision,
                        source=job.source,
                        is_edit=True,
                        reason=reason,
                        actor=actor,
                        timeout=timeout,
                    )
                return int(response.jobs[0].revision)
            except errors.JobConflict:
                if time.monotonic() >= deadline:
                    raise

    async def _define(self, name: str, spec: job_pb2.JobSpec, replace: bool, options: JobOptions) -> None:
        """Define a job from code. Limits and missing permissions are only logged, not raised."""
        try:
            # With any expected revision, a definition from code keeps the changes that others have made.
            expected_revision = None if replace else 0
            response = await self._apply(name, spec, options, expected_revision, from_code=True)
        except (errors.LimitReached, errors.PermissionDenied) as error:
            if error.reason == "JOB_DELETED":
                log.warning("job %r is not created: %s", name, error)
                return
            log.error("job %r is served, but its definition was rejected: %s", name, error)
            return
        for difference in response.jobs[0].differences:
            why = "a newer program or an operator has changed it"
            log.warning("job %r is not as this program defines it, since %s: %s", name, why, difference)

    async def _apply(
        self,
        name: str,
        spec: job_pb2.JobSpec,
        options: JobOptions,
        expected_revision: int | None,
        *,
        from_code: bool = False,
        source: str = "",
        is_edit: bool = False,
        reason: str = "",
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> Any:
        """Send one job definition and return the response. Reword a rejection, and log the sidecar's warnings."""
        self._state.need_session()
        tenant = self._connection.options.tenant
        definition = job_pb2.JobDefinition(
            tenant=tenant, name=name, spec=spec, expected_revision=expected_revision, source=source, is_edit=is_edit
        )
        definition.clears_limits = options.get("limits") is not None and not spec.limits
        actor = resolve_actor(actor)
        request = job_pb2.ApplyJobsRequest(jobs=[definition], actor=actor, reason=reason, from_code=from_code)
        try:
            response = await self._connection.call(APPLY_JOBS, lambda: request, timeout=self._state.timeout(timeout))
        except errors.InvalidArgument as error:
            from tenure._api.jobs.checks import reword_rejection  # Most programs never need it.

            raise reword_rejection(error, name, spec, options) from None
        for warning in response.jobs[0].warnings:
            if from_code and self._is_about_own_missing_job(warning):
                continue  # The worker defines its jobs one by one, so the missing job will follow.
            log_warning_once(self._connection.options.tenant, name, warning)
        return response

    def _is_about_own_missing_job(self, warning: str) -> bool:
        """Return whether a warning reads "there is no job NAME yet", for a job that this program defines."""
        missing = MISSING_JOB.search(warning)
        return missing is not None and self._state.worker.defines(missing[1])

    async def get_job(self, name: str, *, timeout: Seconds | None = None) -> JobInfo:
        """Return a job's state and options, with a linearizable read. Raises NotFound if there is no such job."""
        from tenure._api.jobs.edits import job_options

        job = (await self._fetch_job(name, timeout)).job
        return job_info(job, job_options(job.spec))

    async def _fetch_job(self, name: str, timeout: Seconds | None) -> Any:
        self._state.need_session()
        request = job_pb2.GetJobRequest(name=job_name(name, self._connection.options.tenant))
        return await self._connection.call(GET_JOB, lambda: request, timeout=self._state.timeout(timeout))

    async def list_jobs(
        self, pattern: str = "*", *, page_size: int = 100, timeout: Seconds | None = None
    ) -> AsyncIterator[JobInfo]:
        """Yield the jobs that match a shell-style pattern such as ``"digest-*"``, sorted by name.

        ``timeout`` applies to each page.
        """
        own = job_name(pattern or "*", self._connection.options.tenant)
        async for job in iterate_jobs(self._connection, own, page_size, self._state.timeout(timeout)):
            yield job_info(job)

    async def trigger_job(
        self,
        name: str,
        *,
        payload: object = None,
        key: str | None = None,
        group: str | None = None,
        retention_ms: int | timedelta | None = None,
        must_run: bool = False,
        despite_pause: bool = False,
        reason: str = TRIGGER_REASON,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> OccurrenceInfo:
        """Trigger a job now, and return the occurrence that will do the work, without waiting for it to finish.

        A ``payload`` is bytes, text or a JSON-serializable value. Pydantic models (by alias), dataclasses, enums, times
        and durations (ISO 8601), UUIDs and decimals (as text) become plain JSON, as they do in a handler's result. A
        set in a model or dataclass becomes a sorted list. A secret, such as a ``SecretStr``, raises UnsupportedType
        unless its field is excluded.

        With a payload, the occurrence queues behind running ones. Without one, a busy job gets one follow-up, which
        further calls return until it starts. An occurrence that will not run logs a warning, or raises Skipped if
        ``must_run`` is true. ``despite_pause`` allows one attempt even if the job is paused.

        With a ``key``, such as the ID of an order, the occurrence is always queued, and the call needs no session. A
        repeat starts nothing: it returns the first occurrence with ``repeated`` set, or raises RecordMismatch if the
        payload differs. The key is kept for 30 days, or for ``retention_ms``, which can be up to 90 days.

        The triggers of one ``group``, such as "ticket-7", run one at a time, in the order of their arrival. Groups run
        in parallel. An occurrence that ends without success is held and stops its group, unless its handler has raised
        `Permanent` or a person has cancelled or rejected it. Without a payload or a key, triggers share their group's
        last occurrence until it starts. A name has 1 to 256 bytes.

        A paused job queues a trigger that has a key or a group. Any other raises SwitchedOff, as all do during a drain,
        a kill or the pause after a restore.

        The new occurrence has new idempotency keys, so it repeats any effects that a failed occurrence had already
        completed. To avoid that, use `retry_job`.
        """
        encoded = None if payload is None else encode_payload(payload)
        tenant = self._connection.options.tenant
        fields: dict[str, Any] = {
            "name": job_name(name, tenant),
            "actor": resolve_actor(actor),
            "reason": reason,
            "payload": encoded,
            "group": group_name(group),
            "despite_pause": despite_pause,
            "traceparent": current_traceparent(),
        }
        if retention_ms is not None:
            if key is None:
                raise errors.InvalidArgument("retention_ms is how long a key is kept: pass a key, or omit it")
            fields["retention_ms"] = parse_milliseconds(retention_ms, "retention_ms", RETENTION_MAX_MS)

        async def send() -> Any:
            if key is None:
                self._state.need_session()
                request = job_pb2.TriggerJobRequest(**fields, follow_up=True)
                return await self._connection.call(TRIGGER, lambda: request, timeout=self._state.timeout(timeout))
            once = job_pb2.TriggerJobOnceRequest(
                **fields, tenant=tenant, key=check_key(key), request_id=uuid.uuid4().hex
            )
            return await self._ask(job_pb2_grpc.JobServiceStub, once, timeout, read_only=False)

        try:
            response = await send()
        except errors.NotFound:
            # A program that has just started to serve may still be defining the job.
            if not await self._state.wait_for_definition(fields["name"], timeout):
                raise
            response = await send()
        except errors.InvalidArgument as error:
            if not group or error.reason != "UNKNOWN_FIELD":
                raise
            raise errors.InvalidArgument(NO_GROUPS, reason=error.reason, facts=error.facts) from error
        found = occurrence_info(response.occurrence, repeated=key is not None and response.repeated)
        if found.state in NOT_RUN_STATES:
            message = f"job {found.job!r} was triggered, but will not run: {found.state} ({found.reason})"
            if must_run:
                raise errors.Skipped(message, reason="SKIPPED", facts={"state": found.state, "why": found.reason})
            log.warning("%s", message)
        return found

    async def wait_for_result(
        self, occurrence: OccurrenceInfo | str, *, key: str | None = None, timeout: Seconds | None = 60.0
    ) -> Any:
        """Wait for an occurrence to succeed, and return what its handler returned. This needs no session.

        Pass the occurrence, its ``ref``, or the name of a job with the ``key`` of a trigger. The wait continues through
        retries, deferrals, approvals and restarts of sidecars. After ``timeout`` seconds (None means no limit), it
        raises ResultTimeout, which does not affect the occurrence. A handler keeps its slot while it waits, so the
        awaited job needs another. A model or a dataclass comes back as plain JSON data.

        Other outcomes raise OccurrenceFailed, OccurrenceCancelled, Skipped or OccurrenceUnknown. Raises ResultNotKept
        if the result was not stored or has left the history, and NotFound if the key is unknown. While a trigger's key
        is remembered, the error says how and when its work ended. If the occurrence is held, the error's reason is
        ``HELD``, and ``facts["group"]`` names any group that it stops.
        """
        request = select_occurrence(occurrence, key, self._connection.options.tenant)
        return read_result(await wait_for_outcome(self._connection, request, seconds(timeout, "timeout")))

    async def get_occurrence(
        self, occurrence: OccurrenceInfo | str, *, timeout: Seconds | None = None
    ) -> OccurrenceInfo:
        """Return the current state of an occurrence, or of the one with this ``ref``, with its checkpoint and result.

        Raises NotFound if it is not in the history.
        """
        request = select_occurrence(occurrence, None, self._connection.options.tenant)
        response = await self._ask(job_pb2_grpc.JobServiceStub, request, timeout)
        if not response.occurrence.state:
            message = f"job {request.job!r} has no such occurrence in its history"
            raise errors.NotFound(message, reason="OCCURRENCE_NOT_FOUND")
        return occurrence_info(response.occurrence, checkpoint=response.checkpoint)

    async def cancel_occurrence(
        self,
        occurrence: OccurrenceInfo | str,
        *,
        reason: str = CHANGE_REASON,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> OccurrenceInfo:
        """Cancel an occurrence, or the one with this ``ref``, and return it. This needs the operator role.

        A waiting occurrence ends at once, and its approval requests are withdrawn. A running one stays "running" until
        its handler has stopped: a begun effect may finish within the job's ``interrupt_grace``. With an effect in
        doubt, it is held, and ends cancelled once that is settled. A failure that stops its group is given up, so that
        the group continues. Any other finished occurrence is returned as it is.
        """
        which = select_occurrence(occurrence, None, self._connection.options.tenant)
        request = job_pb2.InterruptRunRequest(
            job=which.job, due_wall_ms=which.due_wall_ms, sequence=which.sequence, **self._attribute(actor, reason)
        )
        response = await self._ask(job_pb2_grpc.JobServiceStub, request, timeout, read_only=False)
        return occurrence_info(response.occurrence)

    async def retry_job(
        self,
        job: str | OccurrenceInfo,
        due: datetime | None = None,
        *,
        wake: bool = False,
        dry_run: bool = False,
        repeat_at_most_once: bool = False,
        nothing_since_backup: bool = False,
        reason: str = RETRY_REASON,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> OccurrenceInfo:
        """Continue one occurrence that ended without success, and return it without waiting for it to finish.

        The occurrence gets new attempts. It keeps its idempotency key, checkpoint, steps and effects, so finished work
        is not repeated. It takes the job's current payload, unless a trigger or one-shot job gave it its own.
        ``job`` is an occurrence or a job name. With a name, this retries the job's occurrence at ``due``, or by default
        its latest unsuccessful occurrence. ``dry_run`` makes all checks and changes nothing.

        Agents may retry failed and missed occurrences. Retrying any other outcome requires the operator role. These two
        options require it too:

        * ``repeat_at_most_once`` lets an at-most-once occurrence start again.
        * ``nothing_since_backup`` applies after the cluster was restored from a backup. It confirms that the occurrence
          did nothing after the backup was taken. Effects without a record are then not in doubt.

        Raises NotFound or PermissionDenied. Raises SwitchedOff if a kill switch applies, and AttemptStale if the given
        occurrence has run again since it was read. If the occurrence cannot continue for another reason, raises
        Definite with that reason in ``facts["cause"]``.

        ``wake=True`` retries nothing, and takes an occurrence or its ``ref``. It ends the delay of a deferral. During a
        run, the handler's own deferral at its end then has no delay. Any other occurrence is returned unchanged. Agents
        may wake. Attempts, the starting deadline, pauses, approvals, budgets and shared limits still apply.
        """
        tenant = self._connection.options.tenant
        if not wake and not isinstance(job, OccurrenceInfo):
            job = await find_occurrence_to_retry(
                self._connection, job_name(job, tenant), due, self._state.timeout(timeout)
            )
        elif due is not None:
            raise ValueError("an occurrence has its own due time: pass due only with the name of a job, without wake")
        which = select_occurrence(job, None, tenant, "wake=True needs one occurrence, as trigger_job returns it")
        request = job_pb2.RetryOccurrenceRequest(
            tenant=tenant,
            job=which.job,
            due_wall_ms=which.due_wall_ms,
            sequence=which.sequence,
            attempt=-1 if wake or isinstance(job, str) else job.attempt,  # A wake ignores the attempt.
            wake=wake,
            actor=resolve_actor(actor),
            reason="woken by a program" if wake and reason == RETRY_REASON else reason,
            request_id=uuid.uuid4().hex,
            dry_run=dry_run,
            repeat_at_most_once=repeat_at_most_once,
            nothing_since_backup=nothing_since_backup,
        )
        response = await self._ask(job_pb2_grpc.JobServiceStub, request, timeout, read_only=dry_run)
        return occurrence_info(response.occurrence)

    async def delete_job(
        self,
        name: str,
        *,
        erase: bool = False,
        reason: str = DELETE_REASON,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> None:
        """Delete a job. Raises NotFound if there is no such job.

        Pending occurrences are cancelled and runs are interrupted. The history is kept until it expires.

        ``erase`` needs the operator role, and also accepts a deleted job. It removes the history, steps, effect records
        and keys, and blanks audited arguments. Spending stays, and so may names, actors and reasons. It raises
        Definite while a run is active or an effect is in doubt, and NotFound if nothing of the job is left.
        """
        own = job_name(name, self._connection.options.tenant)
        request = job_pb2.DeleteJobRequest(name=own, erase=erase, **self._attribute(actor, reason))
        await self._ask(job_pb2_grpc.JobServiceStub, request, timeout, read_only=False)

    async def preview_job(
        self, name: str, *, count: int = 10, after: datetime | None = None, timeout: Seconds | None = None
    ) -> list[datetime]:
        """Return the next ``count`` due times of a job in UTC, starting now or at ``after``."""
        request = job_pb2.PreviewJobRequest(
            tenant=self._connection.options.tenant,
            name=job_name(name, self._connection.options.tenant),
            count=count,
            from_wall_ms=0 if after is None else wall_ms("after", after),
        )
        response = await self._ask(job_pb2_grpc.JobServiceStub, request, timeout)
        epoch = datetime(1970, 1, 1, tzinfo=UTC)
        return [epoch + timedelta(milliseconds=due.due_wall_ms) for due in response.due]

    async def occurrences(
        self,
        job: str,
        *,
        limit: int | None = None,
        held_only: bool = False,
        group: str | None = None,
        state: str | Collection[str] | None = None,
        since: datetime | Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[OccurrenceInfo]:
        """Return all occurrences of a job, or the first ``limit``, newest first and without their results.

        A ``job`` that contains ``*`` is a shell-style pattern, and the result is then ordered by job name first.
        ``state`` selects one or several states, such as "failed". ``since`` selects the occurrences that ended since a
        time, or within a duration such as "2h". ``held_only`` selects those that are held for review, and ``group``
        the triggers of one group.
        """
        own = job_name(job, self._connection.options.tenant)
        wanted = OccurrenceFilter(own, parse_states(state), parse_since(since), held_only, group_name(group))
        found: list[OccurrenceInfo] = []
        # A pattern is matched in the client, so a page of ``limit`` rows may have too few matches.
        page_size = PAGE_SIZE_MAX if limit is None or "*" in own else limit
        async for occurrence in iterate_occurrences(self._connection, wanted, page_size, self._state.timeout(timeout)):
            found.append(occurrence)
            if limit is not None and len(found) >= limit:
                break
        return found[:limit]

    async def explain(
        self, job: str, due: datetime | None = None, *, timeout: Seconds | None = None
    ) -> tuple[Sequence[OccurrenceInfo], str]:
        """Return the occurrences at a due time (default: the last one), and an explanation.

        The explanation describes why nothing ran, or what the occurrence is waiting for.
        """
        request = job_pb2.ExplainOccurrenceRequest(
            tenant=self._connection.options.tenant,
            job=job_name(job, self._connection.options.tenant),
            due_wall_ms=0 if due is None else wall_ms("due", due),
        )
        response = await self._ask(job_pb2_grpc.JobServiceStub, request, timeout)
        return tuple(map(occurrence_info, response.occurrences)), response.explanation

    # ---- budgets -------------------------------------------------------------------------------------------------

    async def set_budget(
        self,
        name: str,
        *,
        usd: str | None = None,
        tokens: str | None = None,
        reason: str = CHANGE_REASON,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> None:
        """Create a budget or change its caps, such as ``usd="5/month"``. This needs the operator role.

        A cap replaces the one with its unit and window, or else the first one of its unit. Spending and all other
        settings are kept. Of two changes at the same moment, one can overwrite the other.
        """
        caps = [parse_cap(unit, text) for unit, text in (("usd", usd), ("tokens", tokens)) if text is not None]
        if not caps:
            message = "a budget needs a cap: pass usd or tokens, such as usd='5/month'"
            raise errors.InvalidArgument(message, reason="FIELD_REQUIRED", facts={"field": "usd"})
        name = normalize_name(name)
        budget = await find_budget(self._connection, name, self._state.timeout(timeout)) or budget_pb2.Budget()
        for cap in caps:
            put_cap(budget.spec, cap)
        request = budget_pb2.SetBudgetRequest(
            name=name, spec=budget.spec, source=budget.source, **self._attribute(actor, reason)
        )
        await self._ask(budget_pb2_grpc.BudgetServiceStub, request, timeout, read_only=False)

    async def get_budget(self, name: str, *, timeout: Seconds | None = None) -> BudgetInfo:
        """Return the cap and the spending of one of this tenant's budgets. Raises NotFound."""
        budget = await find_budget(self._connection, normalize_name(name), self._state.timeout(timeout))
        if budget is None:
            raise errors.NotFound(f"there is no budget {name!r}. Create it with set_budget", reason="BUDGET_NOT_FOUND")
        return budget_info(budget)

    async def delete_budget(
        self, name: str, *, reason: str = CHANGE_REASON, actor: str | None = None, timeout: Seconds | None = None
    ) -> None:
        """Delete a budget. This needs the operator role. Raises NotFound, or Definite while a job names the budget."""
        request = budget_pb2.SetBudgetRequest(name=normalize_name(name), **self._attribute(actor, reason))
        await self._ask(budget_pb2_grpc.BudgetServiceStub, request, timeout, read_only=False)

    # ---- helpers -------------------------------------------------------------------------------------------------

    def _attribute(self, actor: str | None, reason: str) -> dict[str, Any]:
        """Return the fields that every audited request has."""
        tenant = self._connection.options.tenant
        return {"tenant": tenant, "actor": resolve_actor(actor), "reason": reason, "request_id": uuid.uuid4().hex}

    async def _ask(self, stub: Stub, request: Message, timeout: Seconds | None, *, read_only: bool = True) -> Any:
        return await call_unary(self._connection, stub, request, self._state.timeout(timeout), read_only=read_only)


def resolve_actor(actor: str | None) -> str:
    if actor is not None:
        return actor
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # in a container, the user ID may have no name
        return "unknown"


def current_traceparent() -> str:
    """Return the W3C ``traceparent`` of the current span, or "" if there is no span."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    context = trace.get_current_span().get_span_context() if trace is not None else None
    if context is None or not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


def _check_call_timeout(timeout: Seconds | None) -> None:
    """Reject a timeout that is surely meant for the job's runs, which would silently keep theirs."""
    if timeout is not None and seconds(timeout, "timeout") > DEFINITION_TIMEOUT_MAX:
        message = f"timeout={timeout!r} limits only this call, and at most to 10 minutes. For the job, pass run_timeout"
        raise errors.InvalidArgument(message, facts={"field": "timeout"})
