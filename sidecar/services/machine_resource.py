"""The base class of the services that need jobs or extensions, with their dry runs and their audited operations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from sidecar.core import commands
from sidecar.core.jobs.jobs import Growth
from sidecar.core.machine import Machine
from sidecar.proposer import AsyncProposer
from sidecar.services.calls.access.audit_log import write_audit_line
from sidecar.services.calls.caller import Answer, Caller
from sidecar.services.calls.errors import error_from_outcome, shorten
from sidecar.services.calls.resource import BuildResponse, Resource, revision_response
from sidecar.services.runtime import Runtime

AUDIT_TIMEOUT_MS = 10_000
OBJECT_BYTES_MAX = 512


class MachineResource(Resource):
    _runtime: Runtime
    _proposer: AsyncProposer[Machine]
    _machine: Machine

    def object_of(self, command: commands.Command) -> str:
        if isinstance(command, commands.InterruptRun):
            run = self._machine.run(command.run)
            return run.job if run is not None and run.tenant == command.tenant else command.run
        if isinstance(command, commands.DecideApproval | commands.AddApprovalLink):
            row = self._machine.approval(command.approval)
            return row.job if row is not None and row.tenant == command.tenant else command.approval
        if isinstance(command, commands.ApplyJobs):
            return shorten(", ".join(job.name for job in command.jobs), OBJECT_BYTES_MAX)
        return super().object_of(command)

    def dry_run(
        self,
        command: commands.Command,
        caller: Caller,
        answer: Answer,
        produce: Callable[[], Message],
        earlier: Growth | None = None,
    ) -> None:
        """Check a command without applying it.

        If the command would be rejected, respond with that rejection. Otherwise respond with the result of ``produce``.
        """

        def check() -> Message:
            self._raise_if_rejected(command, caller, earlier)
            return produce()

        self._read_then(caller, answer, lambda left: self._reads.with_sealed(left, check, answer))

    def _raise_if_rejected(self, command: commands.Command, caller: Caller, earlier: Growth | None = None) -> None:
        by = caller.author("")
        failure = self._proposer.check_dry_run(command)
        if failure is not None:
            raise error_from_outcome(failure)
        rejected = self._machine.find_rejection(command, by, earlier or {})
        if rejected is not None:
            raise error_from_outcome(rejected)

    def _change_or_dry_run(
        self,
        command: commands.Command,
        request: Any,
        caller: Caller,
        answer: Answer,
        response: Callable[..., Message],
        build_response: BuildResponse | None = None,
    ) -> None:
        """Serve a request that has a ``dry_run`` field. A dry run responds with only the revision."""
        if request.dry_run:
            self.dry_run(command, caller, answer, lambda: response(revision=self._machine.revision))
        else:
            self._change(command, request, caller, answer, build_response or revision_response(response))

    def _audit(self, caller: Caller, about: str, note: commands.AuditOperation | None = None) -> None:
        """Audit an operation that changes no state, such as a backup.

        Write a log line, and add ``note`` to the replicated audit log.
        """
        by = caller.author(about)
        note = note or commands.AuditOperation()
        write_audit_line(by, note.tenant, "done", note.actor, note.reason)
        self._proposer.submit(note, lambda _: None, timeout_ms=AUDIT_TIMEOUT_MS, by=by)
