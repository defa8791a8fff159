"""Leases in the fake sidecar."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tenure._session.connection import causes
from tenure._session.leases import checkpoints
from tenure.testing._fake.checks import (
    Code,
    check_lease_name,
    check_range,
    check_reason,
    check_sizes,
    conflict,
    not_found,
    refusal,
)
from tenure.testing._fake.sessions import Session
from tenure.testing._fake.switches import FakeSwitches
from tenure.v1 import error_pb2, lease_pb2, session_pb2

TOKEN_MAX = 2**63 - 1


@dataclass(eq=False)
class Held:
    token: int
    session_id: str
    metadata: str = ""
    # True if a kill switch made the fencing token stale. The holder keeps its slot until it releases the lease.
    killed: bool = False
    checkpoint_sequence: int = 0


@dataclass(eq=False)
class Waiter:
    session: Session
    number: int
    request: lease_pb2.AcquireLeaseRequest


class FakeLeases(FakeSwitches):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.leases: dict[str, Held] = {}  # the oldest holder of each lease
        self.waiting: dict[str, list[Waiter]] = {}
        self._later_holders: dict[str, list[Held]] = {}
        self._capacities: dict[str, int] = {}
        self.elections: dict[str, list[Any]] = {}  # the checkpoints of each, oldest first

    def holders(self, name: str) -> list[Held]:
        return [self.leases[name], *self._later_holders.get(name, [])] if name in self.leases else []

    def _set_holders(self, name: str, holders: list[Held]) -> None:
        self._later_holders[name] = holders[1:]
        if holders:
            self.leases[name] = holders[0]
        else:
            self.leases.pop(name, None)

    def _held_by(self, session_id: str, name: str) -> Held | None:
        return next((held for held in self.holders(name) if held.session_id == session_id), None)

    def _capacity(self, name: str) -> int:
        """Return a lease's capacity. A lease without holders or waiters is back at the default of 1."""
        is_in_use = name in self.leases or self.waiting.get(name)
        return self._capacities.get(name, 1) if is_in_use else 1

    def _current_token(self, name: str) -> int:
        return max((held.token for held in self.holders(name) if not held.killed), default=0)

    def _is_current(self, name: str, token: int) -> bool:
        return any(held.token == token and not held.killed for held in self.holders(name))

    def _grant(self, name: str, session_id: str, metadata: str = "") -> int:
        self.last_token += 1
        self._set_holders(name, [*self.holders(name), Held(self.last_token, session_id, metadata)])
        return self.last_token

    def _remove(self, name: str, held: Held) -> None:
        self._set_holders(name, [other for other in self.holders(name) if other is not held])

    def _release(self, name: str, held: Held) -> None:
        self._remove(name, held)
        self._grant_to_waiters(name)

    def _notify_lost(self, name: str, held: Held, cause: str) -> None:
        if held.session_id in self.sessions:
            lost = session_pb2.LeaseLost(
                name=name, token=held.token, cause=cause, current_token=self._current_token(name)
            )
            self.tell(held.session_id, lease_lost=lost)

    # ---- the queue ---------------------------------------------------------------------------------------------

    def _grant_to_waiters(self, name: str) -> None:
        if self._find_kill(name) is not None:
            return
        queue = self.waiting.get(name, [])
        while queue and len(self.holders(name)) < self._capacity(name):
            waiter = queue.pop(0)
            self._perform(waiter.session, waiter.number, "acquire_lease", waiter.request)

    def _end_wait(self, waiter: Waiter, error: error_pb2.OperationError | None = None) -> None:
        """Reject a request that is still queued, by default because the lease is held."""
        name = waiter.request.name
        if waiter in self.waiting[name]:
            self.waiting[name].remove(waiter)
            error = error or self._held_error(name)
            self._respond(waiter.session, session_pb2.OperationResult(id=waiter.number, error=error))

    def _held_error(self, name: str) -> error_pb2.OperationError:
        error = refusal(Code.ALREADY_EXISTS, "LEASE_HELD", retry_delay_ms=500)
        if holders := self.holders(name):
            held = holders[-1]
            error.message = f"held by {held.session_id} with token {held.token}"
            error.detail.facts.update(holder=held.session_id, token=str(held.token))
        return error

    def _cancel(self, session: Session, number: int) -> None:
        for waiter in [waiter for queue in self.waiting.values() for waiter in queue]:
            if (waiter.session, waiter.number) == (session, number):
                self._end_wait(waiter, refusal(Code.ABORTED, "WAIT_CANCELLED"))

    # ---- operations --------------------------------------------------------------------------------------------

    def _check_name(self, tenant: str, name: str) -> None:
        check_lease_name(name)
        self._claim(tenant, "lease", name)

    def _acquire_lease(self, session: Session, number: int, request: lease_pb2.AcquireLeaseRequest) -> Any:
        """Grant the lease, or return an error. Return None if the request is queued, and gets its response later."""
        name = request.name
        capacity = request.capacity if request.HasField("capacity") else 1
        self._check_name(session.tenant, name)
        check_range(capacity, "capacity", 1, 10_000)
        check_range(request.priority, "priority", -100, 100)
        check_sizes(request, metadata=1_024)
        self._check_not_killed(name)
        if name in self.leases and capacity != self._capacity(name):
            raise conflict("LEASE_CAPACITY_MISMATCH", f"{name} is in use with capacity {self._capacity(name)}")
        if capacity != 1 and self.elections.get(name):
            raise conflict("LEASE_CAPACITY_MISMATCH", f"{name} is an election with a checkpoint, so its capacity is 1")
        self._capacities[name] = capacity
        if capacity != 1:
            self.elections.pop(name, None)
        elif request.HasField("election"):
            self.elections.setdefault(name, [])

        # A holder keeps its fencing token, unless a kill has made that stale.
        held = self._held_by(session.session_id, name)
        if held is not None and not held.killed:
            held.metadata = request.metadata or held.metadata
            return self._build_grant(session, name, held.token, already_held=True)
        if held is not None:
            self._remove(name, held)
        if len(self.holders(name)) < capacity:
            token = self._grant(name, session.session_id, request.metadata)
            return self._build_grant(session, name, token, already_held=False)

        if not request.wait_ms:
            return self._held_error(name)
        self._enqueue(session, number, request)
        return None

    def _build_grant(self, session: Session, name: str, token: int, *, already_held: bool) -> Any:
        grant = lease_pb2.AcquireLeaseResponse(token=token, already_held=already_held, ttl_ms=session.ttl_ms)
        if name in self.elections:
            grant.checkpoint.SetInParent()
            if stored := self.elections[name]:
                grant.checkpoint.state = checkpoints.encode_state(stored[-1])
        return grant

    def _checkpoint_lease(self, session: Session, number: int, request: lease_pb2.CheckpointLeaseRequest) -> Any:
        held = self._holder(request.name, request.token)
        if held.killed:
            raise conflict("TOKEN_STALE", f"a kill has made token {request.token} stale")
        if request.name not in self.elections:
            raise not_found("ELECTION_NOT_FOUND", f"{request.name} is a plain lease: only an election has a checkpoint")
        if request.sequence <= held.checkpoint_sequence:
            raise conflict("CHECKPOINT_SUPERSEDED", "this holder has stored a later checkpoint")
        held.checkpoint_sequence = request.sequence
        self.elections[request.name].append(request.state)
        return lease_pb2.CheckpointLeaseResponse()

    def _enqueue(self, session: Session, number: int, request: lease_pb2.AcquireLeaseRequest) -> None:
        queue = self.waiting.setdefault(request.name, [])
        is_new_request = not any((each.session, each.number) == (session, number) for each in queue)
        if is_new_request:
            waiter = Waiter(session, number, request)
            queue.append(waiter)
            queue.sort(key=lambda each: -each.request.priority)
            self._schedule_after(request.wait_ms, lambda: self._end_wait(waiter))

    def _holder(self, name: str, token: int) -> Held:
        """Return the holder of a fencing token, or reject the token as stale or unknown."""
        check_range(token, "token", 1, TOKEN_MAX)
        held = next((held for held in self.holders(name) if held.token == token), None)
        if held is None:
            reason = "TOKEN_UNKNOWN" if token > self.last_token else "TOKEN_STALE"
            raise conflict(reason, f"token {token} is not current", current_token=str(self._current_token(name)))
        return held

    def _release_lease(self, session: Session, number: int, request: lease_pb2.ReleaseLeaseRequest) -> Any:
        self._release(request.name, self._holder(request.name, request.token))
        return lease_pb2.ReleaseLeaseResponse()

    async def _call_release_lease(self, request: lease_pb2.ReleaseLeaseRequest, context: Any) -> Any:
        self._check_name(request.tenant, request.name)
        check_reason(request)
        held = self._holder(request.name, request.token)
        self._release(request.name, held)
        self._notify_lost(request.name, held, causes.OPERATOR)
        return lease_pb2.ReleaseLeaseResponse()

    def _transfer_lease(self, session: Session, number: int, request: lease_pb2.TransferLeaseRequest) -> Any:
        name = request.name
        target = request.to_session_id
        held = self._holder(name, request.token)
        self._check_not_killed(name)
        if target not in self.sessions or self._held_by(target, name) is not None:
            raise conflict("TRANSFER_TARGET_INVALID", f"session {target} does not exist, or holds the lease already")
        self._remove(name, held)
        waiter = next((each for each in self.waiting.get(name, []) if each.session.session_id == target), None)
        if waiter is not None:  # The target is queued, so it gets the lease as the response to its request.
            self.waiting[name].remove(waiter)
            self._perform(waiter.session, waiter.number, "acquire_lease", waiter.request)
        else:
            token = self._grant(name, target)
            self.tell(target, granted=session_pb2.LeaseGranted(name=name, token=token))
        return lease_pb2.TransferLeaseResponse(token=self.last_token)

    def _check_lease(self, session: Session, number: int, request: lease_pb2.CheckLeaseRequest) -> Any:
        return self._token_state(session.tenant, request)

    async def _call_check_lease(self, request: lease_pb2.CheckLeaseRequest, context: Any) -> Any:
        return self._token_state(request.tenant, request)

    def _token_state(self, tenant: str, request: lease_pb2.CheckLeaseRequest) -> lease_pb2.CheckLeaseResponse:
        self._check_name(tenant, request.name)
        check_range(request.token, "token", 1, TOKEN_MAX)
        response = lease_pb2.CheckLeaseResponse(current_token=self._current_token(request.name))
        if self._is_current(request.name, request.token):
            response.state = lease_pb2.TOKEN_STATE_CURRENT
            response.holder_session_id = self._holder(request.name, request.token).session_id
        elif request.token > self.last_token:
            response.state = lease_pb2.TOKEN_STATE_UNKNOWN
        else:
            response.state = lease_pb2.TOKEN_STATE_STALE
        return response

    def _get_lease(self, session: Session, number: int, request: lease_pb2.GetLeaseRequest) -> Any:
        return lease_pb2.GetLeaseResponse(lease=self._lease(session.tenant, request.name))

    async def _call_get_lease(self, request: lease_pb2.GetLeaseRequest, context: Any) -> Any:
        return lease_pb2.GetLeaseResponse(lease=self._lease(request.tenant, request.name))

    async def _call_retire_election(self, request: lease_pb2.RetireElectionRequest, context: Any) -> Any:
        if request.name in self.elections and self._lease(request.tenant, request.name).holders:
            raise conflict("ELECTION_IN_USE", f"election {request.name} still has a leader")
        self.elections.pop(request.name, None)
        return lease_pb2.RetireElectionResponse()

    async def _call_list_leases(self, request: lease_pb2.ListLeasesRequest, context: Any) -> Any:
        names = [name for name in sorted(self.leases) if name.startswith(request.prefix)]
        names = [name for name in names if self._is_visible(request.tenant, "lease", name)]
        return lease_pb2.ListLeasesResponse(leases=[self._lease(request.tenant, name) for name in names])

    def _lease(self, tenant: str, name: str) -> lease_pb2.Lease:
        self._check_name(tenant, name)
        lease = lease_pb2.Lease(tenant=tenant, name=name, capacity=self._capacity(name))
        for held in self.holders(name):
            holder = lease.holders.add(token=held.token, session_id=held.session_id, metadata=held.metadata)
            if (session := self.sessions.get(held.session_id)) is not None:
                holder.agent = session.info.agent
                holder.host = session.info.host
                holder.remaining_ms = session.ttl_ms
        for waiter in self.waiting.get(name, []):
            info = waiter.session.info
            lease.waiters.add(
                session_id=waiter.session.session_id, priority=waiter.request.priority, agent=info.agent, host=info.host
            )
        lease.holder_count = len(lease.holders)
        lease.waiter_count = len(lease.waiters)
        return lease

    # ---- sessions and switches ---------------------------------------------------------------------------------

    def _fill_attached(self, session: Session, attached: session_pb2.Attached) -> None:
        super()._fill_attached(session, attached)
        for name in self.leases:
            if (held := self._held_by(session.session_id, name)) is not None:
                attached.held.add(name=name, token=held.token)

    def end_session(self, session_id: str) -> None:
        super().end_session(session_id)
        for queue in self.waiting.values():
            queue[:] = [waiter for waiter in queue if waiter.session.session_id != session_id]
        for name in list(self.leases):
            if (held := self._held_by(session_id, name)) is not None:
                self._release(name, held)

    def _kill(self, job: str) -> None:
        """Make the fencing tokens of the lease named ``job`` stale, and notify its holders. "" means all leases."""
        named = [name for name in self.leases if job in ("", name)]
        for name in named:
            if self._find_kill(name) is None:  # The switch is for a job that has the same name as the lease.
                continue
            for held in self.holders(name):
                held.killed = True
                self._notify_lost(name, held, causes.KILLED)

    def _replace_switches(self, active: list[Any]) -> None:
        super()._replace_switches(active)
        for name in self.waiting:
            self._grant_to_waiters(name)

    # ---- for tests ---------------------------------------------------------------------------------------------

    def take(self, name: str, session_id: str) -> int:
        """Give a lease to a session, as if all current holders had expired. Return the new fencing token."""
        before = self.holders(name)
        self._set_holders(name, [])
        token = self._grant(name, session_id)
        for held in before:
            self._notify_lost(name, held, causes.EXPIRED)
        return token

    def free(self, name: str) -> None:
        """Release the lease on behalf of its oldest holder, and grant it to the next waiter."""
        self._release(name, self.leases[name])
