"""Stalls: the signs, reported by a client, that its process is alive but does no useful work.

Rules
  * Each report replaces the session's stalls, and they end with the session.
  * A stall that is reported again keeps its start.
"""

from __future__ import annotations

import msgspec

from sidecar.core.coordination.commands import ReportStalls, StallCause
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import EndedSession, Handlers, Part
from sidecar.core.kernel.results import Done, Rejected
from sidecar.core.kernel.snapshot import Saved, Table


class Stall(msgspec.Struct, frozen=True, array_like=True):
    cause: StallCause
    lease: str
    job: str
    detail: str
    since_ms: int


STALLS = Table(43, list[tuple[str, tuple[Stall, ...]]], since=Feature.STALLS)


class StallListener(Part):
    def on_stalls_reported(self, session: str, before: tuple[Stall, ...]) -> None:
        """React to a report, which is already in the table."""


class Stalls(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self.table = dict(context.stored.rows(STALLS))  # by session

    def handlers(self) -> Handlers:
        return {ReportStalls: self.report}

    def collect_state(self) -> Saved:
        return {STALLS: list(self.table.items())}

    def report(self, command: ReportStalls) -> Done | Rejected:
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        before = self.table.pop(command.session, ())
        starts = {(row.cause, row.lease, row.job): row.since_ms for row in before}
        rows = []
        for each in command.stalls:
            since_ms = starts.get((each.cause, each.lease, each.job), self._context.now_ms - each.duration_ms)
            rows.append(Stall(each.cause, each.lease, each.job, each.detail, since_ms))
        if rows:
            self.table[command.session] = tuple(rows)
        for listener in self._context.parts(StallListener):
            listener.on_stalls_reported(command.session, before)
        return Done(revision=self._context.revision)

    def end_session(self, ended: EndedSession) -> None:
        self.table.pop(ended.session, None)
