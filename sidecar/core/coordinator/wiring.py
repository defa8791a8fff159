"""The list of the coordinator's parts, and the calls from a part to the parts that are constructed after it.

A part may import only the parts before it. A part that must also call a later part declares those calls as a protocol,
such as ``SessionCallbacks``, and requires an implementation in its constructor. ``CoordinatorWiring`` implements those
of coordination, and leaves ``Attachments`` to a subclass: core/wiring.py with jobs, or standalone.py without them.

No callback has a default. A missing callback or a missing part raises an error when the machine is constructed, so a
check such as an approval cannot be skipped by accident.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from sidecar.core.coordination.attachments import Attachments
from sidecar.core.coordination.commands import ClearSwitch, SetSwitch, SwitchMode
from sidecar.core.coordination.election_balance import ElectionBalance
from sidecar.core.coordination.election_checkpoints import ElectionCheckpoints
from sidecar.core.coordination.election_health import ElectionHealth
from sidecar.core.coordination.election_index import ElectionIndex
from sidecar.core.coordination.elections import Elections
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.ledger import Ledger
from sidecar.core.coordination.record_commands import RecordCommands
from sidecar.core.coordination.records import Records
from sidecar.core.coordination.requests import Requests
from sidecar.core.coordination.restored import Restoration
from sidecar.core.coordination.sessions import Session, SessionCallbacks, Sessions
from sidecar.core.coordination.stalls import Stalls
from sidecar.core.coordination.switches import Switch, SwitchCallbacks, Switches
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.part import EndedSession, Handlers, Part
from sidecar.core.kernel.results import (
    Done,
    Rejected,
    Result,
    job_not_found,
)
from sidecar.core.kernel.snapshot import Stored
from sidecar.core.legacy.level_2_doubts import Level2Doubts
from sidecar.core.legacy.level_9 import Level9Retention
from sidecar.core.legacy.level_10 import Level10Results

PartFactory = Callable[[Context], Part]


def with_callbacks(kind: Callable[[Context, Any], Part]) -> PartFactory:
    """Return a factory for a part whose constructor also takes callbacks."""
    return lambda context: kind(context, context.part(CoordinatorWiring))  # type: ignore[type-abstract]


# The order of construction is also the order in which the parts' hooks are called.
COORDINATION: tuple[PartFactory, ...] = (
    Tenants, with_callbacks(Sessions), Requests, with_callbacks(Switches), Stalls, Elections, ElectionIndex, Leases,
    ElectionHealth, ElectionBalance, ElectionCheckpoints, Ledger, Records, Restoration, with_callbacks(RecordCommands),
)  # fmt: skip


class CoordinatorWiring(SessionCallbacks, SwitchCallbacks, Attachments):
    """Creates the parts and routes their callbacks. A part must not use a callback in its constructor."""

    def __init__(self, context: Context, factories: Iterable[PartFactory]) -> None:
        self._context = context
        self.parts: list[Part] = []
        context.add(self)
        # The rules of older releases (legacy/) store nothing, and look up a part only when they are called.
        context.add(Level2Doubts())
        context.add(Level9Retention(context))
        context.add(Level10Results(context))
        for factory in factories:
            part = factory(context)
            context.add(part)
            self.parts.append(part)
        context.stored = Stored()  # Every part has loaded its rows, so release the snapshot's memory.
        self._sessions = context.part(Sessions)
        self._switches = context.part(Switches)
        self._leases = context.part(Leases)
        context.part(RecordCommands)  # fail now if it is missing

    def wrap_handlers(self, handlers: Handlers) -> Handlers:
        """Return replacements for the handlers that need a preparation."""
        return {}

    def expire_session(self, row: Session) -> None:
        self.on_session_expiring(row)
        self.end_session(row, Kind.SESSION_EXPIRED)

    def end_session(self, row: Session, kind: Kind, *, abandoned: bool = False) -> None:
        """Remove the session and notify every part. ``kind`` is SESSION_EXPIRED or SESSION_CLOSED."""
        self._sessions.remove(row)
        self._context.emit(kind, row.tenant, row.session, session=row.session)
        ended = EndedSession(row.session, row.deadline_ms, kind is Kind.SESSION_EXPIRED, row.of_operator, abandoned)
        for part in self.parts:
            part.end_session(ended)

    def check_switch(self, command: SetSwitch, by: Author | None) -> Rejected | None:
        """Return a rejection if the switch names no job or lease, or a job that the author may not stop.

        A kill with a mistyped name must not appear to have worked.
        """
        key = (command.tenant, command.job)
        if self.has_job(key):
            return self.check_job_switch(command, by)
        return None if not command.job or self._leases.accepts_switch(key) else job_not_found(command.job)

    def set_switch(self, command: SetSwitch) -> Result:
        """Set a switch, and apply it to the fencing tokens, elections and work in its scope."""
        if command.reason_for:  # The command only replaces the reason of that switch.
            return self._switches.explain(command)
        if refusal := self.check_switch(command, self._context.by):
            return refusal
        key = (command.tenant, command.job)
        # The name has passed the check, so if it is no job, it is a lease.
        of_lease = bool(command.job) and not self.has_job(key)
        result = self._switches.set(command, runs_at_set=self.count_runs(key), of_lease=of_lease)
        if isinstance(result, Rejected):
            return result

        row = self._switches.table[result.switch]
        # A single lease stores the kill's epoch in its own row, which makes its earlier fencing tokens stale.
        if row.mode is SwitchMode.KILL and row.of_lease:
            self._leases.kill(key, row.kill_epoch)
        self._context.part(ElectionHealth).on_switch_changed(row)
        self.stop_work(row)
        return result

    def clear_switch(self, command: ClearSwitch) -> Done | Rejected:
        ended = self._switches.clear(command)
        if isinstance(ended, Rejected):
            return ended
        # Read the revision of the switch's own event now, because resuming the blocked work emits further events.
        revision = self._context.revision
        self.on_switch_ended(ended)
        return Done(revision=revision)

    def on_switch_ended(self, row: Switch) -> None:
        """Resume the lease waiters and the work that the switch was blocking."""
        # With ``of_lease``, ``job`` names a lease. A switch without a job covered all leases of its tenant or the
        # fleet.
        if row.of_lease:
            self._leases.resume_lease((row.tenant, row.job))
        elif not row.job:
            self._leases.resume_after_kill(row.tenant)
        self._context.part(ElectionHealth).on_switch_changed(row)
        self.resume_work(row)
