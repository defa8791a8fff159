"""Sessions, each of which tracks the liveness of one agent process.

Rules
  * A session ends when it is closed or its deadline passes. A renewal or an attach sets the deadline to one TTL after
    the batch's timestamp.
  * A detach shortens the deadline to the disconnect grace period, if the broken stream is the one that carries the
    session. A grace period of 0 ends the session immediately. If the agent may not have noticed the disconnect, the
    deadline is not shortened.
  * A provisional detach only stops new work, and records the time from which a later detach counts the grace period.
    After an attach or a unary renewal, that later detach has no effect.
  * A unary renewal always counts, even for a detached session, because its sender is alive. A keepalive counts only
    while its stream carries the session, because a keepalive that was in flight when the stream broke proves nothing.
  * An attach is rejected if a later stream of the same client has already attached.
  * A session receives no work while the leader has no contact with the node that it is connected to.

Terms
  * ``connection`` identifies the stream that carries a session, and ``node`` is the sidecar that serves it. Both are
    empty without a stream.
  * ``generation`` is the client's own count of a session's streams. 0 means that it states none.
"""

from __future__ import annotations

from abc import abstractmethod
from itertools import islice
from typing import Annotated, Protocol

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.commands import AttachSession, DetachSession, OpenSession, RenewSessions
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import SortedKeys
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Reason, Rejected, SessionAttached, SessionOpened, SessionsRenewed, reject
from sidecar.core.kernel.snapshot import Saved, Table, Value


class Session(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    session: str
    tenant: str
    agent: str
    version: str
    host: str
    labels: tuple[tuple[str, str], ...]
    ttl_ms: int
    disconnect_grace_ms: int
    opened_ms: int
    deadline_ms: int
    connection: str = ""
    node: str = ""
    # The number that the client gave to the session's latest stream, or 0 if the session never had a stream.
    generation: int = 0
    # An operator opened the session, so agents cannot use it.
    of_operator: Annotated[bool, Since(Feature.OPERATOR_RIGHTS)] = False
    # The time of the provisional detach of the session's latest stream, if it had one.
    stream_ended_ms: Annotated[int | None, Since(Feature.PROVISIONAL_DETACH)] = None

    @property
    def has_open_stream(self) -> bool:
        return bool(self.connection) and self.stream_ended_ms is None

    def grace_deadline_ms(self, detached_ms: int) -> int:
        """Return the end of the disconnect grace period, for a detach at ``detached_ms``."""
        started_ms = detached_ms if self.stream_ended_ms is None else self.stream_ended_ms
        return max(detached_ms, started_ms + self.disconnect_grace_ms)

    @property
    def pid(self) -> str:
        """The process id that the client has stated, or "" if it is missing or no number."""
        pid = dict(self.labels).get("pid", "")
        return pid if pid.isascii() and pid.isdecimal() and len(pid) < 10 else ""


SESSIONS = Table(0, list[Session])
NODES_AWAY = Value[tuple[str, ...]](9, tuple[str, ...], (), since=Feature.LOST_WORKERS)


class SessionCallbacks(Protocol):
    """The calls that ``Sessions`` makes to parts that are constructed after it. See wiring.py."""

    @abstractmethod
    def expire_session(self, row: Session) -> None:
        """End a session whose deadline has passed, and release everything that it holds."""


class Sessions(Part):
    """The table of live sessions. When a session ends, the machine notifies the other parts."""

    def __init__(self, context: Context, callbacks: SessionCallbacks) -> None:
        super().__init__(context)
        self._callbacks = callbacks
        # The agenda is updated only when a session's deadline moves to an earlier time. A renewal moves it to a later
        # time, which the agenda discovers through ``_due_ms``.
        self._deadlines = context.agenda.kind(
            Rank.SESSION, self._due_ms, lambda session: self._callbacks.expire_session(self.table[session])
        )
        self.table = {row.session: row for row in context.stored.rows(SESSIONS)}
        self.nodes_away = context.stored.value(NODES_AWAY)
        self.connected = 0
        self._usage = context.part(Tenants).usage["sessions"]
        for row in self.table.values():
            self._count(row, 1)
            self._arm(row)
        self._order = SortedKeys((row.tenant, row.session) for row in self.table.values())

    def handlers(self) -> Handlers:
        return {OpenSession: self.open, RenewSessions: self.renew}

    def collect_state(self) -> Saved:
        return {SESSIONS: list(self.table.values()), NODES_AWAY: self.nodes_away}

    def can_be_given_work(self, session: str) -> bool:
        """Return whether the session has a stream to a node that the leader is in contact with."""
        row = self.table.get(session)
        return row is not None and row.has_open_stream and row.node not in self.nodes_away

    def is_disconnected(self, session: str) -> bool:
        """Return whether a live session has had a stream, and cannot be reached on one now."""
        return self.table[session].generation > 0 and not self.can_be_given_work(session)

    def find(self, tenant: str, session: str) -> Session | Rejected:
        found = self.table.get(session)
        if found is None:
            return not_found(session)
        if found.tenant != tenant:
            return reject(Reason.SESSION_FOREIGN, f"session {session} belongs to another tenant")
        return found

    def count_of(self, tenant: str) -> int:
        return self._usage.used.get(tenant, 0)

    def open(self, command: OpenSession) -> SessionOpened | Rejected:
        context = self._context
        limits = self._context.limits
        refusal = self._usage.refusal(command.tenant)
        if refusal is not None:
            return refusal
        if self.count_of(command.tenant) >= limits.sessions_per_tenant_max:
            limit = limits.sessions_per_tenant_max
            return reject_at_capacity(Reason.SESSIONS_FULL, "no room for a session", "sessions_per_tenant_max", limit)

        # The revision makes the session id unique, and the random suffix makes it hard to guess.
        session = f"s{context.revision + 1}-{command.suffix}"
        row = Session(
            session=session,
            tenant=command.tenant,
            agent=command.agent,
            version=command.version,
            host=command.host,
            labels=command.labels,
            ttl_ms=command.ttl_ms,
            disconnect_grace_ms=command.disconnect_grace_ms,
            opened_ms=context.now_ms,
            deadline_ms=context.now_ms + command.ttl_ms,
            connection=command.connection,
            node=command.node,
            generation=command.generation if command.connection else 0,
            of_operator=command.of_operator,
        )

        self.table[session] = row
        self._order.add((row.tenant, session))
        self._count(row, 1)
        self._arm(row)
        revision = context.emit(Kind.SESSION_OPENED, row.tenant, session, session=session)
        return SessionOpened(session=session, opened_ms=row.opened_ms, deadline_ms=row.deadline_ms, revision=revision)

    def renew(self, command: RenewSessions) -> SessionsRenewed:
        table = self.table
        now_ms = self._context.now_ms
        ended: list[str] = []
        superseded: list[str] = []
        # An empty connection stands for a unary call, which always renews its session.
        connections = command.connections or ("",) * len(command.sessions)
        for session, connection in zip(command.sessions, connections, strict=True):
            row = table.get(session)
            if row is None:
                ended.append(session)
            elif connection and connection != row.connection:
                superseded.append(session)
            else:
                # There is no need to update the agenda. When the old deadline passes, the agenda reads the new one from
                # this row.
                table[session] = replace(row, deadline_ms=now_ms + row.ttl_ms)
                if not connection and row.stream_ended_ms is not None:
                    self.detach(DetachSession(session=session, connection=row.connection, agent_unaware=True))
        return SessionsRenewed(ended=tuple(ended), superseded=tuple(superseded))

    def attach(self, command: AttachSession) -> SessionAttached | Rejected:
        row = self.find(command.tenant, command.session)
        if isinstance(row, Rejected):
            return row
        if command.generation and command.generation < row.generation:
            message = f"stream {command.generation} of the session was overtaken by stream {row.generation}"
            return reject(Reason.SESSION_TAKEN_OVER, message)

        context = self._context
        deadline_ms = context.now_ms + row.ttl_ms
        moved = (row.connection, row.node) != (command.connection, command.node)
        attached = replace(
            row,
            connection=command.connection,
            node=command.node,
            deadline_ms=deadline_ms,
            generation=max(row.generation, command.generation),
            stream_ended_ms=None,
        )
        self._replace(row, attached)
        if moved:
            context.emit(Kind.SESSION_ATTACHED, row.tenant, row.session, session=row.session)
        return SessionAttached(deadline_ms=deadline_ms, ttl_ms=row.ttl_ms, revision=context.revision)

    def detach(self, command: DetachSession) -> None:
        """Detach a session from its broken stream. With a grace period of 0, the session expires in this apply."""
        row = self.table.get(command.session)
        # Ignore the end of a stream that no longer carries the session.
        if row is None or not row.connection or row.connection != command.connection:
            return
        context = self._context
        if command.provisional:
            if row.stream_ended_ms is None:
                self._replace(row, replace(row, stream_ended_ms=context.now_ms))
            return
        deadline_ms = row.deadline_ms
        if not command.agent_unaware:
            deadline_ms = min(deadline_ms, row.grace_deadline_ms(context.now_ms))
        detached = replace(row, connection="", node="", deadline_ms=deadline_ms)
        self._replace(row, detached)
        self._arm(detached)
        context.emit(Kind.SESSION_DETACHED, row.tenant, row.session, session=row.session)

    def remove(self, row: Session) -> None:
        self._deadlines.disarm(row.session)
        del self.table[row.session]
        self._order.remove((row.tenant, row.session))
        self._count(row, -1)

    def page(self, tenant: str, after: str, limit: int) -> list[Session]:
        keys = islice(self._order.after(tenant, "", after), limit)
        return [self.table[session] for _, session in keys]

    def _arm(self, row: Session) -> None:
        self._deadlines.arm(row.session, row.deadline_ms)

    def _due_ms(self, session: str) -> int | None:
        row = self.table.get(session)
        return None if row is None else row.deadline_ms

    def _replace(self, row: Session, by: Session) -> None:
        """Replace ``row`` with ``by``, and update the derived data about connections."""
        if row.connection:
            self.connected -= 1
        if by.connection:
            self.connected += 1
        self.table[row.session] = by
        if by.node:
            self._context.nodes_served[by.node] = None

    def _count(self, row: Session, change: int) -> None:
        """Add a session to the usage counters (``change`` 1) or remove it (-1), and note the node that serves it."""
        if row.connection:
            self.connected += change
        if row.node:
            self._context.nodes_served[row.node] = None
        self._usage.add(row.tenant, change)


def not_found(session: str) -> Rejected:
    return reject(Reason.SESSION_NOT_FOUND, f"session {session} does not live: it expired, was closed, or never was")
