"""Every call passes the entrance before its operation runs, however it comes. What is not let in has done nothing."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import grpc
import pytest
import pytest_asyncio
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from tenure.v1 import lease_pb2, lease_pb2_grpc, session_pb2

from sidecar.config.settings import Settings
from sidecar.dev.ports import free_ports
from sidecar.host.version import VERSION
from sidecar.server.process import Sidecar
from sidecar.services.calls.caller import Admission, Caller
from sidecar.services.calls.errors import ApiError, Problem, problem
from sidecar.services.registration import API
from sidecar.tls.issue import write_certificates
from tests.services.api import DEADLINE_S, Agent, Code, Refusal, agent, refused
from tests.services.asked import asked
from tests.services.cluster import Cluster, Stubs
from tests.services.work import definition
from tests.support.waiting import eventually

Methods: TypeAlias = "dict[str, grpc.RpcMethodHandler[Any, Any]]"


class Asked:
    """Takes the place of ``Admission.check``: notes who came, and turns everybody away but those that are let in."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *let_in: str) -> None:
        self.callers: list[Caller] = []
        self._let_in = let_in
        monkeypatch.setattr(Admission, "check", lambda _, caller: self._check(caller))

    def _check(self, caller: Caller) -> None:
        self.callers.append(caller)
        if caller.operation not in self._let_in:
            raise problem(Problem.TENANT_INVALID, "turned away")


@pytest_asyncio.fixture
async def registered(monkeypatch: pytest.MonkeyPatch) -> Methods:
    """By path, whatever any gRPC server of this process is given to serve."""
    found: Methods = {}
    server: Any = type(grpc.aio.server())
    add_generic = server.add_generic_rpc_handlers
    add_registered = server.add_registered_method_handlers

    def generic(self: Any, handlers: Any) -> None:
        for handler in handlers:
            found.update(handler._method_handlers)
        add_generic(self, handlers)

    def by_name(self: Any, service: str, handlers: Methods) -> None:
        found.update({f"/{service}/{name}": handler for name, handler in handlers.items()})
        add_registered(self, service, handlers)

    monkeypatch.setattr(server, "add_generic_rpc_handlers", generic)
    monkeypatch.setattr(server, "add_registered_method_handlers", by_name)
    return found


@contextlib.asynccontextmanager
async def serving(**changes: Any) -> AsyncIterator[tuple[Sidecar, Path]]:
    """A sidecar as ``tenure serve`` puts it together, and its folder, which has the socket."""
    with tempfile.TemporaryDirectory(prefix="t-") as made:
        folder = Path(made)
        values: dict[str, Any] = {
            "node_id": "n1",
            "cluster_id": "c1",
            "peers": {"n1": f"127.0.0.1:{free_ports(1)[0]}"},
            "data_dir": folder / "n1",
            "socket": str(folder / "t.sock"),
            "http_listen": "",
            "bootstrap": True,
            **changes,
        }
        sidecar = Sidecar(Settings(**values))
        try:
            await sidecar.start()
            await eventually(lambda: not sidecar.runtime.ready())
            yield sidecar, folder
        finally:
            await sidecar.stop()


def request_for(path: str) -> Message | None:
    """The least that says for whom a call is; None for a method that no .proto has."""
    service, method = path.strip("/").split("/")
    try:
        kind = descriptor_pool.Default().FindServiceByName(service).methods_by_name[method].input_type
    except KeyError:
        return None
    if kind.name == "ConnectRequest":
        attach = session_pb2.Attach(tenant="default", open=session_pb2.OpenSessionRequest())
        return session_pb2.ConnectRequest(attach=attach)
    message: Message = addressed(kind)
    return message


def addressed(kind: Descriptor, tenant: str = "default") -> Any:
    """An empty message to that tenant."""
    message: Any = GetMessageClass(kind)()
    if "tenant" in kind.fields_by_name:
        message.tenant = tenant
    for field in kind.fields:
        if field.is_repeated and field.message_type and "tenant" in field.message_type.fields_by_name:
            getattr(message, field.name).add(tenant=tenant)
    return message


async def call(channel: grpc.aio.Channel, path: str, handler: grpc.RpcMethodHandler[Any, Any]) -> Refusal | None:
    """How a call ends that any answer ends, too: None when it was answered."""
    request = request_for(path)
    data = request.SerializeToString() if request is not None else b""
    try:
        if handler.request_streaming:
            stream: Any = channel.stream_stream(path)(timeout=DEADLINE_S)
            await stream.write(data)
            await stream.read()
            await stream
        else:
            ask: Any = channel.unary_stream(path)
            answers = ask(data, timeout=DEADLINE_S)
            await answers.read()
            answers.cancel()
    except grpc.aio.AioRpcError as error:
        return Refusal(error)
    return None


async def unseen(channel: grpc.aio.Channel, methods: Methods, seen: Asked) -> list[str]:
    """The methods that run without asking, or although they were turned away."""
    found = []
    for path, handler in methods.items():
        seen.callers.clear()
        refusal = await call(channel, path, handler)
        came = [caller.operation for caller in seen.callers]
        if came != [path.rpartition("/")[2]] or refusal is None or refusal.message != "turned away":
            found.append(path)
    return found


@pytest.mark.gate
async def test_no_method_bypasses_authorization(registered: Methods, monkeypatch: pytest.MonkeyPatch) -> None:
    """This covers all methods that ``tenure serve`` registers, including health and reflection."""
    async with serving() as (sidecar, folder), grpc.aio.insecure_channel(f"unix:{folder / 't.sock'}") as channel:
        seen = Asked(monkeypatch)
        revision = sidecar.runtime.proposer.machine.revision
        assert len(registered) > 50
        assert await unseen(channel, registered, seen) == []
        assert sidecar.runtime.proposer.machine.revision == revision, "who was turned away has changed something"


async def test_manually_registered_method_is_detected(registered: Methods, monkeypatch: pytest.MonkeyPatch) -> None:
    class ByHand(lease_pb2_grpc.LeaseServiceServicer):
        async def GetLease(self, request: Any, context: Any) -> lease_pb2.GetLeaseResponse:
            return lease_pb2.GetLeaseResponse()

    server = grpc.aio.server()
    by_hand: Any = ByHand  # the stubs want all methods
    lease_pb2_grpc.add_LeaseServiceServicer_to_server(by_hand(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            assert "/tenure.v1.LeaseService/GetLease" in await unseen(channel, registered, Asked(monkeypatch))
    finally:
        await server.stop(0)


async def test_no_stream_operation_bypasses_authorization(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has one name, on a stream or not."""
    seen = Asked(monkeypatch, "Connect")
    stubs = cluster.stubs()
    machine = cluster[0].runtime.proposer.machine
    by_request = {method.input_type: method.name for service in cluster[0].api.services for method in service.methods}
    async with agent(stubs) as one:
        revision = machine.revision
        bodies = session_pb2.Operation.DESCRIPTOR.oneofs_by_name["body"].fields
        for number, body in enumerate(bodies, 1):
            assert body.message_type is not None
            seen.callers.clear()
            operation: dict[str, Any] = {body.name: GetMessageClass(body.message_type)()}
            result = await one.do(number, **operation)
            (caller,) = seen.callers
            assert (caller.operation, caller.tenant) == (by_request[body.message_type], "default")
            assert (caller.session, caller.sequence) == (one.session, number)
            assert result.error.message == "turned away"
        assert machine.revision == revision


async def test_caller_is_identified_by_socket_address_or_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    """The socket, an address, or the name in a certificate: for a call, a stream and what the stream carries."""
    seen = Asked(monkeypatch, "Connect", "OpenSession", "GetLease")
    with tempfile.TemporaryDirectory(prefix="t-") as made:
        authority, issued = write_certificates(Path(made), "c1", {"n1": ["127.0.0.1"]})
        files = authority.certificate, issued.key, issued.certificate
        tls = dict(zip(("grpc_tls_client_ca", "grpc_tls_key", "grpc_tls_cert"), files, strict=True))
        async with serving(grpc_listen=f"127.0.0.1:{free_ports(1)[0]}", **tls) as (sidecar, folder):
            credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in files))
            for address, channel in (
                ("unix:", Stubs(f"unix:{folder / 't.sock'}")),
                ("ipv4:", Stubs(f"127.0.0.1:{sidecar.grpc_port}", credentials)),
            ):
                seen.callers.clear()
                request = lease_pb2.GetLeaseRequest(tenant="default", name="a")
                await channel.lease.GetLease(request, timeout=DEADLINE_S)
                async with agent(channel) as one:
                    await one.do(1, get_lease=lease_pb2.GetLeaseRequest(name="a"))
                assert [caller.operation for caller in seen.callers] == ["GetLease", "Connect", "GetLease"]
                for caller in seen.callers:
                    assert caller.peer.address.startswith(address)
                    assert caller.peer.access.identity == ("n1" if address == "ipv4:" else "anybody")
                await channel.channel.close()


# Requests with an actor, each good enough to get to it.
SIGNED: dict[str, dict[str, Any]] = {
    "ReleaseLease": {"name": "a", "token": 1},
    "TransferLease": {"name": "a", "token": 1, "to_session_id": "s"},
    "RetireElection": {"name": "a"},
    "ResolveRecord": {"key": "a", "attempt": 1, "resolution": 1},
    "ApplyJobs": {"jobs": [definition("a")]},
    "DeleteJob": {"name": "a"},
    "RollbackJob": {"name": "a"},
    "TriggerJob": {"name": "a"},
    "TriggerJobOnce": {"name": "a", "key": "k"},
    "BackfillJob": {"name": "a", "to_wall_ms": 1},
    "RetryOccurrence": {"job": "a"},
    "ResolveOccurrence": {"job": "a", "attempt": 1, "resolution": 1},
    "InterruptRun": {"run_id": "r1"},
    "SetSwitch": {"scope": 2, "mode": 1},
    "ClearSwitch": {"switch_id": "k1"},
    "RaiseFeatureLevel": {"level": 1},
    "SetTenantShares": {},
    "SetTenantHooks": {},
    "TestHooks": {},
    "SetLimit": {"name": "a", "bounds": {"runs_at_once": 1}},
    "HoldLimit": {"name": "a", "for_ms": 1},
    "SetBudget": {"name": "a"},
    "RaiseBudget": {"name": "a", "for_ms": 1_000},
    "SettleRun": {"run_id": "r1"},
    "DecideApproval": {"approval_id": "a1", "decision": 1},
    "CreateApprovalLink": {"approval_id": "a1"},
    "TrustApprovalTarget": {"job": "j", "notify": "http://127.0.0.1/x"},
    "RedeemApprovalLink": {"link": "a1.x", "decision": 1},
    "TransferLeadership": {},
    "ChangeMember": {"action": 2, "node_id": "n2"},
    "CreateToken": {"name": "a", "role": 1, "sha256": bytes(32), "expires_after_ms": 60_000},
    "RevokeToken": {"name": "a"},
}


@pytest.mark.gate
def test_actor_comes_from_caller_not_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """No operation takes the name from the request itself: once callers must prove one, all of them do."""

    def proved(_: Caller, stated: str, unsaid: str = "") -> str:
        raise problem(Problem.FIELD_INVALID, f"{stated} is not you")

    monkeypatch.setattr(Caller, "actor_of", proved)
    methods = {
        method.name: method.input_type
        for file in API
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
        if "actor" in method.input_type.fields_by_name
    }
    assert set(methods) == set(SIGNED)
    for name, kind in methods.items():
        signed: Any = GetMessageClass(kind)
        request = signed(actor="mallory", reason="why", **SIGNED[name])
        if "tenant" in kind.fields_by_name:
            request.tenant = "default"
        with pytest.raises(ApiError, match="mallory is not you"):
            asked(request)


# ---- fields that this sidecar does not know -------------------------------------------------------------------------

UNKNOWN = b"\xf8\xff\x01\x01"  # field 4095, a number


def with_unknown(kind: Descriptor) -> Iterator[tuple[Any, str]]:
    """Messages that have an unknown field somewhere: in themselves, and in each message that they can have inside."""
    for path in places(kind, ()):
        message = addressed(kind)
        inside = message
        said = ""
        for field in path:
            within = getattr(inside, field.name)
            if field.is_repeated:
                inside = within[0] if within else within.add()
                said += f"{field.name}[0]."
            else:
                within.SetInParent()
                inside = within
                said += f"{field.name}."
        inside.MergeFromString(UNKNOWN)
        yield message, f"{said}4095"


def places(kind: Descriptor, path: tuple[FieldDescriptor, ...]) -> Iterator[tuple[FieldDescriptor, ...]]:
    yield path
    for field in kind.fields:
        inside = field.message_type
        if inside is not None and inside.GetOptions().map_entry:
            assert inside.fields_by_name["value"].message_type is None, "admission does not look into such a map"
        elif inside is not None:
            yield from places(inside, (*path, field))


REQUESTS = [
    pytest.param(method.input_type, id=method.name)
    for file in API
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if not method.client_streaming
]


@pytest.mark.gate
@pytest.mark.parametrize("kind", REQUESTS)
def test_unknown_field_is_rejected_at_any_depth(kind: Descriptor) -> None:
    for message, field in with_unknown(kind):
        with pytest.raises(ApiError) as caught:
            asked(message)
        error = caught.value
        assert (error.reason, error.code, error.row.definite) == ("UNKNOWN_FIELD", Code.INVALID_ARGUMENT, True)
        assert (error.facts["field"], error.facts["version"]) == (field, VERSION)
        for word in ("4095", VERSION, "upgrade"):
            assert word in error.message


async def test_newer_client_gets_unknown_field_error(cluster: Cluster) -> None:
    """By a unary call and by an operation on a stream, before anything happens. The messages around the operations may
    have grown: the stream lives on."""
    stubs = cluster.stubs()
    machine = cluster[0].runtime.proposer.machine
    newer = lease_pb2.AcquireLeaseRequest(name="newer")
    newer.MergeFromString(UNKNOWN)
    attach = session_pb2.Attach(tenant="default", open=session_pb2.OpenSessionRequest())
    attach.MergeFromString(UNKNOWN)
    attach.open.MergeFromString(UNKNOWN)
    envelope = session_pb2.ConnectRequest(attach=attach)
    envelope.MergeFromString(UNKNOWN)
    one = Agent(stubs)
    try:
        await one.call.write(envelope)
        one.listen()
        await one.until(lambda: one.session)
        assert one.attached.ignored_field == "4095"
        revision = machine.revision
        result = await one.do(1, acquire_lease=newer)
        assert (result.error.detail.reason, result.error.detail.facts["field"]) == ("UNKNOWN_FIELD", "4095")
        # An operation of a kind that only newer sidecars have.
        other = session_pb2.Operation(id=2, timeout_ms=5_000)
        other.MergeFromString(UNKNOWN)
        envelope = session_pb2.ConnectRequest(operations=[other], keep_alive=session_pb2.KeepAlive(id=1))
        envelope.MergeFromString(UNKNOWN)
        await one.call.write(envelope)
        assert (await one.result(2)).error.detail.reason == "UNKNOWN_FIELD"
        await one.until(lambda: 1 in one.acks)
        newer.tenant = "default"
        newer.session_id = one.session
        refusal = await refused(stubs.lease.AcquireLease(newer, timeout=DEADLINE_S))
        assert (refusal.code, refusal.reason, refusal.definite) == (Code.INVALID_ARGUMENT, "UNKNOWN_FIELD", True)
        assert machine.revision == revision, "what was refused has changed something"
        assert (await one.acquire(3, "newer")).token, "the stream lives"
    finally:
        await one.hang_up()
