"""Mutants: deliberate bugs in the sidecar or the client. Each bug shows only under the fault of one scenario."""

from __future__ import annotations

import asyncio
import os
import resource
import time
from collections.abc import Callable
from typing import Any, Literal

import apsw

MUTANT_VARIABLE = "CHAOS_MISTAKE"  # the environment variable that selects a mutant

LIVE_MUTANTS: dict[str, Callable[[], None]] = {}
ProcessKind = Literal["sidecar", "agent", "replica"]
PATCHED: dict[str, ProcessKind] = {}  # the kind of process that each mutant patches
POLLER_EDITS: dict[str, str] = {}  # the replacements that the applied mutant makes in poller/program.py


def mutant(name: str, *, of: ProcessKind = "sidecar") -> Callable[[Callable[[], None]], Callable[[], None]]:
    def register(patch: Callable[[], None]) -> Callable[[], None]:
        LIVE_MUTANTS[name] = patch
        PATCHED[name] = of
        return patch

    return register


def apply_selected(process: ProcessKind) -> None:
    """Apply the mutant that the environment selects, if it is meant for this kind of process.

    The name can also refer to one of the simulator's mutants.
    """
    name = os.environ.get(MUTANT_VARIABLE, "")
    if not name or process != PATCHED.get(name, "sidecar"):
        return
    if name in LIVE_MUTANTS:
        LIVE_MUTANTS[name]()
        return
    from chaos.sim.mutants import MUTANTS

    for owner, attribute, replacement in MUTANTS[name].patches():
        setattr(owner, attribute, replacement)


@mutant("no-sync")
def _no_sync() -> None:
    """Write the log without syncing it to disk."""

    class Unsynced(apsw.Connection):
        def execute(self, sql: str, *parameters: Any) -> apsw.Cursor:  # type: ignore[override]
            return super().execute(sql.replace("synchronous=FULL", "synchronous=OFF"), *parameters)

    setattr(apsw, "Connection", Unsynced)  # noqa: B010


@mutant("errors-ignored")
def _errors_ignored() -> None:
    """Ignore disk errors, so that failed writes are acknowledged."""

    class Careless(apsw.Connection):
        def execute(self, sql: str, *parameters: Any) -> apsw.Cursor:  # type: ignore[override]
            try:
                return super().execute(sql, *parameters)
            except apsw.Error:
                return self.cursor()

        def executemany(self, sql: str, *parameters: Any) -> apsw.Cursor:  # type: ignore[override]
            try:
                return super().executemany(sql, *parameters)
            except apsw.Error:
                return self.cursor()

    setattr(apsw, "Connection", Careless)  # noqa: B010
    for name in ("fsync", "fdatasync", "pwrite"):
        setattr(os, name, _ignore_errors(getattr(os, name)))


def _ignore_errors(call: Callable[..., Any]) -> Callable[..., Any]:
    def careless(*arguments: Any) -> Any:
        try:
            return call(*arguments)
        except OSError:
            return len(arguments[1]) if len(arguments) > 1 else None  # a failed write reports that it wrote everything

    return careless


@mutant("impatient")
def _impatient() -> None:
    """Treat the leader as dead after only 200 ms of silence."""
    from sidecar.consensus.connection import Connection

    became_silent = Connection.became_silent
    Connection.became_silent = lambda self, since: became_silent(self, since + 0.2)  # type: ignore[method-assign]


@mutant("one-try")
def _one_try() -> None:
    """Stop dialing a peer forever after one failed DNS lookup."""
    from sidecar.consensus.connection import Link
    from sidecar.consensus.transport import TcpPeerTransport

    dial = TcpPeerTransport._dial

    async def dial_once(self: TcpPeerTransport, link: Link) -> Any:
        try:
            await self._lookups.addresses(link.addresses[0][0], self.settings.connect_timeout_s)
        except OSError:
            await asyncio.Event().wait()
        return await dial(self, link)

    TcpPeerTransport._dial = dial_once  # type: ignore[method-assign]


@mutant("renewed-once")
def _renewed_once() -> None:
    """Load the first certificate renewal and ignore all later ones."""
    from sidecar.server.cert_reload import CertReload

    check = CertReload.check
    renewed = set[CertReload]()

    def check_once(self: CertReload) -> None:
        before = self._seen
        if self not in renewed:
            check(self)
        if self._seen != before:
            renewed.add(self)

    CertReload.check = check_once  # type: ignore[method-assign]


@mutant("one-late-link-deposes")
def _one_late_link_deposes() -> None:
    """Let an impatient follower skip the pre-vote, and so depose a leader that the other follower still hears."""
    from sidecar.consensus.raft import Raft

    _impatient()

    def assume_pre_votes(self: Raft) -> None:
        self._pre_votes = set(self.members)

    Raft._ask_pre_votes = assume_pre_votes  # type: ignore[method-assign]


@mutant("goes-on-without-memory")
def _goes_on_without_memory() -> None:
    """Ignore a MemoryError, so that the node keeps running without the task that failed.

    A crash in native code would hide the bug, because the node is then restarted. So Raft's task is the first to run
    out of memory, and the shortage ends with that error.
    """
    from sidecar.consensus.node import Cycle, Node
    from sidecar.server.process import Sidecar

    begin_cycle = Node.begin_cycle
    fail = Sidecar.fail
    usual_limits = resource.getrlimit(resource.RLIMIT_DATA)

    def allocate_and_begin(self: Node) -> Cycle:
        try:
            bytes(64 << 20)  # too large for the heap, so it needs a new mapping, whose pages stay untouched
        except MemoryError:
            resource.setrlimit(resource.RLIMIT_DATA, usual_limits)
            raise
        return begin_cycle(self)

    def overlook(self: Sidecar, error: BaseException) -> None:
        if not isinstance(error, MemoryError):
            fail(self, error)

    Node.begin_cycle = allocate_and_begin  # type: ignore[method-assign]
    Sidecar.fail = overlook  # type: ignore[method-assign]


@mutant("own-monotonic-clock")
def _own_monotonic_clock() -> None:
    """Derive monotonic time from the wall clock, so that it follows forward clock steps of less than 10 s."""
    from sidecar.host.clock import SystemClock

    seen = time.time()
    passed = 0.0

    def sum_up(self: SystemClock) -> float:
        nonlocal seen, passed
        before = seen
        seen = time.time()
        if 0 < seen - before < 10:
            passed += seen - before
        return passed

    SystemClock.monotonic_s = sum_up  # type: ignore[assignment]


@mutant("old-copies-are-welcome")
def _old_copies_are_welcome() -> None:
    """Let a node keep its vote, although a peer remembers a start that its disk lacks."""
    from sidecar.consensus.starts import Starts

    Starts.lacks_start = lambda *_: False  # type: ignore[method-assign]


@mutant("no-news-is-good-news", of="agent")
def _no_news_is_good_news() -> None:
    """Make the client treat its leases as valid until the sidecar reports otherwise."""
    from tenure._session.connection.session import Session

    tick = Session.tick

    def trust(self: Session, attached: bool) -> float:
        if self.id and self.ended is None and self.jeopardy is None:
            self.validity.renewed(self.clock() - self.validity.ttl_ms / 2_000, self.validity.ttl_ms)
        return tick(self, attached)

    Session.tick = trust  # type: ignore[method-assign]
    Session._overdue_at = lambda self: float("inf")  # type: ignore[method-assign]


@mutant("late-expiry", of="replica")
def _late_expiry() -> None:
    """Make the client rely on its leases for a minute after they have expired."""
    from tenure._base import clock

    vars(clock)["margin"] = lambda _: -60.0


@mutant("constant-token", of="replica")
def _constant_token() -> None:
    """Give every leader the same fencing token."""
    import tenure

    tenure.Lease.token = property(lambda self: 1, lambda self, token: None)  # type: ignore[assignment]


@mutant("hung-leader-stays", of="replica")
def _hung_leader_stays() -> None:
    """Keep the lease of a leader that has missed its heartbeat until its function ends."""
    from tenure._session.leases.state import LeaseState

    LeaseState.take_from_holder = lambda self: None  # type: ignore[method-assign]


@mutant("poller-without-key", of="replica")
def _poller_without_key() -> None:
    """Trigger each message without a key."""
    POLLER_EDITS['key=str(message["id"]), '] = ""


@mutant("poller-without-checkpoint", of="replica")
def _poller_without_checkpoint() -> None:
    """Keep the offset only in memory."""
    POLLER_EDITS["await lease.checkpoint(offset)"] = ""


@mutant("checkpoint-before-trigger", of="replica")
def _checkpoint_before_trigger() -> None:
    """Store the offset of a message before its job is triggered."""
    _poller_without_checkpoint()
    POLLER_EDITS["await agent.trigger_job"] = 'await lease.checkpoint(message["id"]); await agent.trigger_job'


@mutant("least-busy-wins")
def _least_busy_wins() -> None:
    """Give each run to the least busy replica, however often it has failed."""
    from sidecar.core.jobs.runs.assignment import Assignment

    Assignment._avoid_failures = lambda self, row, demand, least_busy: least_busy  # type: ignore[method-assign]


@mutant("written-once")
def _written_once() -> None:
    """Ignore the byte count that a write returns, so that a short write loses data."""
    from sidecar.consensus import log_store, snapshots

    def once(descriptor: int, data: bytes, offset: int | None = None) -> None:
        os.write(descriptor, data) if offset is None else os.pwrite(descriptor, data, offset)

    vars(snapshots)["write_all"] = vars(log_store)["write_all"] = once
