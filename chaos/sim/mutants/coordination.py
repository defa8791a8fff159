"""Mutants of requests, cluster time, sessions, leases and records."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from tenure.v1 import lease_pb2

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.commands import DetachSession
from sidecar.core.coordination import leases
from sidecar.core.coordination.lease_rows import Waiter
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.records import Records
from sidecar.core.coordination.requests import Requests
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.kernel.results import Done, LeaseGranted, SessionsRenewed
from sidecar.core.kernel.snapshot import Stored
from sidecar.core.machine import Machine
from sidecar.proposer import Proposer
from sidecar.proposer.batches import AppliedWindow
from sidecar.proposer.cluster_time import ClusterTime
from sidecar.services import leases as leases_service
from sidecar.services.calls import waiting as waiting_calls
from sidecar.services.leases import AcquireCall
from sidecar.services.sessions import stream

# ---- requests --------------------------------------------------------------------------------------------------------


@register_mutant("core", breaks="applied-twice")
def forget_requests() -> Patches:
    """Forget the results of requests, so that a retried request is applied again."""
    yield Requests, "recall", lambda self, key, fingerprint: None


@register_mutant("core", breaks="applied-late")
def ignore_the_caller_s_deadline() -> Patches:
    """Apply a request that reaches the log after its caller's deadline."""
    yield Machine, "_reject_if_expired", lambda self, request: None


@register_mutant("core", breaks="definite-but-happened", seeds_max=100)
def answer_with_too_much_certainty() -> Patches:
    """Report every failure as definite, even if the request may have been applied."""
    yield Proposer, "_definite", lambda self, pending: True


@register_mutant("core", breaks="digest")
def leave_applied_items_out_of_snapshots() -> Patches:
    """Forget which proposals were already applied when a node restores a snapshot."""
    yield AppliedWindow, "load", classmethod(lambda cls, windows: cls())


# ---- time and sessions -----------------------------------------------------------------------------------------------


@register_mutant("lost-disks", breaks="cluster-time expired-early")
def expire_by_the_wall_clock() -> Patches:
    """Derive cluster time from the leader's wall clock, so that a clock step expires sessions early or never."""
    init = ClusterTime.__init__
    received = ClusterTime.note_received
    began_ms: dict[int, int] = {}

    def begin(self: ClusterTime, clock: Any, cluster_ms: int = 0) -> None:
        init(self, clock, cluster_ms)
        began_ms[id(self)] = clock.wall_ms()

    def note(self: ClusterTime, stamp_ms: int) -> None:
        received(self, stamp_ms)
        began_ms[id(self)] = self._clock.wall_ms()

    yield ClusterTime, "__init__", begin
    yield ClusterTime, "note_received", note
    yield (
        ClusterTime,
        "now_ms",
        lambda self: self._base_ms + max(0, self._clock.wall_ms() - began_ms[id(self)]),
    )


@register_mutant("core", breaks="expired-early two-holders")
def acknowledge_renewals_without_a_commit() -> Patches:
    """Acknowledge a keepalive before the cluster has committed it."""
    renew = Proposer.renew

    def acknowledge_early(
        self: Proposer[Machine], session: str, done: Any, *, timeout_ms: int, connection: str = ""
    ) -> None:
        renew(self, session, lambda _: None, timeout_ms=timeout_ms, connection=connection)
        done(SessionsRenewed())

    yield Proposer, "renew", acknowledge_early


@register_mutant("core", breaks="expired-early")
def renew_for_too_short() -> Patches:
    """Renew a session for only a fifth of its TTL, so that leases expire while their holder still relies on them."""
    renew = Sessions.renew

    def renew_too_little(self: Sessions, command: Any) -> Any:
        result = renew(self, command)
        for session in command.sessions:
            row = self.table.get(session)
            if row is not None:
                self._replace(row, replace(row, deadline_ms=row.deadline_ms - row.ttl_ms * 4 // 5))
                self._arm(self.table[session])
        return result

    yield Sessions, "renew", renew_too_little


@register_mutant("core", "stubborn", breaks="expired-early two-holders")
def cut_who_cannot_know() -> Patches:
    """Shorten a session when its TCP connection drops, so that another agent gets the lease before the holder knows."""
    yield (
        stream,
        "build_detach_command",
        lambda row, agent_knows, silent_s: DetachSession(session=row.session, connection=row.connection),
    )


# ---- leases ----------------------------------------------------------------------------------------------------------


@register_mutant("core", breaks="token digest")
def count_tokens_from_one_after_a_restart() -> Patches:
    """Omit the fencing token counter when a node restores a snapshot."""
    value = Stored.value
    yield Stored, "value", lambda self, which: 0 if which is leases.LAST_TOKEN else value(self, which)


@register_mutant("core", breaks="granted-to-dead")
def grant_to_a_dead_waiter() -> Patches:
    """Grant a lease to the first waiter in the queue, even if that waiter's session or wait expires at that moment."""

    def first(self: Leases, key: tuple[str, str]) -> Waiter | None:
        for place in self._queues.get(key, ()):
            session = self._sessions.table.get(place[2])
            if session is not None and key not in self.held.get(place[2], {}):
                return self.waiters[(*key, place[2], place[3])]
        return None

    yield Leases, "_choose_waiter", first


@register_mutant("core", breaks="granted-to-dead")
def keep_who_gave_up_in_line() -> Patches:
    """Acknowledge the cancellation of a wait, but leave the waiter in the queue."""
    cancel = Leases.cancel

    def only_acknowledge(self: Leases, command: Any) -> Any:
        waiting = (command.tenant, command.name, command.session, command.waiter) in self.waiters
        return Done(revision=self._context.revision) if waiting else cancel(self, command)

    yield Leases, "cancel", only_acknowledge


@register_mutant("stubborn", breaks="told-what-is-lost")
def say_yours_from_memory() -> Patches:
    """Answer a retried acquire with its original fencing token, even if the lease has since been lost."""
    on_granted = AcquireCall._on_granted

    def remember(self: AcquireCall, grant: LeaseGranted) -> None:
        if self._find_holder() is None and not self._given_up:
            self._answer(lease_pb2.AcquireLeaseResponse(token=grant.token))
        else:
            on_granted(self, grant)

    yield AcquireCall, "_on_granted", remember


@register_mutant("late-tries", breaks="grant-undone")
def let_a_late_try_undo() -> Patches:
    """Give a grant to the try that was applied last, so that an abandoned try can undo what its retry has reported."""
    yield leases, "_share_grant", lambda holder, waiter, request: replace(holder, waiter=waiter)


@register_mutant("client-standby", breaks="leak")
def lose_acknowledged_waits() -> Patches:
    """Tell a resent acquire that its wait has ended, although it is still queued and gets the lease later."""
    yield leases.Leases, "find_outcome", lambda self, command, request: None


@register_mutant("core", breaks="granted-twice")
def forget_what_was_given_up() -> Patches:
    """Undo a cancelled acquire without remembering the cancellation, so that a resend on a new stream is granted."""
    propose = waiting_calls.propose_until_decided

    def only_undo(proposer: Any, command: Any, done: Any = None, then: Any = None) -> None:
        propose(proposer, command, done)

    yield leases_service, "propose_until_decided", only_undo


@register_mutant("core", breaks="two-holders")
def let_two_hold_one_lease() -> Patches:
    """Give every lease one more slot than its capacity."""
    yield leases, "_free_slots", lambda lease: lease.capacity + 1 - len(lease.holders) - len(lease.delays)


# ---- records ---------------------------------------------------------------------------------------------------------


@register_mutant("stubborn", breaks="late-completion")
def accept_a_late_completion() -> Patches:
    """Let an abandoned attempt complete a record that now belongs to a later attempt."""

    def find_any_attempt(self: Records, tenant: str, key: str, session: str, attempt: int) -> Any:
        found = self.table.get((tenant, key))
        return found if found is not None else _attempt(self, tenant, key, session, attempt)

    _attempt = Records._attempt
    yield Records, "_attempt", find_any_attempt


@register_mutant("core", breaks="begun-twice")
def evict_records_in_progress() -> Patches:
    """Expire in-progress records after 20 ms, so that the next caller starts the same work again."""
    put = Records._put

    def put_for_a_moment(self: Records, record: Record) -> None:
        if record.state is RecordState.IN_PROGRESS:
            record = replace(record, expires_ms=record.begun_ms + 20)
        put(self, record)

    yield Records, "_put", put_for_a_moment


@register_mutant("stubborn", breaks="stale-fence")
def ignore_the_fence() -> Patches:
    """Allow a record to be started and completed with a stale fencing token."""
    yield Records, "_stale_fence", lambda self, tenant, lease, token: None
