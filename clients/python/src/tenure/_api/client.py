"""The asynchronous client: ``async with tenure.connect() as client``."""

from __future__ import annotations

import asyncio
import functools
import os
import socket
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Sequence
from contextvars import copy_context
from dataclasses import replace
from datetime import timedelta
from types import TracebackType
from typing import Any, Literal, ParamSpec, TypedDict, TypeVar, Unpack, overload

import grpc
import grpc.aio

from tenure._api import wiring
from tenure._api.client_state import ClientState
from tenure._api.jobs.approvals import ApprovalRequest, list_approvals
from tenure._api.jobs.calls import JobCalls, resolve_actor
from tenure._base import durations, errors
from tenure._base.default_waits import LIMIT_WAIT_S
from tenure._base.durations import Seconds
from tenure._base.names import job_name, normalize_name
from tenure._base.runtime import forks, loop
from tenure._base.runtime.async_with import NeedsAsyncWith
from tenure._base.runtime.mailbox import for_callback
from tenure._base.values import EventKind, LeaseInfo, RecordInfo, TokenCheck, lease_info, record_info, token_check
from tenure._session.connection import addresses
from tenure._session.connection.connection import CALL_MAX, Connection, Options
from tenure._session.connection.session import CHECK, GET_LEASE, GET_RECORD, Kind, Timing
from tenure._session.connection.unary import iterate_pages
from tenure._session.leases.lease import Callback, Lease, LeaseContext
from tenure._session.records.attempts import current_owner
from tenure._session.records.dedup import (
    BeginResult,
    Classify,
    ErrorOutcome,
    OwnerLoss,
    Serializer,
)
from tenure._session.records.doubts import EffectInDoubt, list_doubts
from tenure._session.records.records import begin_record
from tenure._session.watching import Watch, check_on_outage, observe
from tenure.v1 import (
    approval_pb2,
    approval_pb2_grpc,
    dedup_pb2,
    dedup_pb2_grpc,
    job_pb2,
    lease_pb2,
    lease_pb2_grpc,
    session_pb2,
)

P = ParamSpec("P")
T = TypeVar("T")

TTL_DEFAULT_MS = 15_000
TIMEOUT_DEFAULT = 10.0
IN_FLIGHT_MAX = 1_000
RETIRE_REASON = "retired by a program"
PAGE_SIZE = 500
STALENESS_MIN = 1.0
STALENESS_MAX = 3_600.0
_SIDECAR_GRACE_MS = 1_000  # the sidecar's default for `disconnect_grace_ms`


class ConnectOptions(TypedDict, total=False):
    """The keyword arguments of `Agent`, `tenure.connect` and `tenure.connect_sync`."""

    tenant: str | None
    """The tenant. Defaults to the environment variable TENURE_TENANT, or else "default"."""
    agent: str | None
    """The agent name that operators see. Defaults to ``python-PID``."""
    version: str
    """The version of your program. Operators see it, and a job's ``selector`` can match it."""
    host: str | None
    """The host name that operators see. Defaults to the name of this machine."""
    labels: dict[str, str] | None
    """Labels that a job's ``selector`` can match. The client adds ``pid``."""
    ttl_ms: int
    """The session's TTL in milliseconds: how long its leases and runs can outlive a process that stops responding.

    From 500 to 3,600,000. Defaults to 15,000.
    """
    disconnect_grace_ms: int | None
    """How long the session outlives a broken connection, in milliseconds. From 0 to the TTL; defaults to 1,000."""
    keep_alive_ms: int | None
    """Milliseconds between session renewals, at most a third of the TTL. Defaults to that third, but at most 5,000."""
    cancel_margin_ms: int | None
    """How many milliseconds before ``safe_until`` a ``with`` block is cancelled, so that it can clean up.

    At most half of the TTL. Defaults to a fifth of the TTL, but at most 2,000.
    """
    connect_timeout: Seconds | None
    """Seconds to keep trying to reach a sidecar. Defaults to 10."""
    timeout: Seconds | None
    """The default timeout of each call, in seconds. Defaults to 10.

    Keyed triggers, retries of jobs, budgets and listings are each sent 16 at a time (budgets 64 on the session's
    stream), and the timeout of a waiting one restarts whenever another is answered.
    """
    in_flight_max: int
    """How many calls that do not wait are sent at once: 1 to 1,000, the default. Releases and outcomes get 24 more."""
    switch_staleness: Seconds
    """Stop runs and guarded blocks when the kill switch state is older than this many seconds (1 to 3,600).

    By default the state counts as unknown after 5 seconds, but work continues while the session is safe.
    """
    fail_open: bool
    """Continue work when the kill switch state is unknown, and log a warning each minute. Defaults to False."""
    credentials: grpc.ChannelCredentials | None
    """TLS credentials for a sidecar on another machine."""
    token: str | None
    """The access token of this client alone. Defaults to the environment variable TENURE_TOKEN."""
    insecure: bool
    """Allow an unencrypted connection to another machine. Defaults to False."""
    session: bool
    """Pass False for a client without a session, which can read and watch but cannot hold leases or run jobs."""


class IdempotentOptions(TypedDict, total=False):
    """The optional keyword arguments of `Agent.idempotent`."""

    payload: Callable[..., object] | None
    """Takes the call's arguments and returns the data that must be equal for one key, or RecordMismatch is raised.

    By default, these are the function and its inputs: the arguments, ``self`` and the captured variables, as for a
    `step`. To compare only the arguments, return a dict of them by name.
    """
    retention_ms: int | timedelta | None
    """How long the result is kept after the call, in milliseconds, at most 90 days. Defaults to 30 days."""
    on_owner_loss: OwnerLoss | None
    """The outcome of a crash, a timeout or a broken connection. "unknown", the default, leaves the key in doubt.

    Pass "retry" if the function may repeat. A crash, an exception or a returned HTTP error response then frees the key,
    and the caller gets that response as a value.
    """
    wait: Seconds | None
    """Seconds to wait for a running call with the same key before raising RecordInProgress. Defaults to 0."""
    serializer: Serializer | None
    """Stores the result. The default uses JSON, or pydantic for the function's return annotation."""
    final_errors: tuple[type[BaseException], ...]
    """Exception types that are stored, so that later calls raise RecordFailed. They come before all other rules."""
    classify: Classify | None
    """Takes an exception and returns "in_doubt", "not_done", or None for the default."""
    other_errors: ErrorOutcome | None
    """The outcome of an unrecognized exception. Defaults to "in_doubt".

    "not_done" frees the key without proof, also after a rejection, unless an HTTP error follows a write that may have
    succeeded. A returned HTTP error response is then not raised.
    """
    one_write: bool
    """States that the function makes only one write, so that a rejection frees the key. See `tenure.effect`."""
    timeout: Seconds | None


def connect(address: str | Sequence[str] | None = None, **options: Unpack[ConnectOptions]) -> Connecting:
    """Open a client: ``async with connect() as client``, or ``client = await connect()`` and close it yourself.

    The arguments are those of `Agent`. Raises ConnectError if no sidecar responds within ``connect_timeout``. Its
    reason is NOT_ENABLED_YET if the cluster is too old for this client. Without a session, calls raise it instead.
    """
    return Connecting(read_options(address, options), options.get("session", True))


def read_options(address: str | Sequence[str] | None, options: ConnectOptions, *, connects: bool = True) -> Options:
    unknown = sorted(options.keys() - ConnectOptions.__annotations__.keys())
    if unknown:
        known = ", ".join(ConnectOptions.__annotations__)
        raise TypeError(f"the client has no option {', '.join(unknown)}. Remove it. Connection options are: {known}")
    timeout = _timeout(options.get("timeout"), "timeout")
    connect_timeout = _timeout(options.get("connect_timeout"), "connect_timeout")
    in_flight_max = options.get("in_flight_max", IN_FLIGHT_MAX)
    if not 0 < in_flight_max <= IN_FLIGHT_MAX:
        raise ValueError(f"in_flight_max must be 1 to {IN_FLIGHT_MAX}, not {in_flight_max}")
    token = _access_token(options.get("token"))
    where = tuple(replace(each, token=token) for each in addresses.parse_addresses(address))
    credentials = options.get("credentials")
    addresses.require_protected(where, credentials, options.get("insecure", False))
    ttl_ms = options.get("ttl_ms", TTL_DEFAULT_MS)
    return Options(
        addresses=addresses.select_supported(where) if connects else where,
        credentials=credentials,
        tenant=normalize_name(options.get("tenant") or os.environ.get("TENURE_TENANT") or "default", "tenant"),
        info=_agent_info(options),
        timing=Timing.of(ttl_ms, options.get("keep_alive_ms"), options.get("cancel_margin_ms")),
        grace_ms=_grace_ms(ttl_ms, options.get("disconnect_grace_ms")),
        timeout=timeout,
        in_flight_max=in_flight_max,
        switch_staleness=_staleness(options.get("switch_staleness")),
        fail_open=options.get("fail_open", False),
        connect_timeout=connect_timeout,
    )


_LABELS_MAX = 16


def _agent_info(options: ConnectOptions) -> session_pb2.AgentInfo:
    agent = options.get("agent")
    host = options.get("host")
    labels = dict(options.get("labels") or {})
    if len(labels) < _LABELS_MAX:  # Operators tell the replicas on one host apart by this label.
        labels.setdefault("pid", str(os.getpid()))
    return session_pb2.AgentInfo(
        agent=agent if agent is not None else f"python-{os.getpid()}",
        version=options.get("version", ""),
        host=host if host is not None else socket.gethostname(),
        labels=labels,
    )


def _access_token(given: object) -> str | None:
    """Validate a token without showing it. One that is read from a file may end with a line break."""
    if given is None:
        return None
    if not isinstance(given, str) or not given.isascii() or not given.strip().isprintable():
        raise errors.InvalidArgument("token must be one line of ASCII text", facts={"field": "token"})
    return given.strip()


def _timeout(given: Seconds | None, name: str) -> float:
    if given is None:
        given = TIMEOUT_DEFAULT
    return min(durations.seconds(given, name, zero=False), CALL_MAX)


def _staleness(given: Seconds | None) -> float | None:
    """Validate ``switch_staleness`` and return it in seconds. Infinity means the maximum."""
    if given is None:
        return None
    staleness = durations.seconds(given, "switch_staleness")
    if staleness >= durations.LONGEST:
        return STALENESS_MAX
    if not STALENESS_MIN <= staleness <= STALENESS_MAX:
        raise ValueError(f"switch_staleness must be {STALENESS_MIN:g} to {STALENESS_MAX:g} seconds, not {staleness:g}")
    return staleness


def _grace_ms(ttl_ms: int, grace_ms: int | None) -> int | None:
    """Return the disconnect grace period to request, which never exceeds the TTL. None means the sidecar's default."""
    if grace_ms is None:
        return ttl_ms if ttl_ms < _SIDECAR_GRACE_MS else None
    if not 0 <= grace_ms <= ttl_ms:
        raise ValueError(f"disconnect_grace_ms must be 0 to ttl_ms ({ttl_ms}), not {grace_ms}")
    return grace_ms


class Connecting(NeedsAsyncWith):
    """The result of `connect`. Await it, or use it as an asynchronous context manager."""

    _written = "async with tenure.connect() as client"

    def __init__(self, options: Options, session: bool) -> None:
        self._options = options
        self._with_session = session
        self._client: Client | None = None

    def __await__(self) -> Generator[Any, None, Client]:
        return self._open().__await__()

    async def _open(self) -> Client:
        forks.mark_used()
        io_thread = loop.current()
        # `connect_sync` calls this on the I/O thread, for a caller that has no event loop.
        caller_loop = None if io_thread.is_current else asyncio.get_running_loop()
        return await io_thread.run_async(lambda: self._open_on_io_thread(caller_loop), undo=abandon)

    async def _open_on_io_thread(self, caller_loop: asyncio.AbstractEventLoop | None) -> Client:
        client = Client(Connection(self._options, caller_loop), self._with_session)
        if self._with_session:
            try:
                await client._connection.open(self._options.connect_timeout)
            except BaseException:
                await client._state.close()
                raise
        return client

    async def __aenter__(self) -> Client:
        self._client = await self._open()
        return self._client

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._client is not None:
            await self._client.close()


class Client(JobCalls):
    """An asynchronous client with one session at a sidecar. Create it with `tenure.connect`.

    Many tasks can share a client, even tasks of different event loops. `Agent` describes the arguments and errors that
    all calls have in common.
    """

    def __init__(self, connection: Connection, session: bool) -> None:
        self._state = ClientState(connection, session)
        self._connection = connection

    def limit(
        self, name: str, *, tokens: int = 0, wait: Seconds = LIMIT_WAIT_S, priority: int | None = None
    ) -> wiring.limits.Limit:
        """See `Agent.limit`."""
        return wiring.limits.limit_of(self._connection, name, tokens, wait, priority)

    # ---- lifecycle -----------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """See `Agent.close`."""
        if not self._connection.owner.is_current:
            return  # this is a forked child, and the client belongs to the parent
        task = asyncio.current_task()
        if task in self._state.leases.block_tasks:
            raise RuntimeError("close() was called inside a lease block of this client: exit the block first")
        if self._state.serving.runs_user_code(task):
            raise RuntimeError("close() was called inside a handler or a guard of this client: leave it first")
        closer = current_owner()
        await self._connection.io_thread.await_shielded(lambda: self._state.begin_close(closer))

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    @property
    def session_id(self) -> str:
        """The session's ID, or "" while there is no session. The ID changes when a lost session is replaced."""
        return self._connection.session.id

    @property
    def node_id(self) -> str:
        """The ID of the sidecar that the session is attached to, or "" while there is none."""
        return self._connection.node_id

    @property
    def tenant(self) -> str:
        return self._connection.options.tenant

    # ---- leases ------------------------------------------------------------------------------------------------

    def lease(
        self,
        name: str,
        *,
        wait: Seconds | None = 0.0,
        priority: int = 0,
        capacity: int = 1,
        lock_delay_ms: int | timedelta = 0,
        metadata: str = "",
        timeout: Seconds | None = None,
    ) -> LeaseContext:
        """See `Agent.lease`."""
        state = self._state
        acquire = functools.partial(state.acquire, name, wait, priority, capacity, lock_delay_ms, metadata, timeout)
        return LeaseContext(acquire, state.leases.block_tasks)

    async def acquire(
        self,
        name: str,
        *,
        wait: Seconds | None = 0.0,
        priority: int = 0,
        capacity: int = 1,
        lock_delay_ms: int | timedelta = 0,
        metadata: str = "",
        timeout: Seconds | None = None,
    ) -> Lease:
        """Acquire a lease like `Agent.lease`, for the caller to release. A cancelled call leaves no lease behind."""
        return Lease(await self._state.acquire(name, wait, priority, capacity, lock_delay_ms, metadata, timeout))

    def on_granted(self, callback: Callback) -> None:
        """Set the function or coroutine function to call with each `Lease` that is transferred to this session.

        Without a callback, a transferred lease is released immediately, because no code would ever release it.
        """
        mailbox = self._connection.io_thread.mailbox()
        self._state.leases.on_granted = for_callback(lambda state: callback(Lease(state)), mailbox)

    def on_session_lost(self, callback: Callable[[str], object]) -> None:
        """Set the function to call when a session is lost. The function receives the session's ID.

        The session's leases and runs are lost with it. The client opens a new session automatically.
        """
        self._connection.on_session_lost = for_callback(callback, self._connection.io_thread.mailbox())

    async def check(self, name: str, token: int, *, timeout: Seconds | None = None) -> TokenCheck:
        """Check whether a fencing token is current, with a linearizable read. The result is true if it is.

        The caller need not hold the lease, so a resource can use this to check the tokens that it receives.
        """
        request = lease_pb2.CheckLeaseRequest(tenant=self.tenant, name=normalize_name(name), token=token)
        return token_check(await self._read_lease(CHECK, request, timeout))

    async def revoke_lease(
        self, name: str, token: int, reason: str, *, actor: str | None = None, timeout: Seconds | None = None
    ) -> None:
        """Take a lease from its holder and grant it to the next waiter. The holder is notified immediately.

        ``token`` is the holder's fencing token, from `LeaseHeld` or `get_lease`. Raises StaleToken if that token is no
        longer current.
        """
        request = lease_pb2.ReleaseLeaseRequest(
            tenant=self.tenant,
            name=normalize_name(name),
            token=token,
            actor=resolve_actor(actor),
            reason=reason,
            request_id=uuid.uuid4().hex,
        )
        await self._ask(lease_pb2_grpc.LeaseServiceStub, request, timeout, read_only=False)

    async def get_lease(self, name: str, *, timeout: Seconds | None = None) -> LeaseInfo:
        """Return the state of a lease, with a linearizable read. A free lease has no holders and no waiters."""
        request = lease_pb2.GetLeaseRequest(tenant=self.tenant, name=normalize_name(name))
        response = await self._read_lease(GET_LEASE, request, timeout)
        return lease_info(response.lease, response.read.revision)

    async def retire_election(
        self, name: str, *, reason: str = RETIRE_REASON, actor: str | None = None, timeout: Seconds | None = None
    ) -> bool:
        """Forget an election and delete its checkpoint. Return True once it is gone, also if there was none.

        Return False while it has a candidate: a replica that has not removed the leader, or whose term has failed in
        the last 45 seconds. The call first waits up to ``timeout`` for this replica's own function to stop.
        """
        request = lease_pb2.RetireElectionRequest(name=normalize_name(name), **self._attribute(actor, reason))
        if self._state.campaigns_for(request.name):
            return False
        if not await self._state.leases.wait_until_unused(request.name, self._state.timeout(timeout)):
            return False
        try:
            await self._ask(lease_pb2_grpc.LeaseServiceStub, request, timeout, read_only=False)
        except errors.Definite as error:
            if error.reason not in ("ELECTION_NOT_FOUND", "ELECTION_IN_USE"):
                raise
            return error.reason == "ELECTION_NOT_FOUND"
        return True

    async def _read_lease(self, kind: Kind[Any, Any], request: Any, timeout: Seconds | None) -> Any:
        """Send a read over the session's stream, or as a unary call if the client has no session."""
        if self._state.with_session:
            return await self._connection.call(kind, lambda: request, timeout=self._state.timeout(timeout))
        return await self._ask(lease_pb2_grpc.LeaseServiceStub, request, timeout)

    async def list_leases(
        self, prefix: str = "", *, page_size: int = PAGE_SIZE, timeout: Seconds | None = None
    ) -> AsyncIterator[LeaseInfo]:
        """Yield the leases whose names start with ``prefix``, sorted by name. ``timeout`` applies to each page."""
        seconds = self._state.timeout(timeout)
        prefix = normalize_name(prefix, "prefix")
        request = lease_pb2.ListLeasesRequest(tenant=self.tenant, prefix=prefix, page_size=page_size)
        async for page in iterate_pages(self._connection, lease_pb2_grpc.LeaseServiceStub, request, seconds):
            for lease in page.leases:
                yield lease_info(lease, page.read.revision)

    # ---- the change stream -------------------------------------------------------------------------------------

    def watch(
        self,
        from_revision: int = 0,
        *,
        kinds: Iterable[EventKind] = (),
        subject_prefix: str = "",
        all_tenants: bool = False,
    ) -> Watch:
        """Stream events indefinitely: ``async for event in client.watch()``.

        The stream starts at ``from_revision``, where 0 means now. ``kinds`` (default: all) and ``subject_prefix``
        filter the events. ``all_tenants`` includes the events of other tenants.

        The stream resumes without a gap if the connection is lost, the client moves to another sidecar, or the sidecar
        disconnects a slow reader. Raises Compacted if the next event is gone: the cluster keeps the last 10,000.
        """
        self._connection.check_usable()
        tenant = "" if all_tenants else self.tenant
        return Watch(self._connection, tenant, from_revision, tuple(kind.value for kind in kinds), subject_prefix)

    def observe(self, name: str, *, on_outage: Literal["retry", "raise"] = "retry") -> AsyncIterator[LeaseInfo]:
        """Like `Agent.observe`, but wait through an outage by default."""
        check_on_outage(on_outage)
        self._connection.check_usable()
        return self._connection.io_thread.iterate(
            lambda: observe(self._connection, self.tenant, normalize_name(name), on_outage, self._state.leases.waits)
        )

    # ---- idempotency keys ----------------------------------------------------------------------------------------

    async def begin(
        self,
        key: str,
        payload: object = None,
        *,
        fingerprint: bytes | None = None,
        exclude: Iterable[str] = (),
        retention_ms: int | timedelta | None = None,
        on_owner_loss: OwnerLoss = "unknown",
        wait: Seconds | None = 0.0,
        fence: Lease | None = None,
        timeout: Seconds | None = None,
    ) -> BeginResult:
        """Begin an attempt at an idempotency key.

        Returns an `Attempt` if the caller should do the work and then complete or fail the attempt. Otherwise returns
        the state of the key: `InProgress`, `Completed`, `Failed` or `UnknownOutcome`. If this client serves a run,
        a key from its `Run.key` counts as an effect, so the occurrence is held if a later attempt skips it.

        * ``payload``: the request that the key stands for, without the fields named in ``exclude``. Pass
          ``fingerprint`` instead if you compute the hash yourself. Reusing a key for another payload raises
          RecordMismatch.
        * ``retention_ms``: how long the outcome is kept, at most 90 days. Defaults to 30 days.
        * ``on_owner_loss``: the outcome if the session ends during the attempt. "unknown" leaves the effect in doubt
          until `settle_effect` or an operator records whether it happened. Pass "retry" if the work may repeat.
        * ``wait``: seconds to wait for the outcome of an attempt that is already running.
        * ``fence``: a lease that must still be held when the attempt begins and when it completes.
        """
        self._state.need_session()
        return await begin_record(
            self._connection,
            key,
            payload,
            fingerprint=fingerprint,
            exclude=exclude,
            retention_ms=retention_ms,
            on_owner_loss=on_owner_loss,
            wait=wait,
            fence=fence,
            timeout=timeout,
            admit=functools.partial(wiring.admit_key, copy_context()),
        )

    async def get_record(self, key: str, *, timeout: Seconds | None = None) -> RecordInfo:
        """Return the record of an idempotency key, with a linearizable read. Raises NotFound if there is none."""
        self._state.need_session()
        request = dedup_pb2.GetRecordRequest(tenant=self.tenant, key=normalize_name(key, "key"))
        response = await self._connection.call(GET_RECORD, lambda: request, timeout=self._state.timeout(timeout))
        return record_info(response.record)

    async def effects_in_doubt(self, job: str | None = None, *, timeout: Seconds | None = None) -> list[EffectInDoubt]:
        """Return the tenant's effects that may or may not have happened, or those of a job or a pattern."""
        name = None if job is None else job_name(job, self.tenant)
        return await list_doubts(self._connection, self.tenant, name, self._state.timeout(timeout))

    async def settle_effect(
        self,
        effect: EffectInDoubt,
        *,
        happened: bool,
        reason: str,
        result: object = None,
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> None:
        """Record the real outcome of an effect that is in doubt. This needs the operator role.

        If the effect happened, later calls of the effect return ``result``, and its changes to an argument or a loop's
        state are lost. If it did not, the next call runs the effect again. For a hold of identical calls, both answers
        merge them. An occurrence that is held for review continues once none of its effects is in doubt.
        """
        # Reject values such as None, so that an unknown outcome is not recorded as "did not happen".
        if not isinstance(happened, bool):
            raise errors.InvalidArgument(
                f"happened must be True or False, not {happened!r}", facts={"field": "happened"}
            )
        if result is not None and not happened:
            raise errors.InvalidArgument("an effect that did not happen has no result", facts={"field": "result"})
        if result is not None:
            await wiring.load_in_thread("codec")
        request = dedup_pb2.ResolveRecordRequest(
            tenant=self.tenant,
            key=effect.key,
            attempt=effect.attempt,
            resolution=dedup_pb2.RESOLUTION_COMPLETED if happened else dedup_pb2.RESOLUTION_RETRY,
            result=b"" if result is None else wiring.codec.encode(result),
            actor=resolve_actor(actor),
            reason=reason,
            request_id=uuid.uuid4().hex,
        )
        await self._ask(dedup_pb2_grpc.DedupServiceStub, request, timeout, read_only=False)

    async def list_approvals(self, job: str | None = None, *, timeout: Seconds | None = None) -> list[ApprovalRequest]:
        """Return the open approval requests of the tenant or of one job, earliest deadline first.

        A ``job`` that contains ``*`` is a shell-style pattern.
        """
        name = "" if job is None else job_name(job, self.tenant)
        return await list_approvals(self._connection, self.tenant, name, self._state.timeout(timeout))

    async def decide_approval(
        self,
        request: ApprovalRequest | str,
        *,
        approve: bool,
        reason: str = "",
        actor: str | None = None,
        timeout: Seconds | None = None,
    ) -> None:
        """Approve or reject a request, or the one with this ID. This needs the operator role.

        Raises NotFound if the request was already decided, has expired or was withdrawn.
        """
        if not isinstance(approve, bool):  # A form's text "false" must not approve anything.
            raise errors.InvalidArgument(f"approve must be True or False, not {approve!r}", facts={"field": "approve"})
        decision = approval_pb2.DecideApprovalRequest(
            tenant=self.tenant,
            approval_id=request if isinstance(request, str) else request.id,
            decision=job_pb2.DECISION_APPROVE if approve else job_pb2.DECISION_REJECT,
            actor=resolve_actor(actor),
            reason=reason,
            request_id=uuid.uuid4().hex,
        )
        await self._ask(approval_pb2_grpc.ApprovalServiceStub, decision, timeout, read_only=False)

    def idempotent(self, *, key: Callable[..., str], **options: Unpack[IdempotentOptions]) -> _Decorator:
        """Decorate a function, with the arguments of `Agent.idempotent`.

        A plain function runs in a thread, and must be awaited too.
        """
        return _Decorator(wiring.idempotent.Idempotency(key, self._state.agent_name, **options), self.begin)


def state_of(client: Client) -> ClientState:
    return client._state


def abandon(client: Client) -> None:
    """Close a client that was opened but never reached its caller."""
    client._state.begin_close()


class _Decorator:
    def __init__(
        self, idempotency: wiring.idempotent.Idempotency, begin: Callable[..., Awaitable[BeginResult]]
    ) -> None:
        self._idempotency = idempotency
        self._begin = begin

    @overload
    def __call__(self, function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]: ...
    @overload
    def __call__(self, function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]: ...
    def __call__(self, function: Callable[P, Any]) -> Callable[P, Coroutine[Any, Any, Any]]:
        return self._idempotency.decorate(self._begin, function)
