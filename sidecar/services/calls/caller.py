"""Admission of calls: builds the ``Caller``, which identifies the client, the operation and the tenant.

Rules:
1. ``Admission.admit`` creates every ``Caller`` and calls ``Admission.check`` before the operation runs. This applies to
   unary calls, stream operations, watches, health checks and reflection. ``test_caller.py`` covers each kind.
2. Admission resolves and validates the tenant. Operations use ``caller.tenant``, never the request's tenant field.
3. Admission normalizes the Unicode form of the names in the request (unicode.py).
4. Admission rejects a request that has a field unknown to this sidecar.
5. A caller's rights depend on its listener (authentication.py) and on the role that the operation needs (roles.py).
   Some uses of a field need a higher role (authority.py).
"""

from __future__ import annotations

import inspect
import itertools
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypedDict, TypeVar

import msgspec
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.message import Message
from tenure._base.credentials import CALL_KEY
from tenure.v1._call_classes import METHOD_CLASSES

from sidecar.core.coordination.sessions import Session
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.commands import RequestKey
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import Reason
from sidecar.observability.overload import Source
from sidecar.services.calls import fields as check
from sidecar.services.calls.access import authority, roles
from sidecar.services.calls.errors import ApiError, Problem, problem, rejection
from sidecar.services.calls.message_memory import MessageMemory
from sidecar.services.calls.open_calls import OpenCalls
from sidecar.services.calls.unicode import NameNormalizer, names_in
from sidecar.services.calls.unknown_fields import ITEMS_MAX, reject_unknown_fields
from sidecar.text.short_keys import hide_key

log = logging.getLogger("tenure.audit")

_PROCESS_PREFIX = secrets.token_hex(16)
_NUMBERS = itertools.count()

F = TypeVar("F", bound=Callable[..., Any])

# A callback that receives the response or the error. It is called exactly once, on the event loop.
Answer = Callable[[Message | ApiError], None]


class Attribution(TypedDict):
    actor: str
    reason: str


class RunHolder(TypedDict):
    tenant: str
    session: str
    run: str
    token: int


class Access(msgspec.Struct, frozen=True):
    """A caller's role in one tenant, or in all tenants if ``tenant`` is empty.

    ``identity`` is the authenticated name that the audit log records. ``from_link`` is true for the access token of a
    dashboard link.
    """

    identity: str
    role: Role
    tenant: str = ""
    from_link: bool = False


class Peer(msgspec.Struct, frozen=True):
    """The client at the other end of a connection.

    ``address`` is ``unix:`` plus the node id for a socket, or ``ipv4:`` or ``ipv6:`` plus host and port.

    ``token`` is the hash of the client's access token, whose rights override ``access``. The token is looked up on
    every call, because it can be revoked while a stream is open.

    ``socket_id`` identifies the socket file that accepted the connection, and is empty for TCP. ``relayed`` is true for
    a relay.
    """

    address: str
    access: Access
    token: bytes = b""
    socket_id: str = ""
    relayed: bool = False
    tool: str = ""  # the command line or the dashboard, if a person is calling (lanes.py)


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """The context of one admitted call.

    * ``operation`` is the method name in the .proto file. Operations on a stream use the same names.
    * ``timeout_ms`` is the time left until the call's deadline.
    * ``tenant`` is the tenant that the call addresses, or empty for the fleet.
    * ``tenants`` lists the tenants that the call may touch. If each item of the request names its own tenant, the list
      has one entry per item. If an empty tenant means "all", the list has every tenant that the caller may see.
    * ``needs`` is the required role. If ``everywhere`` is set, the caller needs that role in all tenants.
    * ``key_salt`` returns the secret with which a tenant's keys are hidden.
    * ``session`` and ``sequence`` are set for stream operations, where they replace the session id and request id.
    * ``given_up`` means that the agent has cancelled the operation, and resends it only to have the sidecar undo it.
    """

    operation: str
    peer: Peer
    timeout_ms: int
    tenant: str
    tenants: tuple[str, ...]
    needs: Role
    key_salt: Callable[[str], str]
    everywhere: bool = False
    session: str = ""
    sequence: int = 0
    acknowledged: int = 0
    given_up: bool = False

    @property
    def source(self) -> Source:
        """The queue in which this call waits for its turn."""
        if self.session:
            return Source(self.tenant, self.session)
        place = f"{self.peer.address} ({self.peer.tool})" if self.peer.tool else self.peer.address
        return Source(self.tenant, "", self.operation, f"{self.peer.access.identity} at {place}")

    def within(self, timeout_ms: int) -> Caller:
        """Return a copy of this caller with a different timeout."""
        return msgspec.structs.replace(self, timeout_ms=timeout_ms)

    def actor_of(self, stated: str, default: str = "") -> str:
        """Validate and return the actor name from the request. The audit log records it next to the identity.

        A blank name is rejected unless ``default`` is given.
        """
        if default and not stated.strip():
            return default
        return check.required_text(stated, "actor", field_bounds.ACTOR_BYTES_MAX)

    def attribution(self, request: Any, *, needs_reason: bool = True) -> Attribution:
        """Validate and return who a request says is making a change, and why."""
        actor = self.actor_of(request.actor)
        check_reason = check.required_text if needs_reason else check.text
        return {"actor": actor, "reason": check_reason(request.reason, "reason", field_bounds.REASON_BYTES_MAX)}

    def as_holder(self, request: Any) -> RunHolder:
        """Validate and return the fields with which a request proves that it comes from a run's holder."""
        session = self.session_of(request.session_id)
        run = check.run_id(request.run_id)
        return {"tenant": self.tenant, "session": session, "run": run, "token": check.token(request.token)}

    @property
    def is_viewer(self) -> bool:
        """True if the caller is at most a viewer. Viewers see payloads, results and errors only in redacted form."""
        return self.peer.access.role <= Role.VIEWER

    def hide_key(self, key: str, tenant: str = "") -> str:
        """Return a key as viewers and logs show it. ``tenant`` defaults to that of the call."""
        return hide_key(key, self.key_salt(tenant or self.tenant))

    def check_lookup(self, key: str) -> None:
        """Reject a viewer's search for the key of a step or an effect, which would confirm its guessed arguments."""
        if CALL_KEY.search(key):
            self.need(Role.AGENT, "to look up the key of a step or an effect")

    def author(self, about: str) -> Author:
        """Return the author of a change for the audit log, based on the caller's authenticated identity.

        The request's ``actor`` field does not affect the result.
        """
        access = self.peer.access
        return Author(access.identity, access.role, self.peer.address, self.operation, about)

    def session_of(self, stated: str) -> str:
        """Return the id of the calling session, from the stream or the request. Reject a call that has none."""
        if not self.session:  # a unary call
            return check.session_id(stated)
        if stated in ("", self.session):
            return self.session
        check.session_id(stated)  # A malformed id gets its own error.
        message = f"the stream carries session {self.session}; leave the field empty"
        raise problem(Problem.FIELD_INVALID, message, field="session_id", value=stated)

    def session_or_operator(self, stated: str) -> str:
        """Return the id of the calling session, or "" for an operator's unary call without a session."""
        return self.session_of(stated) if stated or self.session else ""

    def need(self, role: Role, what: str = "") -> None:
        """Reject the caller if its role is below ``role``.

        ``what`` describes the action that needs the role, for operations that need it only in some cases.
        """
        if self.peer.access.role < role:
            raise _insufficient_role(self.peer, self.operation, role, what)

    def key(self, request_id: str) -> RequestKey:
        """Return the key that deduplicates this request.

        A unary call without a request id gets a generated id. The client cannot retry such a call safely, but the
        proposer's own retries still apply it only once.
        """
        if self.session:
            return RequestKey(self.tenant, self.session, "", self.sequence, self.acknowledged)
        return RequestKey(self.tenant, "", check.request_id(request_id) or generate_name())


def allows_empty_tenant(serve: F) -> F:
    """Mark an operation that accepts an empty tenant, meaning the fleet or all tenants. Other operations reject it."""
    serve.__dict__["allows_empty_tenant"] = True
    return serve


def undoable(serve: F) -> F:
    """Mark an operation that grants something, such as a lease.

    If the response of such an operation cannot be sent, the operation is cancelled, which undoes the grant.
    """
    serve.__dict__["undoable"] = True
    return serve


class Operation:
    """An RPC method together with the function that serves it."""

    def __init__(self, method: MethodDescriptor, serve: Callable[..., Any], request: Descriptor | None = None) -> None:
        """Describe a method. For a stream, ``request`` is the type of the message that names the stream's tenant."""
        self.method = method
        self.name = method.name
        self.serve = serve
        self.is_coroutine = inspect.iscoroutinefunction(serve)
        # Decorators of the serving method set these two attributes.
        self.undoable = hasattr(serve, "undoable")
        self.allows_empty_tenant = hasattr(serve, "allows_empty_tenant")
        self.ours = method.containing_service.file.package == "tenure.v1"
        self.needs = roles.NEEDED.get(roles.name_of(method))
        self.needs_for_fleet = roles.FLEET.get(roles.name_of(method))
        self.rules = authority.rules_for(method.name) if self.ours else ()
        self.creates_credential = roles.name_of(method) in roles.CREATES_CREDENTIAL
        # ``strict`` rejects requests that have unknown fields. It is off for the standard gRPC services. It is also off
        # for the first (attach) message of a stream, so that a newer client can attach to an older sidecar.
        self.strict = self.ours and request is None
        fields = (request or method.input_type).fields
        self.changes = any(field.name == "request_id" for field in fields)
        self.call_class = METHOD_CLASSES.get(method.name) if self.ours else None
        self.ends_work = self.call_class in ("stop", "ending")
        self.acts_as_session = self.needs is Role.AGENT and any(field.name == "session_id" for field in fields)
        self.names_tenant = any(field.name == "tenant" for field in fields)
        # The fields that hold names to normalize (rule 3).
        self.names = tuple(names_in(method.containing_service.name, method.input_type)) if self.strict else ()
        # The list field whose items each name their own tenant, or "".
        self.names_by_item = next((field.name for field in fields if _has_tenant(field.message_type)), "")


def _has_tenant(item: Descriptor | None) -> bool:
    return item is not None and "tenant" in item.fields_by_name


class Admission:
    """Authorizes and validates every call to this sidecar before its operation runs."""

    def __init__(
        self,
        tenants: Sequence[str],
        normalizer: NameNormalizer,
        find_access: Callable[[bytes], Access | None] = lambda _: None,
        check_available: Callable[[Operation, Peer], None] = lambda operation, peer: None,
        catch_up: Callable[[], Awaitable[None]] | None = None,
        find_session: Callable[[str], Session | None] = lambda _: None,
        *,
        rpcs_max: int,
        key_salt: Callable[[str], str],
    ) -> None:
        """Set up admission. ``find_access`` returns the rights of the valid access token with a given hash, or None.

        ``check_available`` raises ApiError if this node cannot serve a call in its current state. ``catch_up``
        returns once this node knows all access tokens that were created before it was called.
        """
        self._check_available = check_available
        self._catch_up = catch_up
        self._find_session = find_session
        self.open_calls = OpenCalls(rpcs_max)
        self.memory = MessageMemory()
        self._tenants = tuple(tenants)
        self._normalizer = normalizer
        self._find_access = find_access
        self._key_salt = key_salt

    def check(self, caller: Caller) -> None:
        """Raise ApiError if the caller may not make this call. Every call passes through this check."""
        caller.need(caller.needs)
        if caller.everywhere and caller.peer.access.tenant:
            raise _not_allowed(caller.peer, caller.operation, "concerns all tenants", caller.needs)

    async def wait_for_token(self, peer: Peer) -> None:
        """Let this node catch up if it does not know the peer's access token, which may have just been created.

        Call this before ``admit``. Raise ApiError if the node cannot tell whether it is up to date.
        """
        if peer.token and self._catch_up is not None and self._find_access(peer.token) is None:
            try:
                await self._catch_up()
            except ApiError:
                # The failure does not matter if the token has arrived meanwhile.
                if self._find_access(peer.token) is None:
                    raise

    def admit(
        self,
        operation: Operation,
        request: Any,
        peer: Peer,
        timeout_ms: int,
        tenant: str = "",
        session: str = "",
        sequence: int = 0,
        acknowledged: int = 0,
    ) -> Caller:
        """Authorize and validate a call and return its ``Caller``. Raise ApiError if the call is rejected.

        For a stream operation, ``tenant`` and the parameters after it come from the stream.
        """
        self._check_available(operation, peer)
        if peer.token:
            peer = self._with_token(peer)
        needs = operation.needs
        if needs is None:
            raise _not_allowed(peer, operation.name, "is not available to any role")
        if peer.access.role < needs:  # checked first, so that errors reveal nothing about tenants
            raise _insufficient_role(peer, operation.name, needs)
        if operation.creates_credential and peer.access.from_link:
            raise _reject_dashboard_link(peer, operation.name)
        if operation.strict:
            reject_unknown_fields(request)

        # By default, a call covers every tenant that the caller may see. The request can name fewer.
        confined_to = peer.access.tenant
        tenants = self._tenants
        if confined_to:
            tenants = (confined_to,) if confined_to in tenants else ()
        needs_role_everywhere = needs is Role.ADMIN
        if operation.names_tenant:
            stated = request.tenant
            is_for_one_tenant = stated or tenant or not operation.allows_empty_tenant
            if is_for_one_tenant:
                tenant = self._resolve_tenant(operation, peer, stated, tenant)
                tenants = (tenant,)
            elif operation.needs_for_fleet is not None:  # For this operation, an empty tenant means the fleet.
                needs = operation.needs_for_fleet
                needs_role_everywhere = True
        elif operation.names_by_item:
            tenants = self._resolve_item_tenants(operation, peer, request, stream_tenant=tenant)
            if tenants and not tenant:
                tenant = tenants[0]
        if operation.names:
            self._normalizer.normalize(request, tenant, operation.names)

        caller = Caller(
            operation=operation.name,
            peer=peer,
            timeout_ms=timeout_ms,
            tenant=tenant,
            tenants=tenants,
            needs=needs,
            key_salt=self._key_salt,
            everywhere=needs_role_everywhere,
            session=session,
            sequence=sequence,
            acknowledged=acknowledged,
        )
        self.check(caller)
        # Some uses of a field need an operator (rule 5).
        for rule in operation.rules:
            if rule.applies(request, session):
                caller.need(Role.OPERATOR, rule.action)
        if operation.acts_as_session and peer.access.role < Role.OPERATOR:
            self._check_session(operation, caller, request.session_id)
        return caller

    def _check_session(self, operation: Operation, caller: Caller, session: str) -> None:
        """Reject an agent that names an operator's session."""
        row = self._find_session(session)
        if row is None or not row.of_operator or row.tenant != caller.tenant:
            return
        is_stream_attach = operation.method.client_streaming
        if is_stream_attach:
            # The client may have opened the session before its role was lowered. After SESSION_NOT_FOUND, it opens a
            # new session.
            message = f"session {session} was opened by an operator, so an agent cannot resume it: open a new session"
            raise rejection(Reason.SESSION_NOT_FOUND, message, session_id=session)
        caller.need(Role.OPERATOR, "to use a session that an operator opened")

    def recheck(self, peer: Peer) -> None:
        """Raise ApiError if the peer's access token has expired or been revoked since the call was admitted."""
        if peer.token:
            self._with_token(peer)

    def _with_token(self, peer: Peer) -> Peer:
        """Return the peer with the rights of its access token. Raise ApiError if the token is not valid."""
        access = self._find_access(peer.token)
        if access is None:
            raise problem(Problem.TOKEN_INVALID, "the token is not valid: it is unknown, expired or revoked")
        return msgspec.structs.replace(peer, access=access)

    def _resolve_item_tenants(
        self, operation: Operation, peer: Peer, request: Any, stream_tenant: str
    ) -> tuple[str, ...]:
        """Return the tenant of each item, for a request whose items name their own tenants."""
        field = operation.names_by_item
        items = getattr(request, field)[:ITEMS_MAX]  # The operation itself rejects a longer list.
        return tuple(
            self._resolve_tenant(operation, peer, item.tenant, stream_tenant, f"{field}[{index}].tenant")
            for index, item in enumerate(items)
        )

    def _resolve_tenant(
        self, operation: Operation, peer: Peer, stated: str, stream_tenant: str, field: str = "tenant"
    ) -> str:
        """Return the tenant that a request addresses: the stream's, or else the stated one.

        Raise ApiError if the stated tenant is forbidden for the peer, is unknown, or differs from the stream's.
        """
        if stream_tenant and stated in ("", stream_tenant):
            return stream_tenant
        confined_to = peer.access.tenant
        if confined_to and stated not in ("", confined_to):
            # A nonexistent tenant gets the same error, so the caller cannot discover which tenants exist.
            message = f"{peer.access.identity} may act for tenant {confined_to} only, not for {stated!r}"
            raise reject_caller(peer, operation.name, message, field=field, value=stated, tenant=confined_to)
        known = check.tenant(stated, self._tenants, field)
        if stream_tenant:
            message = f"the stream belongs to tenant {stream_tenant}; leave the field empty"
            raise problem(Problem.FIELD_INVALID, message, field=field, value=stated)
        return known


def _reject_dashboard_link(peer: Peer, operation: str) -> ApiError:
    message = (
        f"{peer.access.identity} belongs to a dashboard link, which cannot create access tokens or approval "
        "links; use the operator socket, a certificate or another access token"
    )
    return reject_caller(peer, operation, message)


def _insufficient_role(peer: Peer, operation: str, needs: Role, what: str = "") -> ApiError:
    why = f"needs the role {needs.name.lower()}"
    return _not_allowed(peer, operation, f"{why} {what}" if what else why, needs)


def _not_allowed(peer: Peer, operation: str, why: str, needs: Role = Role.NOBODY) -> ApiError:
    access = peer.access
    role = access.role.name.lower()
    where = f" in tenant {access.tenant}" if access.tenant else ""
    message = f"{operation} {why}, and {access.identity} has the role {role}{where}"
    return reject_caller(peer, operation, message, role=role, tenant=access.tenant, needs=needs.name.lower())


def reject_caller(peer: Peer, operation: str, message: str, **facts: Any) -> ApiError:
    """Return a NOT_ALLOWED error and log a warning, because the caller may be probing its permissions."""
    who = {"identity": peer.access.identity, "address": peer.address, "call": operation}
    log.warning(f"rejected {peer.access.identity}", extra={"facts": who | {"reason": message}})
    return problem(Problem.NOT_ALLOWED, message, **facts)


def generate_name() -> str:
    """Return a unique name: a random per-process prefix plus a counter.

    A counter is used because fetching random bytes for each name would take about as long as serving a request.
    """
    return f"{_PROCESS_PREFIX}{next(_NUMBERS):x}"


def build_or_error(make: Callable[[Any], Message], value: object) -> Message | ApiError:
    """Return ``make(value)``, or the ApiError that it raises."""
    try:
        return make(value)
    except ApiError as error:
        return error
