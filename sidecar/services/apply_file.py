"""Applies the limits, budgets and jobs of one file in a single call.

For each of the three parts, the caller needs the same rights as for the call that applies only that part.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from google.protobuf.message import Message
from msgspec.structs import replace
from tenure.v1 import budget_pb2

from sidecar.core import commands
from sidecar.core.jobs.jobs import Growth
from sidecar.core.kernel import field_bounds, results
from sidecar.services.budgets import budget_command
from sidecar.services.calls import fields as check
from sidecar.services.calls.access.audit_log import with_audit_log
from sidecar.services.calls.caller import Answer, Caller, allows_empty_tenant
from sidecar.services.calls.errors import Problem, problem
from sidecar.services.calls.waiting import Running
from sidecar.services.jobs import Jobs, RetryWhileBehind, growth_in
from sidecar.services.limits import limit_command
from sidecar.services.runtime import Runtime
from sidecar.services.translate.webhooks import budget_warnings


class Files:
    def __init__(self, runtime: Runtime, jobs: Jobs, admit: Callable[[str, Message, Caller], Caller]) -> None:
        """Create the service. ``admit`` authorizes one part of the request as if it were a call to the named method."""
        self._runtime = runtime
        self._jobs = jobs
        self._admit = admit

    @allows_empty_tenant
    def apply_file(self, request: budget_pb2.ApplyFileRequest, caller: Caller, answer: Answer) -> Running | None:
        """Propose all parts as one command, or preview it. The optional jobs part is an apply or a rollback."""
        proposer = self._runtime.proposer
        command = self._without_jobs(request, caller)
        part = request.WhichOneof("jobs")
        by = caller.author("")
        if part is not None:
            jobs: commands.ApplyJobs | commands.RollbackJob
            if part == "apply":
                jobs_caller = self._admit("ApplyJobs", request.apply, caller)
                jobs, build_jobs_response = self._jobs.prepare_apply(request.apply, jobs_caller)
            else:
                jobs_caller = self._admit("RollbackJob", request.rollback, caller)
                jobs, build_jobs_response = self._jobs.prepare_rollback(request.rollback, jobs_caller)
            by = jobs_caller.author(self._jobs.object_of(jobs))
            command = replace(command, jobs=jobs, tenant=jobs_caller.tenant, actor=jobs.actor, reason=jobs.reason)

        if request.dry_run:
            earlier = growth_in(request.apply)  # what earlier requests for the same file would add
            self._jobs.dry_run(command, caller, answer, lambda: self._preview(command, caller, earlier), earlier)
            return None

        def build_response(result: results.Result) -> Message:
            response = self._new_response(command)
            if part is not None:
                getattr(response, part).CopyFrom(build_jobs_response(result))
            return response

        done = with_audit_log(by, command, partial(self._jobs.answer_with, caller, answer, build_response))
        # If the call names no tenant, its request id is stored under the command's tenant.
        key = replace(caller, tenant=caller.tenant or command.tenant).key(request.request_id)
        return RetryWhileBehind(proposer, command, key, caller.timeout_ms, done, by)

    def _preview(self, command: commands.ApplyFile, caller: Caller, earlier: Growth) -> Message:
        response = self._new_response(command)
        if isinstance(command.jobs, commands.ApplyJobs):
            response.apply.CopyFrom(self._jobs.preview_apply(command.jobs, caller, earlier))
        elif isinstance(command.jobs, commands.RollbackJob):
            response.rollback.CopyFrom(self._jobs.preview_rollback(command.jobs))
        return response

    def _new_response(self, command: commands.ApplyFile) -> budget_pb2.ApplyFileResponse:
        response = budget_pb2.ApplyFileResponse()
        for each in command.budgets:
            if each.spec is not None:
                response.warnings.extend(budget_warnings(self._runtime, each.tenant, each.name, each.spec.notify))
        return response

    def _without_jobs(self, request: budget_pb2.ApplyFileRequest, caller: Caller) -> commands.ApplyFile:
        """Validate and authorize the limits and budgets, and return a command that has no jobs part yet."""
        check.number(len(request.limits) + len(request.budgets), "limits and budgets", 1, field_bounds.APPLY_JOBS_MAX)
        if request.apply.dry_run or request.apply.from_code:
            raise problem(Problem.FIELD_INVALID, "dry_run and from_code need a call of ApplyJobs", field="apply")
        flags = [*(each.dry_run for each in request.budgets), *(each.dry_run for each in request.limits)]
        if request.rollback.dry_run or any(flags):
            raise problem(Problem.FIELD_INVALID, "set dry_run on the whole request, not on a part", field="dry_run")
        if not all(each.HasField("spec") for each in request.budgets):
            raise problem(Problem.FIELD_INVALID, "each budget needs a spec. SetBudget removes one", field="budgets")

        tenants = self._runtime.settings.tenants
        wall_ms = self._runtime.clock.wall_ms()
        limits = tuple(limit_command(each, self._admit("SetLimit", each, caller), tenants) for each in request.limits)
        budgets = tuple(budget_command(b, self._admit("SetBudget", b, caller), wall_ms) for b in request.budgets)
        # The command as a whole takes its tenant and author from one part. A jobs part replaces them later.
        first = (budgets or limits)[0]
        return commands.ApplyFile(
            tenant=first.tenant, actor=first.actor, reason=first.reason, limits=limits, budgets=budgets
        )
