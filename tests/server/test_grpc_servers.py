"""Permissions by listener, on a sidecar that is assembled as in ``tenure serve``."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
import pytest_asyncio
from tenure.v1 import (
    access_pb2,
    access_pb2_grpc,
    audit_pb2,
    audit_pb2_grpc,
    cluster_pb2,
    job_pb2,
    lease_pb2,
    session_pb2,
    switch_pb2,
    watch_pb2,
)

from sidecar.dev.ports import free_ports
from sidecar.text.redacted import HIDDEN
from sidecar.tls.issue import write_certificates
from tests.services.api import DEADLINE_S, Code, acquire, open_session, refused, refused_stream
from tests.services.calls.test_caller import serving
from tests.services.cluster import Stubs
from tests.services.work import definition

pytestmark = pytest.mark.asyncio(loop_scope="module")

FLEET = switch_pb2.SWITCH_SCOPE_FLEET
OF_TENANT = switch_pb2.SWITCH_SCOPE_TENANT
OF_JOB = switch_pb2.SWITCH_SCOPE_JOB
KILL = switch_pb2.SWITCH_MODE_KILL
PAUSE = switch_pb2.SWITCH_MODE_PAUSE
CLIENTS = {
    "agent": ("a", "agent"), "viewer": ("a", "viewer"), "of-b": ("b", "operator"), "operator": ("*", "operator"),
    "admin": ("*", "admin"), "odd": ("a", "king"),
}  # fmt: skip


class Ways(NamedTuple):
    """Stubs by the way in: ``agent socket``, ``operator socket``, and over TCP by the name in the certificate."""

    to: Callable[[str], Stubs]
    sidecar: Any
    certs: Path


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ways() -> AsyncIterator[Ways]:
    """Two teams on one sidecar. The agents of ``a`` have the socket."""
    with tempfile.TemporaryDirectory(prefix="t-") as made:
        certs = Path(made)
        issued = write_certificates(certs, "c1", {"n1": ["127.0.0.1"]}, clients=CLIENTS)
        files = {each.name: each for each in issued}
        settings = {
            "socket": "", "agent_socket": f"{made}/a.sock", "operator_socket": f"{made}/o.sock", "tenants": ("a", "b"),
            "grpc_listen": f"127.0.0.1:{free_ports(1)[0]}", "grpc_tls_cert": files["n1"].certificate,
            "grpc_tls_key": files["n1"].key, "grpc_tls_client_ca": files["ca"].certificate,
        }  # fmt: skip
        async with serving(**settings) as (sidecar, _), contextlib.AsyncExitStack() as channels:
            known: dict[str, Stubs] = {}

            def to(way: str) -> Stubs:
                if way not in known:
                    if way.endswith(" socket"):
                        known[way] = Stubs(f"unix:{made}/{way[0]}.sock")
                    else:
                        own = files[way]
                        pem = (path.read_bytes() for path in (files["ca"].certificate, own.key, own.certificate))
                        known[way] = Stubs(f"127.0.0.1:{sidecar.grpc_port}", grpc.ssl_channel_credentials(*pem))
                    channels.push_async_callback(known[way].channel.close)
                return known[way]

            yield Ways(to, sidecar, certs)


async def apply(stubs: Stubs, tenant: str, name: str, actor: str = "somebody", **spec: Any) -> Any:
    request = job_pb2.ApplyJobsRequest(jobs=[definition(name, tenant=tenant, **spec)], actor=actor)
    return await stubs.job.ApplyJobs(request, timeout=DEADLINE_S)


async def switch(stubs: Stubs, mode: Any = KILL, tenant: str = "", job: str = "") -> str:
    scope = OF_JOB if job else OF_TENANT if tenant else FLEET
    request = switch_pb2.SetSwitchRequest(
        scope=scope, mode=mode, tenant=tenant, job=job, actor="oncall-1", reason="agents leak customer data"
    )
    return (await stubs.switch.SetSwitch(request, timeout=DEADLINE_S)).switch.switch_id


async def clear(stubs: Stubs, switch_id: str, tenant: str = "") -> None:
    request = switch_pb2.ClearSwitchRequest(
        switch_id=switch_id, tenant=tenant, actor="security-oncall", reason="I was nearly done"
    )
    await stubs.switch.ClearSwitch(request, timeout=DEADLINE_S)


# ---- what an agent of another team could do once ---------------------------------------------------------------------

Act = Callable[[Stubs, Ways], Coroutine[Any, Any, Any]]


async def show_job(stubs: Stubs, _: Ways) -> None:
    """Its payload has an API key."""
    await stubs.job.GetJob(job_pb2.GetJobRequest(tenant="b", name="bill"), timeout=DEADLINE_S)


async def look_around(stubs: Stubs, _: Ways) -> None:
    await stubs.session.ListSessions(session_pb2.ListSessionsRequest(tenant="b"), timeout=DEADLINE_S)


async def take_lease(stubs: Stubs, ways: Ways) -> None:
    owner = ways.to("operator socket")
    session = await open_session(owner, "b")
    ledger = f"ledger-{session}"
    token = (await acquire(owner, session, ledger, tenant="b")).token
    request = lease_pb2.ReleaseLeaseRequest(tenant="b", name=ledger, token=token, actor="me", reason="mine now")
    await stubs.lease.ReleaseLease(request, timeout=DEADLINE_S)


async def change_job(stubs: Stubs, _: Ways) -> None:
    await apply(stubs, "b", "bill", actor="a made-up name", owner="me")


async def kill_fleet(stubs: Stubs, ways: Ways) -> None:
    await clear(ways.to("operator socket"), await switch(stubs))


async def lift_kill(stubs: Stubs, ways: Ways) -> None:
    switch_id = await switch(ways.to("operator socket"))
    try:
        await clear(stubs, switch_id)
    except grpc.aio.AioRpcError:
        await clear(ways.to("operator socket"), switch_id)
        raise


ACTS = {"show_job": show_job, "look_around": look_around, "take_lease": take_lease, "change_job": change_job,
        "kill_fleet": kill_fleet, "lift_kill": lift_kill}  # fmt: skip


@pytest.mark.parametrize("act", ACTS)
@pytest.mark.parametrize("way", ["agent socket", "agent"])
async def test_agent_of_another_tenant_is_rejected(ways: Ways, way: str, act: str) -> None:
    await apply(ways.to("operator socket"), "b", "bill")
    revision = ways.sidecar.runtime.proposer.machine.job("b", "bill").revision
    refusal = await refused(ACTS[act](ways.to(way), ways))
    assert (refusal.code, refusal.reason, refusal.definite) == (Code.PERMISSION_DENIED, "NOT_ALLOWED", True)
    assert refusal.facts["tenant"] == "a", "it says for whom the caller may act"
    assert ways.sidecar.runtime.proposer.machine.job("b", "bill").revision == revision
    assert not ways.sidecar.runtime.proposer.machine.switches(None, False, "", 10)


@pytest.mark.parametrize("act", ACTS)
@pytest.mark.parametrize("way", ["operator socket", "operator"])
async def test_operator_may_perform_operator_actions(ways: Ways, way: str, act: str) -> None:
    await apply(ways.to("operator socket"), "b", "bill")
    await ACTS[act](ways.to(way), ways)


# ---- the roles -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["agent socket", "agent"])
async def test_agent_may_work_within_its_tenant(ways: Ways, way: str) -> None:
    stubs = ways.to(way)
    await apply(stubs, "a", "digest")
    session = await open_session(stubs, "a")
    granted = await acquire(stubs, session, "inbox", tenant="a")
    request = lease_pb2.ReleaseLeaseRequest(tenant="a", name="inbox", session_id=session, token=granted.token)
    await stubs.lease.ReleaseLease(request, timeout=DEADLINE_S)
    trigger = job_pb2.TriggerJobRequest(tenant="a", name="digest", actor="agent", reason="now")
    await stubs.job.TriggerJob(trigger, timeout=DEADLINE_S)
    await clear(stubs, await switch(stubs, PAUSE, "a", "digest"), "a")
    # Switches of the fleet and its own events are all that it sees beside its tenant.
    assert (await refused_stream(stubs.watch.Watch(watch_pb2.WatchRequest(tenant="b")))).reason == "NOT_ALLOWED"
    deletion = job_pb2.DeleteJobRequest(tenant="a", name="digest", actor="agent", reason="over")
    await stubs.job.DeleteJob(deletion, timeout=DEADLINE_S)


async def test_a_viewer_changes_nothing(ways: Ways) -> None:
    viewer = ways.to("viewer")
    await viewer.job.ListJobs(job_pb2.ListJobsRequest(tenant="a"), timeout=DEADLINE_S)
    assert (await refused(apply(viewer, "a", "digest"))).facts["needs"] == "agent"
    assert (await refused(open_session(viewer, "a"))).facts["needs"] == "agent"


async def test_tenant_operator_is_limited_to_its_tenant(ways: Ways) -> None:
    of_b = ways.to("of-b")
    await clear(of_b, await switch(of_b, KILL, "b"), "b")
    assert (await refused(switch(of_b, KILL, "a"))).reason == "NOT_ALLOWED"
    assert "all tenants" in (await refused(switch(of_b, KILL))).message


async def test_cluster_calls_require_admin(ways: Ways) -> None:
    request = cluster_pb2.GetDigestRequest()
    for way in ("agent socket", "operator"):
        assert (await refused(ways.to(way).cluster.GetDigest(request, timeout=DEADLINE_S))).facts["needs"] == "admin"
    for way in ("operator socket", "admin"):
        assert (await ways.to(way).cluster.GetDigest(request, timeout=DEADLINE_S)).digest


async def test_certificate_without_known_role_has_no_access(ways: Ways) -> None:
    """A node's own is such a one."""
    for way in ("odd", "n1"):
        request = job_pb2.ListJobsRequest(tenant="a")
        refusal = await refused(ways.to(way).job.ListJobs(request, timeout=DEADLINE_S))
        assert refusal.facts["role"] == "nobody" and way in refusal.message


# ---- what somebody else has stopped ----------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["agent socket", "agent"])
async def test_agent_cannot_clear_operator_switch(ways: Ways, way: str) -> None:
    agent = ways.to(way)
    operator = ways.to("operator")
    await apply(agent, "a", "digest")
    switch_id = await switch(operator, PAUSE, "a", "digest")
    for attempt in (clear(agent, switch_id, "a"), switch(agent, KILL, "a", "digest")):
        refusal = await refused(attempt)
        assert (refusal.code, refusal.reason) == (Code.PERMISSION_DENIED, "SWITCH_PROTECTED")
    answer = await can(agent, "ClearSwitch", "a", "digest")
    assert not answer.allowed and switch_id in answer.reason
    await clear(ways.to("admin"), switch_id, "a")
    assert (await can(agent, "ClearSwitch", "a", "digest")).allowed


async def test_operator_cannot_clear_admin_switch(ways: Ways) -> None:
    operator = ways.to("operator")
    admin = ways.to("admin")
    switch_id = await switch(admin)
    assert (await refused(clear(operator, switch_id))).facts["needs"] == "admin"
    await clear(ways.to("operator socket"), switch_id)


# ---- who may, and who did --------------------------------------------------------------------------------------------


async def can(stubs: Stubs, call: str, tenant: str = "", job: str = "", **other: Any) -> access_pb2.CheckAccessResponse:
    request = access_pb2.CheckAccessRequest(call=call, job_tenant=tenant, job=job, **other)
    return await access_pb2_grpc.AccessServiceStub(stubs.channel).CheckAccess(request, timeout=DEADLINE_S)


async def test_access_check_matches_enforcement(ways: Ways) -> None:
    for way in ("agent socket", "viewer", "of-b", "operator", "admin", "n1"):
        stubs = ways.to(way)
        for call, tenant, attempt in (
            ("ApplyJobs", "b", apply(stubs, "b", "bill")),
            ("SetSwitch", "", kill_fleet(stubs, ways)),
            ("GetDigest", "", stubs.cluster.GetDigest(cluster_pb2.GetDigestRequest(), timeout=DEADLINE_S)),
            ("GetJob", "b", show_job(stubs, ways)),
        ):
            told = await can(stubs, call, tenant, "bill" if tenant else "")
            try:
                await attempt
            except grpc.aio.AioRpcError as error:
                assert (told.allowed, error.code()) == (False, Code.PERMISSION_DENIED), (way, call)
            else:
                assert told.allowed, (way, call, told.reason)
    agent = {"role": access_pb2.ACCESS_ROLE_AGENT, "of_tenant": "a"}
    assert not (await can(ways.to("operator"), "ApplyJobs", "b", "bill", **agent)).allowed
    assert (await refused(can(ways.to("agent"), "ApplyJobs", "b", "bill", **agent))).facts["needs"] == "operator"


async def changes(stubs: Stubs, **wanted: Any) -> list[audit_pb2.Change]:
    stub = audit_pb2_grpc.AuditServiceStub(stubs.channel)
    return list((await stub.ListChanges(audit_pb2.ListChangesRequest(**wanted), timeout=DEADLINE_S)).changes)


async def test_audit_records_authenticated_identity(ways: Ways, caplog: pytest.LogCaptureFixture) -> None:
    """The finding: an agent signed as the person on call."""
    agent = ways.to("agent")
    operator = ways.to("operator")
    with caplog.at_level("INFO", "tenure.audit"):
        await apply(agent, "a", "forged", actor="oncall-1")
        deletion = job_pb2.DeleteJobRequest(tenant="a", name="forged", actor="oncall-1", reason="over")
        await agent.job.DeleteJob(deletion, timeout=DEADLINE_S)
        assert (await refused(agent.job.DeleteJob(deletion, timeout=DEADLINE_S))).reason == "JOB_NOT_FOUND"
        assert (await refused(apply(agent, "b", "forged"))).reason == "NOT_ALLOWED"
    found = await changes(operator, tenant="a", object="forged")
    assert [(row.call, row.refusal) for row in found] == [
        ("DeleteJob", "JOB_NOT_FOUND"), ("DeleteJob", ""), ("ApplyJobs", "")
    ]  # fmt: skip
    for row in found:
        assert (row.identity, row.role, row.actor) == ("agent", access_pb2.ACCESS_ROLE_AGENT, "oncall-1")
        assert row.address.startswith("ipv4:127.0.0.1:")
    facts = [record.facts for record in caplog.records]  # type: ignore[attr-defined]
    assert [each.get("outcome", "turned away") for each in facts] == ["done", "done", "JOB_NOT_FOUND", "turned away"]
    assert {each["identity"] for each in facts} == {"agent"}
    assert len(await changes(operator, tenant="a", object="forged", call="DeleteJob", person="oncall-1")) == 2
    assert await changes(operator, object="forged", person="ann") == []
    # Of a socket it is told on which node.
    await apply(ways.to("agent socket"), "a", "by socket")
    (row,) = await changes(operator, object="by socket")
    assert (row.identity, row.address) == ("the agent socket", "unix:n1")
    # A team sees its own.
    assert {row.tenant for row in await changes(ways.to("of-b"))} <= {"", "b"}


# ---- tokens ----------------------------------------------------------------------------------------------------------


async def test_access_token_works_until_revoked(ways: Ways) -> None:
    """In place of the way in, also on a stream that is open."""
    socket = ways.to("agent socket")
    operator = access_pb2_grpc.AccessServiceStub(ways.to("operator").channel)
    token = "tenure_for-the-board"
    shown = (("authorization", f"Bearer {token}"),)
    listing = job_pb2.ListJobsRequest(tenant="b")

    async def jobs_of_b() -> Any:
        return await socket.job.ListJobs(listing, timeout=DEADLINE_S, metadata=shown)

    assert (await refused(jobs_of_b())).reason == "TOKEN_INVALID"
    named = {"name": "board", "tenant": "b", "actor": "ann", "reason": "dashboard"}
    request = access_pb2.CreateTokenRequest(
        role=access_pb2.ACCESS_ROLE_VIEWER, sha256=sha256(token.encode()).digest(), expires_after_ms=60_000, **named
    )
    made = (await operator.CreateToken(request, timeout=DEADLINE_S)).token
    assert (made.name, made.made_by) == ("board", "operator")
    await jobs_of_b()
    assert (await refused(socket.job.ListJobs(listing, timeout=DEADLINE_S))).reason == "NOT_ALLOWED"
    mine = await operator.ListTokens(access_pb2.ListTokensRequest(), timeout=DEADLINE_S)
    assert [each.name for each in mine.tokens] == ["board"]
    await operator.RevokeToken(access_pb2.RevokeTokenRequest(**named), timeout=DEADLINE_S)
    assert (await refused(jobs_of_b())).code is Code.UNAUTHENTICATED
    # Nobody gives more than he has.
    request.role = access_pb2.ACCESS_ROLE_ADMIN
    assert (await refused(operator.CreateToken(request, timeout=DEADLINE_S))).facts["needs"] == "admin"


async def test_revoked_token_ends_its_open_streams(ways: Ways) -> None:
    """The next keepalive, or the next event, is the last."""
    operator = access_pb2_grpc.AccessServiceStub(ways.to("operator").channel)
    token = "tenure_of-a-leaver"
    named = {"name": "leaver", "tenant": "a", "actor": "ann", "reason": "has left"}
    request = access_pb2.CreateTokenRequest(
        role=access_pb2.ACCESS_ROLE_AGENT, sha256=sha256(token.encode()).digest(), expires_after_ms=60_000, **named
    )
    await operator.CreateToken(request, timeout=DEADLINE_S)
    shown = (("authorization", f"Bearer {token}"),)
    stubs = ways.to("agent socket")
    watch = stubs.watch.Watch(watch_pb2.WatchRequest(tenant="a"), metadata=shown)
    stream: Any = stubs.session.Connect(metadata=shown)
    opening = session_pb2.Attach(tenant="a", open=session_pb2.OpenSessionRequest())
    await stream.write(session_pb2.ConnectRequest(attach=opening))
    assert (await stream.read()).HasField("attached")
    await operator.RevokeToken(access_pb2.RevokeTokenRequest(**named), timeout=DEADLINE_S)
    await stream.write(session_pb2.ConnectRequest(keep_alive=session_pb2.KeepAlive(id=1)))
    await apply(ways.to("agent"), "a", "news")
    assert (await refused(stream.read())).reason == "TOKEN_INVALID"
    assert (await refused_stream(watch)).reason == "TOKEN_INVALID"


# ---- secrets ---------------------------------------------------------------------------------------------------------


async def test_viewer_sees_redacted_payload(ways: Ways) -> None:
    await apply(ways.to("operator"), "a", "secretive", payload=b'{"api_key": "hush"}')
    request = job_pb2.GetJobRequest(tenant="a", name="secretive")
    for way, payload in (("viewer", HIDDEN.encode()), ("agent", b'{"api_key": "hush"}')):
        job = (await ways.to(way).job.GetJob(request, timeout=DEADLINE_S)).job
        assert job.spec.payload == payload
