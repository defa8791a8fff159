"""The four commands of the dedup log. records.py has their rules.

A plain key goes straight to ``Records``. A key that a job's run begins is an *effect*, which jobs also follow.
"""

from __future__ import annotations

from sidecar.core.coordination.attachments import Attachments
from sidecar.core.coordination.commands import BeginRecord, CompleteRecord, FailRecord, ResolveRecord
from sidecar.core.coordination.late_outcomes import LateOutcomes, Report
from sidecar.core.coordination.records import Records
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, RecordBegun, RecordCompleted, Rejected


class RecordCommands(Part):
    def __init__(self, context: Context, callbacks: Attachments) -> None:
        super().__init__(context)
        self._attached = callbacks
        self._records = context.part(Records)
        self._late_outcomes = LateOutcomes(context)

    def handlers(self) -> Handlers:
        return {
            BeginRecord: self.begin,
            CompleteRecord: self.report,
            FailRecord: self.report,
            ResolveRecord: self.resolve,
        }

    def begin(self, command: BeginRecord) -> RecordBegun | Rejected:
        begun = self._attached.begin_effect(command)
        return self._records.begin(command) if begun is None else begun

    def report(self, command: Report) -> RecordCompleted | Done | Rejected:
        """Store the outcome of an attempt. One that names a lost session needs further checks first."""
        records = self._records
        before = records.look_up(command.tenant, command.key)
        if command.lost_session and before is not None:
            accepted = self._late_outcomes.accept(command, before)
            if isinstance(accepted, Rejected):
                return accepted
            command = accepted

        result = records.complete(command) if isinstance(command, CompleteRecord) else records.fail(command)
        if before is not None and before.effect is not None and not isinstance(result, Rejected):
            self._attached.on_effect_reported(before)
        return result

    def resolve(self, command: ResolveRecord) -> Done | Rejected:
        before = self._records.find(command.tenant, command.key)
        if before is None or before.effect is None:
            return self._records.resolve(command)
        return self._attached.resolve_effect(command, before)
