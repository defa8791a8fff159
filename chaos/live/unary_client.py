"""A client that uses plain unary gRPC calls, like code generated from the .proto files. It never retries a request."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Awaitable, Callable
from typing import TypeVar

import grpc.aio
import tenure
from tenure._base import errors
from tenure._base.clock import Validity
from tenure.v1 import (
    dedup_pb2,
    dedup_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    session_pb2,
    session_pb2_grpc,
    switch_pb2,
    switch_pb2_grpc,
)

from chaos.live.requests import ACTOR, REASON, RETENTION_MS, HeldLease, KeyState, to_key_state

T = TypeVar("T")

RETRY_S = 0.1
SWITCHES_MAX = 1_000
_BEGUN = {
    dedup_pb2.BEGIN_OUTCOME_NEW: "new",
    dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS: "in_progress",
    dedup_pb2.BEGIN_OUTCOME_COMPLETED: "completed",
    dedup_pb2.BEGIN_OUTCOME_FAILED: "failed",
}
_TOKENS = {lease_pb2.TOKEN_STATE_CURRENT: "current", lease_pb2.TOKEN_STATE_STALE: "stale"}


class UnarySession:
    """A session of the unary client. It tracks its validity in the same way as the client library."""

    def __init__(self, session_id: str, ttl_ms: int, sent_at: float) -> None:
        self.id = session_id
        self.ended = False
        self.validity = Validity(ttl_ms, ttl_ms, 0)
        self.validity.renewed(sent_at, ttl_ms)

    @property
    def valid(self) -> bool:
        return not self.ended and tenure.now() < self.validity.safe_until


class UnaryLease:
    def __init__(self, token: int, session: UnarySession) -> None:
        self.token = token
        self.session_id = session.id
        self._session = session

    @property
    def valid(self) -> bool:
        return self._session.valid

    @property
    def safe_until(self) -> float:
        return self._session.validity.safe_until


class UnaryRequester:
    """Sends requests as unary calls.

    If the outcome of a lease or record write is unknown, the client abandons its session. The session then expires
    together with everything that it holds.
    """

    def __init__(self, channel: grpc.aio.Channel, tenant: str, agent: str, ttl_ms: int, timeout_ms: int) -> None:
        self._tenant = tenant
        self._agent = agent
        self._ttl_ms = ttl_ms
        self._timeout_s = timeout_ms / 1000
        self._sessions: session_pb2_grpc.SessionServiceAsyncStub = session_pb2_grpc.SessionServiceStub(channel)
        self._leases: lease_pb2_grpc.LeaseServiceAsyncStub = lease_pb2_grpc.LeaseServiceStub(channel)
        self._records: dedup_pb2_grpc.DedupServiceAsyncStub = dedup_pb2_grpc.DedupServiceStub(channel)
        self._switches: switch_pb2_grpc.SwitchServiceAsyncStub = switch_pb2_grpc.SwitchServiceStub(channel)
        self.resend_callbacks: set[Callable[[], None]] = set()  # never called: this client does not resend requests
        self._session: UnarySession | None = None
        self._renewing: asyncio.Task[None] | None = None

    # ---- session -----------------------------------------------------------------------------------------------

    @property
    def session_id(self) -> str:
        return self._session.id if self._session else ""

    async def ready(self) -> None:
        while self._session is None or not self._session.valid:
            self.abandon_session()
            with contextlib.suppress(tenure.TenureError):
                self._session = await self._open()
                self._renewing = asyncio.create_task(self._renew(self._session))
                return
            await asyncio.sleep(RETRY_S)

    def abandon_session(self) -> None:
        """Stop renewing the session, so that it expires together with everything that it holds."""
        self._session = None
        if self._renewing is not None:
            self._renewing.cancel()
            self._renewing = None

    async def close(self) -> None:
        session = self._session
        self.abandon_session()
        if session is not None:
            request = session_pb2.CloseSessionRequest(
                tenant=self._tenant, session_id=session.id, request_id=uuid.uuid4().hex
            )
            with contextlib.suppress(tenure.TenureError):
                await self._call(self._sessions.CloseSession(request, timeout=self._timeout_s))

    async def _open(self) -> UnarySession:
        sent_at = tenure.now()
        request = session_pb2.OpenSessionRequest(
            tenant=self._tenant, request_id=uuid.uuid4().hex, info=session_pb2.AgentInfo(agent=self._agent),
            ttl_ms=self._ttl_ms, disconnect_grace_ms=self._ttl_ms,
        )  # fmt: skip
        session = (await self._call(self._sessions.OpenSession(request, timeout=self._timeout_s))).session
        return UnarySession(session.session_id, session.ttl_ms, sent_at)

    async def _renew(self, session: UnarySession) -> None:
        request = session_pb2.RenewSessionRequest(tenant=self._tenant, session_id=session.id)
        while not session.ended:
            await asyncio.sleep(self._ttl_ms / 3_000)
            sent_at = tenure.now()
            try:
                answer = await self._call(self._sessions.RenewSession(request, timeout=self._ttl_ms / 3_000))
                session.validity.renewed(sent_at, answer.ttl_ms)
            except tenure.SessionLost:
                session.ended = True
            except tenure.TenureError:
                continue  # the next renewal may still succeed before the session expires

    # ---- leases ------------------------------------------------------------------------------------------------

    async def acquire(self, name: str, wait_ms: int) -> UnaryLease:
        session = self._own_session()
        request = lease_pb2.AcquireLeaseRequest(
            tenant=self._tenant, name=name, session_id=session.id, request_id=uuid.uuid4().hex, wait_ms=wait_ms
        )
        timeout_s = wait_ms / 1000 + self._timeout_s
        answer = await self._mutate(self._leases.AcquireLease(request, timeout=timeout_s))
        return UnaryLease(answer.token, session)

    async def release(self, name: str, held: HeldLease) -> None:
        request = lease_pb2.ReleaseLeaseRequest(
            tenant=self._tenant, name=name, session_id=held.session_id, request_id=uuid.uuid4().hex, token=held.token
        )
        await self._mutate(self._leases.ReleaseLease(request, timeout=self._timeout_s))

    async def check(self, name: str, token: int) -> str:
        request = lease_pb2.CheckLeaseRequest(tenant=self._tenant, name=name, token=token)
        answer = await self._call(self._leases.CheckLease(request, timeout=self._timeout_s))
        return _TOKENS.get(answer.state, "unknown")

    async def holder(self, name: str) -> int:
        return (await self._get_lease(name, lease_pb2.CONSISTENCY_LINEARIZABLE))[0]

    async def local_holder(self, name: str) -> tuple[int, int]:
        """Read a lease from the node's local state. Return the token and the staleness in ms (-1 if unknown)."""
        token, stale_ms = await self._get_lease(name, lease_pb2.CONSISTENCY_LOCAL)
        # Add 1 ms, so that the staleness is never 0. In the history, 0 marks a linearizable read.
        return token, stale_ms if stale_ms < 0 else stale_ms + 1

    async def _get_lease(self, name: str, consistency: lease_pb2.Consistency.ValueType) -> tuple[int, int]:
        request = lease_pb2.GetLeaseRequest(tenant=self._tenant, name=name, consistency=consistency)
        answer = await self._call(self._leases.GetLease(request, timeout=self._timeout_s))
        return max((holder.token for holder in answer.lease.holders), default=0), answer.read.staleness_ms

    # ---- records -----------------------------------------------------------------------------------------------

    async def begin(self, key: str) -> KeyState:
        request = dedup_pb2.BeginRecordRequest(
            tenant=self._tenant, key=key, session_id=self._own_session().id, request_id=uuid.uuid4().hex,
            retention_ms=RETENTION_MS,
        )  # fmt: skip
        answer = await self._mutate(self._records.BeginRecord(request, timeout=self._timeout_s))
        return to_key_state(_BEGUN.get(answer.outcome, "unknown"), answer.record)

    async def complete(self, key: str, begun: KeyState, value: str) -> None:
        request = dedup_pb2.CompleteRecordRequest(
            tenant=self._tenant, key=key, session_id=self._own_session().id, request_id=uuid.uuid4().hex,
            attempt=begun.attempt, result=value.encode(),
        )  # fmt: skip
        await self._mutate(self._records.CompleteRecord(request, timeout=self._timeout_s))

    async def fail(self, key: str, begun: KeyState, value: str, retryable: bool) -> None:
        request = dedup_pb2.FailRecordRequest(
            tenant=self._tenant, key=key, session_id=self._own_session().id, request_id=uuid.uuid4().hex,
            attempt=begun.attempt, retryable=retryable, error=value,
        )  # fmt: skip
        await self._mutate(self._records.FailRecord(request, timeout=self._timeout_s))

    async def record(self, key: str) -> KeyState:
        request = dedup_pb2.GetRecordRequest(tenant=self._tenant, key=key)
        try:
            record = (await self._call(self._records.GetRecord(request, timeout=self._timeout_s))).record
        except tenure.NotFound:
            return KeyState("absent")
        return to_key_state(dedup_pb2.RecordState.Name(record.state).removeprefix("RECORD_STATE_").lower(), record)

    # ---- switches ----------------------------------------------------------------------------------------------

    async def set_switch(self, job: str, mode: str) -> str:
        request = switch_pb2.SetSwitchRequest(
            scope=switch_pb2.SWITCH_SCOPE_JOB, tenant=self._tenant, job=job,
            mode=switch_pb2.SwitchMode.Value(f"SWITCH_MODE_{mode.upper()}"),
            actor=ACTOR, reason=REASON, request_id=uuid.uuid4().hex,
        )  # fmt: skip
        return (await self._call(self._switches.SetSwitch(request, timeout=self._timeout_s), True)).switch.switch_id

    async def clear_switch(self, switch_id: str) -> None:
        request = switch_pb2.ClearSwitchRequest(
            tenant=self._tenant, switch_id=switch_id, actor=ACTOR, reason=REASON, request_id=uuid.uuid4().hex
        )
        await self._call(self._switches.ClearSwitch(request, timeout=self._timeout_s), True)

    async def switch(self, job: str) -> tuple[str, str]:
        """Return the id and mode of the active switch on this job, or two empty strings if there is none."""
        request = switch_pb2.ListSwitchesRequest(tenant=self._tenant, page_size=SWITCHES_MAX)
        answer = await self._call(self._switches.ListSwitches(request, timeout=self._timeout_s))
        for found in answer.switches:
            if found.job == job:
                return found.switch_id, switch_pb2.SwitchMode.Name(found.mode).removeprefix("SWITCH_MODE_").lower()
        return "", ""

    # ---- helpers -----------------------------------------------------------------------------------------------

    def _own_session(self) -> UnarySession:
        if self._session is None or not self._session.valid:
            raise tenure.SessionLost("the session expired before the call", reason="SESSION_NOT_FOUND")
        return self._session

    async def _mutate(self, call: Awaitable[T]) -> T:
        """Await a call that changes the session's resources. Abandon the session if the outcome is unknown."""
        try:
            return await self._call(call, True)
        except (tenure.Indefinite, asyncio.CancelledError):
            self.abandon_session()
            raise

    @staticmethod
    async def _call(call: Awaitable[T], mutating: bool = False) -> T:
        try:
            return await call
        except grpc.aio.AioRpcError as failure:
            raise errors.from_rpc_error(failure, failure.trailing_metadata(), read_only=not mutating) from None
