"""Leases. A lease has as many slots as its capacity, and each slot is held by at most one session.

Rules
  * One counter issues the fencing tokens of all leases, and every grant increments it. The tokens of a lease therefore
    always increase, even though a lease is stored only while it has holders, waiters or lock delays.
  * A free slot goes to the first waiter in the queue (by priority, then arrival) whose session is live and whose wait
    has not timed out. Both conditions are checked against the batch's timestamp, so a caller that has stopped waiting
    is never granted the lease.
  * A vacant election of a family (families.py) goes to the connected waiter of the highest priority that is not
    failing and leads the fewest of that family.
  * A session holds at most one slot of a lease. Acquiring the lease again returns the same fencing token, or a new one
    after a kill. It replaces the metadata if the request has any.
  * A session may be queued more than once (by two tasks of one process), and is
    skipped while it holds a slot.
  * A lock delay applies after a session expires, never after a release or transfer. It starts at the session's deadline
    and blocks only the lost slot. An acquire that finds no other slot and does not wait gets LOCK_DELAY.
  * All concurrent users of a lease must state the same capacity.
  * A transfer atomically moves a slot to another session, with a new fencing token. If the target is queued, the
    transfer grants its wait. If the target is not queued, the slot keeps its lock delay and loses its metadata.
  * An operator's transfer with a stop timeout lets a holder that steps down on request stop gracefully. The target then
    gets the slot when the hold ends, or at the timeout. If the target cannot get it then, or a lock delay applies, the
    lease continues as if there had been no transfer. A later transfer replaces a pending one.
  * An *offer* is such a transfer for the balance (election_balance.py). It is dropped at its timeout instead of forced,
    and its target must still be queued.
  * While an election (elections.py) is paused or draining, nothing is granted. Its holder stays, and callers can queue.
  * A fencing token is stale if no current holder has it. A token that is larger than any ever granted
    is reported as unknown.
  * While the fleet or the tenant is killed, nothing is granted. The queues are kept, and resume when the kill ends.
  * A kill of the lease itself does the same. The holders keep their slots, and their fencing tokens are stale forever,
    so a late release of such a token cannot free a slot that was acquired again.

Terms
  * A *waiter name* (``command.waiter``) identifies one acquire call, so that a cancel undoes only that call's wait or
    grant.
  * ``request`` is the key of a call's cached result (requests.py), which is replaced when the call's wait ends.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Container, Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from sidecar.core.coordination.commands import (
    AcquireLease,
    CancelWait,
    CancelWaits,
    ReleaseLease,
    TermEnd,
    TransferLease,
)
from sidecar.core.coordination.election_index import ElectionIndex
from sidecar.core.coordination.elections import FAILURES, Elections
from sidecar.core.coordination.families import add_count, family_of
from sidecar.core.coordination.lease_rows import Holder, Lease, Transfer, Waiter, WaiterRow
from sidecar.core.coordination.requests import Requests
from sidecar.core.coordination.sessions import Session, Sessions, not_found
from sidecar.core.coordination.switches import Switches
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.commands import RequestKey
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.event_index import EventIndex
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import SortedKeys, unindex
from sidecar.core.kernel.part import EndedSession, Handlers, Part
from sidecar.core.kernel.results import (
    Done,
    LeaseGranted,
    LeaseQueued,
    LeaseTransferred,
    Reason,
    Rejected,
    Result,
    reject,
)
from sidecar.core.kernel.snapshot import Saved, Table, Value

# The longest retry delay to suggest for a held lease. It is short because the holder may release at any moment.
HELD_RETRY_DELAY_MAX_MS = 1_000
OFFER_MS = 30_000
_HOLD_ENDS = (Kind.LEASE_RELEASED, Kind.LEASE_EXPIRED)


LeaseKey = tuple[str, str]  # tenant, name
HoldKey = tuple[LeaseKey, int]  # with the fencing token
WaiterKey = tuple[str, str, str, str]  # tenant, name, session, waiter
QueueEntry = tuple[int, int, str, str]  # sort key in a queue: negated priority, arrival, session, waiter


LEASES = Table(1, list[Lease])
WAITERS = Table(2, list[WaiterRow])
LAST_TOKEN = Value(3, int, 0)


class Leases(Part):
    """The table of leases and their queues.

    Queues are stored outside of the immutable lease rows, so that joining or leaving a long queue does not copy it.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._switches = context.part(Switches)
        self._requests = context.part(Requests)
        self._elections = context.part(Elections)
        self._transfer_ends = context.agenda.kind(Rank.LEASE_TRANSFER, self._transfer_due_ms, self._force_transfer)
        self._wait_ends = context.agenda.kind(Rank.LEASE_WAIT, self._wait_due_ms, self._end_wait)
        self._delay_ends = context.agenda.kind(Rank.LOCK_DELAY, self._delay_due_ms, self._end_delay)
        usages = context.part(Tenants).usage
        self._names = usages["leases"]
        self._holders = usages["holders"]
        self._waiters = usages["waiters"]
        self._hold_ends = EventIndex(_HOLD_ENDS, lambda event: (event.tenant, event.subject))
        self.last_token = context.stored.value(LAST_TOKEN)
        self.table = {(row.tenant, row.name): row for row in context.stored.rows(LEASES)}
        waiters = context.stored.rows(WAITERS)
        self.waiters = {(row.tenant, row.name, row.waiter.session, row.waiter.waiter): row.waiter for row in waiters}
        self._index()

    def _index(self) -> None:
        """Rebuild the derived indexes from the tables of leases and waiters."""
        self.order = SortedKeys(self.table)
        self._queues: dict[LeaseKey, list[QueueEntry]] = {}
        # For each session: the leases that it holds, with their fencing tokens, and its waits.
        self.held: dict[str, dict[LeaseKey, int]] = {}
        self._waits: dict[str, dict[WaiterKey, None]] = {}
        election_index = self._context.part(ElectionIndex)
        self._other_waits: Counter[LeaseKey] = Counter()  # the waiters that are no standbys of a family
        self.transfers: dict[HoldKey, tuple[str, str]] = {}  # the two sessions of each pending transfer

        for key, lease in self.table.items():
            self._names.add(lease.tenant, 1)
            self._holders.add(lease.tenant, len(lease.holders))
            for holder in lease.holders:
                self.held.setdefault(holder.session, {})[key] = holder.token
                # A locked command steps down too, so only its family shows that a plain lease is a campaign.
                if holder.steps_down and key not in self._elections.table and election_index.large_family(key):
                    election_index.on_turned_away(key, holder.granted_ms)
                if holder.transfer is not None:
                    self.transfers[key, holder.token] = (holder.session, holder.transfer.to_session)
                    self._transfer_ends.arm((key, holder.token), holder.transfer.deadline_ms)
            if lease.delays:
                self._delay_ends.arm(key, lease.delayed_until_ms)

        for waiter_key, waiter in self.waiters.items():
            tenant, name, _, _ = waiter_key
            self._waiters.add(tenant, 1)
            self._queues.setdefault((tenant, name), []).append(_queue_entry(waiter))
            self._waits.setdefault(waiter.session, {})[waiter_key] = None
            self._wait_ends.arm(waiter_key, waiter.deadline_ms)
            self._count_waiter((tenant, name), waiter, 1)
        for queue in self._queues.values():
            queue.sort()

    def handlers(self) -> Handlers:
        return {
            CancelWait: self.cancel,
            CancelWaits: self.cancel_all,
            ReleaseLease: self.release,
            TransferLease: self.transfer,
        }

    def collect_state(self) -> Saved:
        return {
            LEASES: list(self.table.values()),
            WAITERS: [WaiterRow(tenant, name, row) for (tenant, name, _, _), row in self.waiters.items()],
            LAST_TOKEN: self.last_token,
        }

    def next_token(self) -> int:
        """Issue the next fencing token. Runs and leases share this counter, so the tokens of both always increase."""
        self.last_token += 1
        return self.last_token

    # ---- commands ------------------------------------------------------------------------------------------------

    def acquire(self, command: AcquireLease, request: RequestKey | None) -> Result:
        """Grant a slot, queue the caller, or reject the call. ``request`` is the key of the call's cached result."""
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        if killed := self._check_kill((command.tenant, command.name)):
            return killed

        key = (command.tenant, command.name)
        lease = self.table.get(key)
        if lease is None:
            refusal = self._names.refusal(command.tenant)
            if refusal is not None:
                return refusal
            lease = Lease(tenant=command.tenant, name=command.name, capacity=command.capacity)
        if lease.capacity != command.capacity:
            return _capacity_mismatch(lease, command.capacity)
        if command.capacity != 1 and self._elections.has_checkpoint(key):
            message = "the lease is an election with a checkpoint, so its capacity is 1; use another name, or retire it"
            return reject(Reason.LEASE_CAPACITY_MISMATCH, message, capacity=1)
        self._declare(lease, command)

        # The session may already hold the lease, or this same call may already be queued.
        token = self.held.get(command.session, {}).get(key)
        if token is not None:
            return self._acquire_again(lease, token, session, command, request)
        waiting = self.waiters.get((*key, command.session, command.waiter))
        if waiting is not None:
            return self._queued_result(waiting)

        paused = self._check_pause(key)
        if _free_slots(lease) and not paused:
            return self._acquire_now(lease, session, command, request)
        if command.wait_ms == 0:
            return paused or self._held_refusal(lease)
        return self._enqueue(lease, command, request)

    def _declare(self, lease: Lease, command: AcquireLease) -> None:
        """Declare an election if the command asks for one. An existing hold becomes its first term."""
        if command.election is None or lease.capacity != 1:
            return
        key = (lease.tenant, lease.name)
        if self._elections.declare(key, command.election, in_use=key in self.table):
            for holder in lease.holders:
                self._elections.start_term(key, holder.session, holder.token, holder.granted_ms)

    def _acquire_again(
        self, lease: Lease, token: int, session: Session, command: AcquireLease, request: RequestKey | None
    ) -> Result:
        """Handle an acquire by a session that already holds the lease.

        The session keeps its fencing token. If a kill has made that token stale, the session gets a new one for its
        slot.
        """
        holder = _known_holder(lease, token)
        key = (lease.tenant, lease.name)
        if not self._killed_by(lease, holder):
            updated = replace(holder, steps_down=holder.steps_down or command.steps_down)
            if self._context.has(Feature.SHARED_GRANTS):
                updated = _share_grant(updated, command.waiter, request)
            if command.metadata and self._context.has(Feature.LEASE_METADATA):
                updated = replace(updated, metadata=command.metadata)
            self._rewrite(key, lease, holder, updated)
            if updated.metadata != holder.metadata and self._context.has(Feature.ELECTIONS):
                self._context.emit(Kind.LEASE_CHANGED, *key, session=holder.session, token=token, cause="metadata")
            return self._granted_result(session, token, already_held=True)

        if paused := self._check_pause(key):
            return paused
        self._end_term(key, holder, TermEnd.SWITCHED_OFF)
        self._take_from(key, holder)
        self._context.emit(Kind.LEASE_RELEASED, *key, session=holder.session, token=token, cause="killed")
        new_token = self._grant(
            self.table[key],
            holder.session,
            command.waiter,
            command.lock_delay_ms,
            command.metadata,
            request,
            steps_down=command.steps_down,
            is_chosen=command.priority > 0,
        )
        return self._granted_result(session, new_token)

    def _acquire_now(self, lease: Lease, session: Session, command: AcquireLease, request: RequestKey | None) -> Result:
        """Grant a free slot to the caller.

        This is fair to the queue: if any waiter could take the slot, the slot would not be free.
        """
        refusal = self._holders.refusal(command.tenant)
        if refusal is not None:
            return refusal
        token = self._grant(
            lease,
            command.session,
            command.waiter,
            command.lock_delay_ms,
            command.metadata,
            request,
            steps_down=command.steps_down,
            is_chosen=command.priority > 0,
        )
        return self._granted_result(session, token)

    def _enqueue(self, lease: Lease, command: AcquireLease, request: RequestKey | None) -> Result:
        limits = self._context.limits
        key = (lease.tenant, lease.name)
        queue = self._queues.get(key, [])
        if len(queue) >= limits.waiters_per_lease_max:
            limit = limits.waiters_per_lease_max
            return reject_at_capacity(Reason.WAITERS_FULL, "no room in the line", "waiters_per_lease_max", limit)
        refusal = self._waiters.refusal(command.tenant)
        if refusal is not None:
            return refusal

        # Revisions only increase, so this one also serves as the waiter's order of arrival.
        revision = self._context.emit(Kind.LEASE_WAITING, *key, session=command.session, waiter=command.waiter)
        waiter = Waiter(
            session=command.session,
            waiter=command.waiter,
            priority=command.priority,
            queued_ms=self._context.now_ms,
            deadline_ms=self._context.now_ms + command.wait_ms,
            order=revision,
            lock_delay_ms=command.lock_delay_ms,
            metadata=command.metadata,
            request=request,
            steps_down=command.steps_down,
        )
        self._put(key, lease)  # A paused election may have no row yet.
        self._add_waiter(key, waiter)
        return self._queued_result(waiter)

    def cancel(self, command: CancelWait) -> Done | Rejected:
        """Remove a waiter from the queue, or release the slot if the waiter has been granted one.

        Also drop the request's cached result, unless it has timed out. A retry would otherwise be told of a lost grant.
        """
        key = (command.tenant, command.name)
        waiter = self.waiters.get((*key, command.session, command.waiter))
        if waiter is not None and command.timed_out:
            self._end_wait((*key, command.session, command.waiter))
            return Done(revision=self._context.revision)
        if waiter is not None:
            self._remove_waiter(key, waiter)
            self._emit_wait_ended(key, waiter, "cancelled")
            self._requests.forget(waiter.request)
            self._drop_if_unused(key)
            return Done(revision=self._context.revision)

        # The call is not queued. Release the session's slot only if this very call was granted it.
        token = self.held.get(command.session, {}).get(key)
        holder = None if token is None else _holder(self.table[key], token)
        if holder is None or not _may_undo(command, holder):
            return reject(Reason.WAIT_NOT_FOUND, "no wait and no grant of that name")
        if not command.timed_out:
            self._requests.forget(holder.request)
        self._end_term(key, holder, TermEnd.RELEASED)
        self._end_hold(key, holder, Kind.LEASE_RELEASED, cause="cancelled")
        return Done(revision=self._context.revision)

    def cancel_all(self, command: CancelWaits) -> Done:
        for name, waiter_name in command.waits:
            key = (command.tenant, name)
            if waiter := self.waiters.get((*key, command.session, waiter_name)):
                self._remove_waiter(key, waiter)
                self._emit_wait_ended(key, waiter, "cancelled")
                self._requests.amend(waiter.request, reject(Reason.LEASE_HELD, "the wait was cancelled"))
                self._drop_if_unused(key)
        return Done(revision=self._context.revision)

    def release(self, command: ReleaseLease) -> Done | Rejected:
        holder = self._authorized_holder(command.tenant, command.name, command.token, command.session)
        if isinstance(holder, Rejected):
            return holder
        key = (command.tenant, command.name)
        reported = TermEnd.SESSION_EXPIRED if command.expired else command.end
        end = (reported or TermEnd.RELEASED) if command.session else TermEnd.OPERATOR
        self._end_term(key, holder, end, command.error)
        self._end_hold(
            key,
            holder,
            Kind.LEASE_RELEASED,
            cause="released" if command.session else "operator",
            actor=command.actor,
            reason=command.reason or (reported.name.lower() if reported else ""),
        )
        return Done(revision=self._context.revision)

    def transfer(self, command: TransferLease) -> LeaseTransferred | Rejected:
        key = (command.tenant, command.name)
        holder = self._authorized_holder(*key, command.token, command.session)
        if isinstance(holder, Rejected):
            return holder
        target = self._find_target(key, holder, command.to_session)
        if isinstance(target, Rejected):
            return target
        if command.stop_timeout_ms and holder.steps_down and not command.session:
            return self._ask_to_step_down(key, holder, command)
        cause = "transferred" if command.session else "operator"
        return self._move(key, holder, target, cause=cause, actor=command.actor, reason=command.reason)

    def _find_target(self, key: LeaseKey, holder: Holder, to_session: str) -> Session | Rejected:
        """Return the target of a transfer, if it may be granted the holder's slot now."""
        if stopped := self._check_kill(key) or self._check_pause(key):
            return stopped
        if self._killed_by(self.table[key], holder):
            return self._token_stale(key, holder.token)
        target = self._sessions.find(key[0], to_session)
        if isinstance(target, Rejected):
            return reject(Reason.TRANSFER_TARGET_INVALID, target.message)
        if key in self.held.get(to_session, {}):
            return reject(Reason.TRANSFER_TARGET_INVALID, f"session {to_session} holds the lease already")
        return target

    def _find_successor(self, key: LeaseKey, holder: Holder) -> Session | None:
        """Return the target of the holder's graceful transfer, if it may be granted the slot now."""
        if holder.transfer is None:
            return None
        if holder.transfer.is_offer and not self._is_standing_by(key, holder.transfer.to_session):
            return None
        target = self._find_target(key, holder, holder.transfer.to_session)
        return target if isinstance(target, Session) and target.deadline_ms > self._context.now_ms else None

    def _is_standing_by(self, key: LeaseKey, session: str) -> bool:
        is_queued = any(waiter.session == session for waiter in self.list_eligible(key))
        return is_queued and not self._sessions.is_disconnected(session)

    def offer(self, key: LeaseKey, holder: Holder, to_session: str) -> None:
        transfer = Transfer(to_session, self._context.now_ms + OFFER_MS, "", "", "")
        self._transfer_ends.arm((key, holder.token), transfer.deadline_ms)
        self._set_transfer(key, holder, transfer, cause="step_down", reason="to spread its family evenly")

    def _ask_to_step_down(self, key: LeaseKey, holder: Holder, command: TransferLease) -> LeaseTransferred:
        context = self._context
        deadline_ms = context.now_ms + command.stop_timeout_ms
        transfer = Transfer(command.to_session, deadline_ms, command.actor, command.reason, context.caller_identity)
        self._transfer_ends.arm((key, holder.token), deadline_ms)
        self._set_transfer(key, holder, transfer, cause="step_down", actor=command.actor, reason=command.reason)
        return LeaseTransferred(token=0, revision=context.revision)

    def _set_transfer(self, key: LeaseKey, holder: Holder, transfer: Transfer | None, **facts: Any) -> None:
        self._rewrite(key, self.table[key], holder, replace(holder, transfer=transfer))
        if transfer is None:
            del self.transfers[key, holder.token]
        else:
            self.transfers[key, holder.token] = (holder.session, transfer.to_session)
        self._context.emit(Kind.LEASE_CHANGED, *key, session=holder.session, token=holder.token, **facts)

    def _transfer_due_ms(self, hold: HoldKey) -> int | None:
        key, token = hold
        holder = _holder(self.table[key], token) if key in self.table else None
        return holder.transfer.deadline_ms if holder and holder.transfer else None

    def _force_transfer(self, hold: HoldKey) -> None:
        """Finish a graceful transfer whose holder has not stopped in time."""
        key, token = hold
        holder = _known_holder(self.table[key], token)
        transfer = holder.transfer
        assert transfer is not None
        if not transfer.is_offer and (target := self._find_successor(key, holder)):
            author = {"actor": transfer.actor, "reason": transfer.reason, "identity": transfer.identity}
            self._move(key, holder, target, cause="operator", **author)
        else:
            self._set_transfer(key, holder, None, cause="transfer_failed")

    def _move(self, key: LeaseKey, holder: Holder, target: Session, **facts: Any) -> LeaseTransferred:
        """Take a slot from its holder, and grant it to the target."""
        self._end_term(key, holder, TermEnd.TRANSFERRED)
        self._take_from(key, holder)
        self._context.emit(Kind.LEASE_TRANSFERRED, *key, session=holder.session, token=holder.token, **facts)
        token = self._grant_to_target(key, target, holder.lock_delay_ms, is_chosen=True)
        revision = self._context.revision
        # The previous holder may also be waiting in the queue, where it was skipped while it held a slot. It can now be
        # granted another free slot.
        self._grant_free_slots(key)
        return LeaseTransferred(token=token, revision=revision)

    def _grant_to_target(self, key: LeaseKey, target: Session, lock_delay_ms: int, *, is_chosen: bool) -> int:
        """Grant a transferred slot to the target session.

        If the target is queued, its first wait is granted. Otherwise the target inherits the
        previous holder's lock delay.
        """
        waiters = self._list_waiters(key, target.session)
        if not waiters:
            return self._grant(self.table[key], target.session, "", lock_delay_ms, "", None, "transfer", is_chosen=True)
        return self._grant_waiter(key, waiters[0], cause="transfer", is_chosen=is_chosen)

    # ---- expiry and cleanup --------------------------------------------------------------------------------------

    def end_session(self, ended: EndedSession) -> None:
        """Remove the session from all queues, then release its leases in the order of their fencing tokens."""
        waits = self._waits.get(ended.session, {})
        for wait in sorted(waits, key=lambda wait: self.waiters[wait].order):
            waiter = self.waiters[wait]
            key = wait[:2]  # tenant, lease name
            self._remove_waiter(key, waiter)
            self._emit_wait_ended(key, waiter, "session_ended")
            self._requests.amend(waiter.request, not_found(ended.session))
            self._drop_if_unused(key)

        held = self.held.get(ended.session, {})
        for key, token in sorted(held.items(), key=lambda item: item[1]):
            holder = _known_holder(self.table[key], token)
            self._end_term(
                key, holder, TermEnd.SESSION_EXPIRED if ended.expired or ended.abandoned else TermEnd.SHUTDOWN
            )
            if ended.expired:
                delay_ends_ms = ended.deadline_ms + holder.lock_delay_ms
                self._end_hold(key, holder, Kind.LEASE_EXPIRED, cause="session_expired", delay_ends_ms=delay_ends_ms)
            else:
                self._end_hold(key, holder, Kind.LEASE_RELEASED, cause="session_closed")

    def _end_wait(self, wait: WaiterKey) -> None:
        """Time out a waiter, and cache the rejection for a retry of its request."""
        key = wait[:2]
        waiter = self.waiters[wait]
        self._remove_waiter(key, waiter)
        self._emit_wait_ended(key, waiter, "timeout")
        refusal = self._check_kill(key) or self._check_pause(key) or self._held_refusal(self.table[key])
        self._requests.amend(waiter.request, refusal)
        self._drop_if_unused(key)

    def _end_delay(self, key: LeaseKey) -> None:
        """Free the slots whose lock delays have passed, and grant them to waiters."""
        lease = self.table[key]
        left = tuple(end_ms for end_ms in lease.delays if end_ms > self._context.now_ms)
        self.table[key] = replace(lease, delays=left)
        if left:
            self._delay_ends.arm(key, left[0])
        self._grant_free_slots(key)

    def resume_after_kill(self, tenant: str) -> None:
        """Resume granting leases to waiters after the tenant's switch has ended. Tenant "" means the fleet."""
        for key in sorted(self._queues):
            lease_tenant, _ = key
            if tenant in ("", lease_tenant):
                self._grant_free_slots(key)

    def resume_lease(self, key: LeaseKey) -> None:
        """Resume granting one lease after the switch of its name has ended."""
        if key in self._queues:
            self._grant_free_slots(key)

    def _wait_due_ms(self, wait: WaiterKey) -> int | None:
        waiter = self.waiters.get(wait)
        return None if waiter is None else waiter.deadline_ms

    def _delay_due_ms(self, key: LeaseKey) -> int | None:
        lease = self.table.get(key)
        return lease.delays[0] if lease is not None and lease.delays else None

    # ---- retried requests ----------------------------------------------------------------------------------------

    def find_outcome(self, command: AcquireLease, request: RequestKey) -> LeaseQueued | LeaseGranted | None:
        """Return the queue position or the grant of a request whose cached result is gone, if it still has one."""
        key = (command.tenant, command.name)
        for waiter in self._list_waiters(key, request.origin):
            if waiter.request == request:
                return self._queued_result(waiter)
        token = self.held.get(request.origin, {}).get(key)
        # A grant that several requests share names none of them, so it may be this one's.
        if token is None or (owner := _known_holder(self.table[key], token).request) not in (request, None):
            return None
        return self._granted_result(self._sessions.table[request.origin], token, already_held=owner is None)

    def rename(
        self, command: AcquireLease, request: RequestKey, remembered: LeaseQueued | LeaseGranted
    ) -> LeaseQueued | LeaseGranted:
        """Move a request's queue position to the waiter name of its retry, or share its grant with the retry.

        The original call may still send a CancelWait with the old name. After the move, that cancel cannot undo the
        retry's result. The retry also sets the wait's deadline, because the retry knows how much time its caller has
        left.
        """
        key = (command.tenant, command.name)
        if isinstance(remembered, LeaseGranted):
            self._rename_holder(key, remembered.token, command.waiter, request)
            return remembered

        waiter = self.waiters.get((*key, command.session, remembered.waiter))
        if waiter is None:  # The wait has already ended.
            return remembered
        is_name_taken = (*key, command.session, command.waiter) in self.waiters
        if is_name_taken or not command.waiter:
            return remembered

        self._remove_waiter(key, waiter)
        deadline_ms = self._context.now_ms + command.wait_ms if command.wait_ms else waiter.deadline_ms
        self._add_waiter(key, replace(waiter, waiter=command.waiter, deadline_ms=deadline_ms))
        return replace(remembered, waiter=command.waiter, deadline_ms=deadline_ms)

    def _rename_holder(self, key: LeaseKey, token: int, waiter: str, request: RequestKey) -> None:
        lease = self.table.get(key)
        if lease is None or not waiter:
            return
        holder = _holder(lease, token)
        if holder is None:
            return
        if self._context.has(Feature.SHARED_GRANTS):
            self._rewrite(key, lease, holder, _share_grant(holder, waiter, request))
        elif holder.request == request:  # A request that found the lease already held must not take over its grant.
            self._rewrite(key, lease, holder, replace(holder, waiter=waiter))

    def _rewrite(self, key: LeaseKey, lease: Lease, old: Holder, new: Holder) -> None:
        """Replace a holder's row in the lease, keeping its position."""
        self.table[key] = replace(lease, holders=tuple(new if each is old else each for each in lease.holders))

    # ---- reads ---------------------------------------------------------------------------------------------------

    def view(self, key: LeaseKey) -> Lease | None:
        """Return a copy of the lease with its queue, which the stored row lacks."""
        lease = self.table.get(key)
        queue = self._queues.get(key)
        if lease is None or not queue:
            return lease
        waiters = tuple(self.waiters[(*key, session, waiter)] for _, _, session, waiter in queue)
        return replace(lease, waiters=waiters)

    def count_users(self, key: LeaseKey) -> int:
        lease = self.table.get(key)
        return len(lease.holders) + len(self._queues.get(key, ())) if lease else 0

    def page(self, tenant: str, prefix: str, after: str, limit: int) -> list[Lease]:
        keys = islice(self.order.after(tenant, prefix, after), limit)
        return [lease for lease in map(self.view, keys) if lease is not None]

    def longest_queues(self, tenants: Container[str], limit: int) -> list[LeaseKey]:
        """Return the leases of these tenants that have the most waiters. The standbys of families do not count."""
        waiting = (key for key in self._other_waits if key[0] in tenants)
        return heapq.nsmallest(limit, waiting, key=lambda key: (-self._other_waits[key], key))

    def held_by(self, session: str) -> list[tuple[Lease, int]]:
        """Return the leases that a session holds, without their queues, each with its fencing token, by name."""
        return [(self.table[key], token) for key, token in sorted(self.held.get(session, {}).items())]

    def is_current(self, tenant: str, name: str, token: int) -> bool:
        lease = self.table.get((tenant, name))
        if lease is None:
            return False
        holder = _holder(lease, token)
        return holder is not None and not self._killed_by(lease, holder)

    def check_holder(self, key: LeaseKey, token: int, session: str) -> Rejected | None:
        """Return a rejection unless the session holds the lease with this fencing token, and the token is current."""
        holder = self._authorized_holder(*key, token, session)
        if isinstance(holder, Rejected):
            return holder
        return self._token_stale(key, token) if self.killed_by(key, holder) else None

    def current_facts(self, tenant: str, name: str) -> tuple[tuple[str, str], ...]:
        """Return the lease's current holder and fencing token, to include in the rejection of a wrong token."""
        lease = self.table.get((tenant, name))
        if lease is None or not lease.holders:
            return (("current_token", "0"),)
        # Token "0" means that no fencing token is valid: the lease is free, or a kill has made its token stale.
        newest = lease.holders[-1]
        killed_by = self._killed_by(lease, newest)
        if killed_by:
            return (("current_token", "0"), ("holder", newest.session), ("killed_by", killed_by))
        return (("current_token", str(newest.token)), ("holder", newest.session))

    def _killed_by(self, lease: Lease, holder: Holder) -> str:
        return self.killed_by((lease.tenant, lease.name), holder)

    # ---- switches ------------------------------------------------------------------------------------------------

    def kill(self, key: LeaseKey, kill_epoch: int) -> None:
        """Make the fencing tokens of a lease's current holders stale."""
        if key in self.table:
            self.table[key] = replace(self.table[key], kill_floor=kill_epoch)

    def killed_by(self, key: LeaseKey, holder: Holder) -> str:
        """Return the id of the kill that makes a holder's fencing token stale, or "" if there is none."""
        lease = self.table.get(key)
        # A floor is the epoch of a scope's last kill. Report the lease's own kill only if it came after the last kill
        # of the tenant or the fleet.
        if lease is not None and lease.kill_floor > self._switches.floor(lease.tenant):
            return self._switches.killed_at(lease.kill_floor, holder.kill_epoch)
        tenant, _ = key
        return self._switches.killed_by(tenant, holder.kill_epoch)

    def _check_kill(self, key: LeaseKey) -> Rejected | None:
        """Return a rejection if the fleet, the tenant or the lease is killed. A job of the same name does not count."""
        return self._switches.check_kill(*self._switch_scope(key))

    def _check_pause(self, key: LeaseKey) -> Rejected | None:
        """Return a rejection if the lease is an election, and any switch covers it."""
        return self._switches.refusal(*self._switch_scope(key)) if key in self._elections.table else None

    def _switch_scope(self, key: LeaseKey) -> LeaseKey:
        # With the name "", only the switches of the tenant and the fleet are checked.
        return key if self._switches.of_lease(*key) is not None else (key[0], "")

    def accepts_switch(self, key: LeaseKey) -> bool:
        """Return whether the name belongs to a current or recently held lease, so that a switch can be set on it."""
        if not self._context.has(Feature.LEASE_SWITCHES):
            return False
        if key in self.table or key in self._elections.table or self._switches.of_lease(*key) is not None:
            return True
        # A lease has no row while nobody holds it, such as between the crashes of its holder. An operator must still be
        # able to stop that lease, so its release or expiry among the recent events counts too.
        return bool(self._hold_ends.find(self._context.history, self._context.revision, key))

    # ---- grants --------------------------------------------------------------------------------------------------

    def _grant(
        self,
        lease: Lease,
        session: str,
        waiter: str,
        lock_delay_ms: int,
        metadata: str,
        request: RequestKey | None,
        cause: str = "",
        steps_down: bool = False,
        is_chosen: bool = False,
    ) -> int:
        """Give a free slot to a session, and return its new fencing token."""
        assert _free_slots(lease), f"{lease.name} has no free slot"
        key = (lease.tenant, lease.name)
        token = self.next_token()
        holder = Holder(
            session=session,
            token=token,
            granted_ms=self._context.now_ms,
            lock_delay_ms=lock_delay_ms,
            metadata=metadata,
            waiter=waiter,
            request=request,
            kill_epoch=self._switches.kill_epoch,
            steps_down=steps_down,
            is_pinned=is_chosen and self._context.has(Feature.FAMILIES),
        )
        self._put(key, replace(lease, holders=(*lease.holders, holder)))
        self._holders.add(lease.tenant, 1)
        self.held.setdefault(session, {})[key] = token
        self._context.emit(Kind.LEASE_GRANTED, *key, session=session, token=token, waiter=waiter, cause=cause)
        if lease.capacity != 1 and key in self._elections.table:
            self._elections.remove(key, "replaced")
        self._elections.start_term(key, session, token, holder.granted_ms)
        return token

    def _grant_waiter(self, key: LeaseKey, waiter: Waiter, cause: str = "", *, is_chosen: bool = False) -> int:
        """Give a free slot to a waiter, cache the grant for its retries, and return the fencing token."""
        self._remove_waiter(key, waiter)
        token = self._grant(
            self.table[key],
            waiter.session,
            waiter.waiter,
            waiter.lock_delay_ms,
            waiter.metadata,
            waiter.request,
            cause,
            waiter.steps_down,
            is_chosen or waiter.priority > 0,
        )
        self._requests.amend(waiter.request, self._granted_result(self._sessions.table[waiter.session], token))
        return token

    def _grant_free_slots(self, key: LeaseKey) -> None:
        """Grant free slots to the first eligible waiters, then drop the lease if it is unused."""
        while key in self._queues and _free_slots(self.table[key]):
            chosen = self._choose_waiter(key)
            if chosen is None:
                break
            self._grant_waiter(key, chosen)
        self._drop_if_unused(key)

    def _choose_waiter(self, key: LeaseKey) -> Waiter | None:
        family_key = family_of(key) if key in self._elections.table and self._context.has(Feature.FAMILIES) else None
        if family_key is None:
            return next(self.list_eligible(key), None)
        family = self._elections.families[family_key]

        def rank(waiter: Waiter) -> tuple[int, ...]:
            is_failing = family.is_failing(waiter.session, self._context.now_ms)
            is_disconnected = self._sessions.is_disconnected(waiter.session)
            return is_disconnected, -waiter.priority, is_failing, family.leads[waiter.session]

        return min(self.list_eligible(key), key=rank, default=None)

    def list_eligible(self, key: LeaseKey) -> Iterator[Waiter]:
        """Yield the waiters that may be granted a slot, in the queue's order. Yield none if a switch forbids it.

        Skip a waiter if its session or its wait expires at the current timestamp, or if its session holds a slot.
        """
        if self._check_kill(key) or self._check_pause(key):
            return
        now_ms = self._context.now_ms
        for _, _, session_id, waiter_name in self._queues.get(key, ()):
            session = self._sessions.table.get(session_id)
            waiter = self.waiters[(*key, session_id, waiter_name)]
            if session is None or session.deadline_ms <= now_ms or waiter.deadline_ms <= now_ms:
                continue
            if key not in self.held.get(session_id, {}):
                yield waiter

    def _end_term(self, key: LeaseKey, holder: Holder, end: TermEnd, error: str = "") -> None:
        """Record why an election's term ends. A kill or a transfer explains it better than the holder's own report."""
        if key not in self._elections.table:
            return
        if end is not TermEnd.OPERATOR and self.killed_by(key, holder):
            end = TermEnd.SWITCHED_OFF
        elif holder.transfer is not None and end not in (*FAILURES, TermEnd.OPERATOR, TermEnd.SESSION_EXPIRED):
            end = TermEnd.TRANSFERRED
        self._elections.end_term(key, end, error)

    def _end_hold(self, key: LeaseKey, holder: Holder, kind: Kind, *, delay_ends_ms: int = 0, **facts: Any) -> None:
        """Free a holder's slot, either now or at ``delay_ends_ms`` if that is in the future."""
        self._take_from(key, holder)
        self._context.emit(kind, *key, session=holder.session, token=holder.token, **facts)
        if delay_ends_ms > self._context.now_ms:
            lease = self.table[key]
            delays = tuple(sorted((*lease.delays, delay_ends_ms)))
            self.table[key] = replace(lease, delays=delays)
            self._delay_ends.arm(key, delays[0])
        elif holder.transfer and (successor := self._find_successor(key, holder)):
            self._grant_to_target(key, successor, holder.lock_delay_ms, is_chosen=not holder.transfer.is_offer)
        self._grant_free_slots(key)

    def _take_from(self, key: LeaseKey, holder: Holder) -> None:
        """Remove a holder from the lease, without an event and without granting its slot."""
        lease = self.table[key]
        index = lease.holders.index(holder)
        self.table[key] = replace(lease, holders=lease.holders[:index] + lease.holders[index + 1 :])
        self._holders.add(lease.tenant, -1)
        unindex(self.held, holder.session, key)
        if holder.transfer:
            del self.transfers[key, holder.token]

    def _authorized_holder(self, tenant: str, name: str, token: int, session: str) -> Holder | Rejected:
        """Return the holder of a fencing token if ``session`` may release or transfer it. Session "" is an operator."""
        lease = self.table.get((tenant, name))
        holder = None if lease is None else _holder(lease, token)
        if holder is None and token > self.last_token:
            facts = self.current_facts(tenant, name)
            message = f"token {token} was never granted; it comes from elsewhere"
            return Rejected(reason=Reason.TOKEN_UNKNOWN, message=message, facts=facts)
        if holder is None:
            return self._token_stale((tenant, name), token)
        if session and holder.session != session:
            message = f"token {token} belongs to another session"
            return reject(Reason.NOT_HOLDER, message, holder=holder.session)
        return holder

    def _token_stale(self, key: LeaseKey, token: int) -> Rejected:
        facts = self.current_facts(*key)
        message = f"token {token} is not current: the lease was released, lost or granted anew"
        if "killed_by" in dict(facts):
            message = f"token {token} is not current: a kill has made it stale"
        return Rejected(reason=Reason.TOKEN_STALE, message=message, facts=facts)

    # ---- the queue -----------------------------------------------------------------------------------------------

    def _list_waiters(self, key: LeaseKey, session: str) -> list[Waiter]:
        return [self.waiters[(*key, each, name)] for _, _, each, name in self._queues.get(key, ()) if each == session]

    def _add_waiter(self, key: LeaseKey, waiter: Waiter) -> None:
        wait = (*key, waiter.session, waiter.waiter)
        if key not in self.table:
            raise AssertionError(f"a queue for {key}, which is free")
        self.waiters[wait] = waiter
        self._waiters.add(key[0], 1)
        insort(self._queues.setdefault(key, []), _queue_entry(waiter))
        self._waits.setdefault(waiter.session, {})[wait] = None
        self._wait_ends.arm(wait, waiter.deadline_ms)
        self._count_waiter(key, waiter, 1)

    def _remove_waiter(self, key: LeaseKey, waiter: Waiter) -> None:
        wait = (*key, waiter.session, waiter.waiter)
        del self.waiters[wait]
        self._waiters.add(key[0], -1)
        queue = self._queues[key]
        del queue[bisect_left(queue, _queue_entry(waiter))]
        if not queue:
            del self._queues[key]
        unindex(self._waits, waiter.session, wait)
        self._wait_ends.disarm(wait)
        self._count_waiter(key, waiter, -1)

    def _count_waiter(self, key: LeaseKey, waiter: Waiter, change: int) -> None:
        if waiter.steps_down and (family := family_of(key)):
            self._elections.count_standby(family, waiter.session, change)
        else:
            add_count(self._other_waits, key, change)

    def _emit_wait_ended(self, key: LeaseKey, waiter: Waiter, cause: str) -> None:
        self._context.emit(Kind.LEASE_WAIT_ENDED, *key, session=waiter.session, waiter=waiter.waiter, cause=cause)

    # ---- the table -----------------------------------------------------------------------------------------------

    def _put(self, key: LeaseKey, lease: Lease) -> None:
        if key not in self.table:
            self.order.add(key)
            self._names.add(key[0], 1)
            self._elections.set_in_use(key, in_use=True)
        self.table[key] = lease

    def _drop_if_unused(self, key: LeaseKey) -> None:
        lease = self.table[key]
        if not lease.holders and not lease.delays and key not in self._queues:
            del self.table[key]
            self.order.remove(key)
            self._names.add(key[0], -1)
            self._elections.set_in_use(key, in_use=False)

    # ---- results -------------------------------------------------------------------------------------------------

    def _granted_result(self, session: Session, token: int, *, already_held: bool = False) -> LeaseGranted:
        return LeaseGranted(
            token=token, already_held=already_held, ttl_ms=session.ttl_ms, revision=self._context.revision
        )

    def _queued_result(self, waiter: Waiter) -> LeaseQueued:
        return LeaseQueued(waiter=waiter.waiter, deadline_ms=waiter.deadline_ms, revision=self._context.revision)

    def _held_refusal(self, lease: Lease) -> Rejected:
        """Build the rejection for a lease without a free slot. It names the lock delay or the newest holder."""
        now_ms = self._context.now_ms
        if lease.delays:
            # The delays are sorted, so the first one frees a slot soonest.
            left_ms = lease.delays[0] - now_ms
            message = f"a holder's session expired, and nobody is granted its place for {left_ms} ms more"
            return reject(
                Reason.LOCK_DELAY,
                message,
                delayed_until_ms=lease.delays[0],
                remaining_ms=left_ms,
                retry_delay_ms=max(1, left_ms),
            )
        # The lease can be without a holder here if the holder's session ended at the same moment as the wait.
        if not lease.holders:
            message = "the wait ended before the lease was granted"
            return reject(Reason.LEASE_HELD, message, retry_delay_ms=1)

        newest = lease.holders[-1]
        session = self._sessions.table[newest.session]
        # The holder may release long before its session's deadline, so the suggested retry delay has a low cap.
        remaining_ms = max(0, session.deadline_ms - now_ms)
        return reject(
            Reason.LEASE_HELD,
            f"held by {newest.session} with token {newest.token}",
            holder=newest.session,
            token=newest.token,
            remaining_ms=remaining_ms,
            holders=len(lease.holders),
            capacity=lease.capacity,
            agent=session.agent,
            host=session.host,
            retry_delay_ms=max(1, min(remaining_ms, HELD_RETRY_DELAY_MAX_MS)),
        )


def _free_slots(lease: Lease) -> int:
    free = lease.capacity - len(lease.holders) - len(lease.delays)
    assert free >= 0, f"{lease.name} has more holders than slots"
    return free


def _holder(lease: Lease, token: int) -> Holder | None:
    for holder in lease.holders:
        if holder.token == token:
            return holder
    return None


def _known_holder(lease: Lease, token: int) -> Holder:
    """Return the holder that has this fencing token. Such a holder must exist."""
    holder = _holder(lease, token)
    assert holder is not None, f"token {token} is not among the holders of {lease.name}"
    return holder


def _share_grant(holder: Holder, waiter: str, request: RequestKey | None) -> Holder:
    """Return the holder after a call has received its grant. The call that was granted it may ask again."""
    if holder.request != request:
        return replace(holder, waiter="", request=None)
    return holder if holder.waiter == waiter else replace(holder, waiter="")


def _may_undo(command: CancelWait, holder: Holder) -> bool:
    """Return whether the cancellation covers every call that has received the grant."""
    if command.request is not None and command.request == holder.request:
        return True
    # An empty waiter name identifies no call, so it must not match a grant that has no name either.
    return bool(command.waiter) and command.waiter == holder.waiter


def _queue_entry(waiter: Waiter) -> QueueEntry:
    return (-waiter.priority, waiter.order, waiter.session, waiter.waiter)


def _capacity_mismatch(lease: Lease, capacity: int) -> Rejected:
    return reject(
        Reason.LEASE_CAPACITY_MISMATCH,
        f"the lease is in use with capacity {lease.capacity}, not {capacity}",
        capacity=lease.capacity,
    )
