"""Real voters, real relays and real clients, with mutual TLS between voters and relays."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import tempfile
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import pytest_asyncio
import tenure
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from tenure.v1 import (
    access_pb2,
    access_pb2_grpc,
    budget_pb2,
    budget_pb2_grpc,
    cluster_pb2,
    lease_pb2,
    session_pb2,
    watch_pb2,
)

from scripts.relays import CERTIFICATE, relay_environment, voter_environment
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.dev.state_dir import StateDir
from sidecar.services.calls.access.roles import NEEDED
from sidecar.services.calls.wire import RELAY_DECLARATIONS, RELAYED, RELAYED_TENANT
from sidecar.tls.issue import write_certificates
from tests.client.budget_helpers import set_budget
from tests.client.sidecar_helpers import working
from tests.services.api import Agent, AttachRefused, acquire, agent, get_lease, open_session, refused, refused_stream
from tests.services.cluster import Stubs
from tests.support.proxy import DroppingProxy
from tests.support.sidecars import running_relay, start_tls_voter
from tests.support.waiting import eventually

pytestmark = [pytest.mark.process, pytest.mark.asyncio(loop_scope="module")]

WAIT_S = 60.0
# Such a session outlives the test, unless it is cut: then it ends at once.
BRITTLE = {"ttl_ms": 600_000, "disconnect_grace_ms": 0}
PATIENT = {"timeout": WAIT_S, "connect_timeout": WAIT_S}
ABOUT = {"owner": "tests", "runbook_url": "https://example.org/runbook"}
SETTINGS = {
    "TENURE_TENANTS": "default,other",
    "TENURE_PAGE_LISTEN": "",
    "TENURE_DRAIN_TIMEOUT_MS": "600000",
    "TENURE_SHED_LATENCY_MS": "60000",
    "TENURE_SHED_LAG_MS": "790",
}


class Network(DroppingProxy):
    """Between a relay and its voter."""

    down = False

    async def _accept(self, reader, writer):
        if self.down:
            writer.transport.abort()
        else:
            await super()._accept(reader, writer)

    @contextlib.contextmanager
    def cut(self):
        self.down = True
        for connection in self._connections:
            connection._writer.transport.abort()
        try:
            yield
        finally:
            self.down = False


@contextlib.asynccontextmanager
async def cluster(size):
    """Voters by the address for relays: one host each, and the same port."""
    hosts = {f"n{number}": f"127.0.0.{number}" for number in range(1, size + 1)}
    peer_port, port = free_ports(2)
    peers = {node: f"{host}:{peer_port}" for node, host in hosts.items()}
    async with contextlib.AsyncExitStack() as stack:
        folder = StateDir(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "c")
        folder.open(keep=False)
        stack.callback(folder.close, keep=False)
        write_certificates(folder.certificates, "c", {node: [host] for node, host in hosts.items()})
        voters = {}
        for node, host in hosts.items():
            settings = SETTINGS | voter_environment(folder, node, f"{host}:{port}")
            voters[f"{host}:{port}"] = voter = await start_tls_voter(node, "c", peers, folder, settings)
            stack.push_async_callback(voter.kill)
        await asyncio.wait_for(asyncio.gather(*(voter.until_ready() for voter in voters.values())), 2 * WAIT_S)
        yield folder, voters


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared():
    async with cluster(1) as (folder, voters):
        ((address, voter),) = voters.items()
        network = Network(int(address.rpartition(":")[2]))
        await network.start()
        settings = relay_environment(folder, "c", [f"127.0.0.1:{network.port}"])
        async with running_relay("r", folder, settings) as relay:
            yield SimpleNamespace(
                folder=folder, address=address, voter=voter, network=network, relay=relay, settings=settings
            )
        await network.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def one(shared):
    """One voter and one relay. ``near`` calls the relay, ``far`` and ``operator`` call the voter."""
    await shared.relay.voter()
    shared.near = Stubs(shared.relay.address)
    shared.far = Stubs(shared.voter.address)
    operating = tenure.connect(shared.voter.address, **BRITTLE, **PATIENT)
    async with shared.near.channel, shared.far.channel, operating as shared.operator:
        yield shared


@contextlib.asynccontextmanager
async def cut_off(one):
    async def noticed():
        return (await one.relay.readiness())["voter"] is None

    with one.network.cut():
        await eventually(noticed, WAIT_S)
        yield
    await one.relay.voter()


async def detached_and_not_cut(one, session_id):
    async def detached():
        request = session_pb2.GetSessionRequest(tenant="default", session_id=session_id)
        session = (await one.far.session.GetSession(request, timeout=WAIT_S)).session
        assert session.remaining_ms > 300_000
        return not session.connected

    await eventually(detached, WAIT_S)


async def waiters(one, name, count):
    async def there():
        return (await get_lease(one.far, name)).waiter_count == count

    await eventually(there, WAIT_S)


# ---- calls ----------------------------------------------------------------------------------------------------------


async def test_wait_for_result_survives_lost_voter(one):
    await one.operator.apply_job("awaited", **ABOUT)
    one.operator.job("awaited")(lambda run: "done")
    async with tenure.connect(one.relay.address, session=False, **PATIENT) as web:
        waiting = asyncio.create_task(web.wait_for_result(await web.trigger_job("awaited", key="k"), timeout=WAIT_S))
        assert (await web.trigger_job("awaited", key="k")).repeated
        async with cut_off(one), working(one.operator):
            assert await one.operator.wait_for_result("awaited", key="k") == "done"
        assert await waiting == "done"


async def test_every_kind_of_call_is_relayed(one):
    watch = one.near.watch.Watch(watch_pb2.WatchRequest(tenant="default", subject_prefix="kinds", from_revision=1))
    session, other = [await open_session(one.near, **BRITTLE) for _ in range(2)]
    token = (await acquire(one.near, session, "kinds")).token
    while not (events := (await asyncio.wait_for(watch.read(), WAIT_S)).events):
        pass
    assert events[0].token == token
    watch.cancel()
    assert (await refused(acquire(one.near, other, "kinds"))).reason == "LEASE_HELD"
    waiting = asyncio.create_task(acquire(one.near, other, "kinds", 600, wait_ms=500_000))
    await waiters(one, "kinds", 1)
    waiting.cancel()
    await waiters(one, "kinds", 0)
    close = session_pb2.CloseSessionRequest(tenant="default", session_id=session)
    assert (await refused(one.near.session.CloseSession(close))).reason == "DEADLINE_REQUIRED"
    assert await one.near.session.CloseSession(close, timeout=WAIT_S) == session_pb2.CloseSessionResponse()
    reflect = reflection_pb2_grpc.ServerReflectionStub(one.near.channel).ServerReflectionInfo
    asked = iter([reflection_pb2.ServerReflectionRequest(list_services="")])
    assert "tenure.v1.LeaseService" in str([answer async for answer in reflect(asked, timeout=WAIT_S)])


async def test_relay_rejects_bad_input_like_a_voter(one):
    for stubs in (one.near, one.far):
        connect = stubs.channel.stream_stream("/tenure.v1.SessionService/Connect")
        for first, reason in ((b"\xff", "MALFORMED_MESSAGE"), (b"\x20\x01", "STREAM_PROTOCOL")):
            call = connect(timeout=WAIT_S)
            await call.write(first)
            assert (await refused_stream(call)).reason == reason
        unknown = stubs.channel.unary_unary("/tenure.v1.LeaseService/Nothing")
        assert (await refused(unknown(b"", timeout=WAIT_S))).code is grpc.StatusCode.UNIMPLEMENTED
        async with agent(stubs, **BRITTLE) as attached:
            assert (await attached.do(1)).error.detail.reason == "FIELD_REQUIRED"
            await attached.start(0)
            assert (await attached.end()).reason == "STREAM_PROTOCOL"


# ---- roles and tenants ----------------------------------------------------------------------------------------------


async def test_the_socket_is_for_agents_of_one_tenant(one):
    for name in (name for name, role in NEEDED.items() if role > Role.AGENT):
        call = one.near.channel.unary_stream(f"/tenure.v1.{name.replace('.', '/')}")(b"", timeout=WAIT_S)
        assert (await refused_stream(call)).reason == "NOT_ALLOWED", name
    request = lease_pb2.GetLeaseRequest(tenant="other", name="a")
    stated = [(RELAYED_TENANT, "other")]
    assert (await refused(one.near.lease.GetLease(request, timeout=WAIT_S, metadata=stated))).reason == "NOT_ALLOWED"
    with pytest.raises(AttachRefused, match="fleet may act for tenant default only"):
        await Agent(one.near).attach(tenant="other")


async def test_access_token_works_through_relay(one):
    create = access_pb2.CreateTokenRequest(
        name="t",
        role=Role.OPERATOR,
        sha256=sha256(b"tenure_a").digest(),
        expires_after_ms=600_000,
        actor="a",
        reason="r",
    )
    await access_pb2_grpc.AccessServiceStub(one.far.channel).CreateToken(create, timeout=WAIT_S)

    def who(token):
        check = access_pb2_grpc.AccessServiceStub(one.near.channel).CheckAccess
        return check(access_pb2.CheckAccessRequest(), timeout=WAIT_S, metadata=[("authorization", f"Bearer {token}")])

    assert (await who("tenure_a")).role == Role.OPERATOR
    assert (await refused(who("tenure_b"))).reason == "TOKEN_INVALID"

    near = access_pb2_grpc.AccessServiceStub(one.near.channel).CreateToken
    create.name = "page-0123abcd"
    create.sha256 = sha256(b"tenure_link").digest()
    await near(create, timeout=WAIT_S, metadata=[("authorization", "Bearer tenure_a")])
    create.name = "child"
    create.sha256 = sha256(b"tenure_child").digest()
    from_link = near(create, timeout=WAIT_S, metadata=[("authorization", "Bearer tenure_link")])
    assert (await refused(from_link)).reason == "NOT_ALLOWED"


async def check_access_as_relay(shared, tenant, role, stated, declarations=RELAY_DECLARATIONS):
    authority, own = write_certificates(shared.folder.certificates, "c", {}, clients={role: (tenant, role)})
    files = (authority.certificate, own.key, own.certificate)
    credentials = grpc.ssl_channel_credentials(*map(Path.read_bytes, files))
    metadata = [(RELAYED_TENANT, stated), *((key, "1") for key in declarations)]
    async with grpc.aio.secure_channel(shared.address, credentials, [("grpc.enable_http_proxy", 0)]) as channel:
        check = channel.unary_unary(f"/{RELAYED}tenure.v1.AccessService/CheckAccess")
        return access_pb2.CheckAccessResponse.FromString(await check(b"", timeout=WAIT_S, metadata=metadata))


@pytest.mark.parametrize("declarations", [(), RELAY_DECLARATIONS[:1], RELAY_DECLARATIONS[1:]])
async def test_relay_without_both_declarations_is_rejected(shared, declarations):
    refusal = await refused(check_access_as_relay(shared, "*", "admin", "default", declarations))
    assert refusal.reason == "NO_LEADER" and "this relay is too old" in refusal.message


@pytest.mark.parametrize(
    ("tenant", "role", "stated", "given"),
    [
        ("*", "admin", "other", Role.AGENT),
        ("*", "admin", "", Role.NOBODY),
        ("default", "agent", "other", Role.NOBODY),
        ("default", "viewer", "default", Role.VIEWER),
    ],
)
async def test_tenant_claimed_by_relay_cannot_widen_its_access(shared, tenant, role, stated, given):
    access = await check_access_as_relay(shared, tenant, role, stated)
    assert (access.role, access.of_tenant) == (given, stated)


# ---- one holder at a time -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_order", [False, True])
async def test_disconnected_agent_is_replaced_after_grace_period(one, in_order):
    async with agent(one.near, **BRITTLE) as holder:
        await holder.acquire(1, f"gone-{in_order}")
        await (holder.call.done_writing() if in_order else one.near.channel.close())
        await one.operator.acquire(f"gone-{in_order}", wait=WAIT_S)


async def test_dropped_voter_connection_keeps_session(one):
    async with agent(one.near, **BRITTLE) as holder:
        token = (await holder.acquire(1, "forgotten")).token
        assert one.network.forget(silently=True)
        await holder.start(2, 60_000, acquire_lease=lease_pb2.AcquireLeaseRequest(name="forgotten-too"))
        await holder.send(keep_alive=session_pb2.KeepAlive(id=1))
        await eventually(lambda: 2 in holder.results and holder.acks and holder.pushed("safe"), WAIT_S)
        assert holder.pushed("jeopardy") and holder.results[2].acquire_lease.token
        assert await one.operator.check("forgotten", token)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
async def test_relay_exit_keeps_sessions(one, number):
    async with running_relay(number.name, one.folder, one.settings) as relay:
        await relay.voter()
        stubs = Stubs(relay.address)
        async with stubs.channel, agent(stubs, **BRITTLE) as holder:
            relay.signal(number)
            await eventually(lambda: holder.over and not relay.running, WAIT_S)
            await detached_and_not_cut(one, holder.session)
            if number is signal.SIGTERM:
                assert holder.pushed("draining") and relay.exit_status == 0


async def test_stream_that_attaches_during_a_drain_is_notified(one):
    async with running_relay("late", one.folder, one.settings | {"TENURE_DRAIN_TIMEOUT_MS": "60000"}) as relay:
        await relay.voter()
        stubs = Stubs(relay.address)
        async with stubs.channel, agent(stubs) as first:
            relay.signal(signal.SIGTERM)
            announced_ms = (await first.push("draining")).stops_in_ms
            async with agent(stubs, first.session) as second:
                assert 0 < (await second.push("draining")).stops_in_ms <= announced_ms


async def test_partitioned_agent_stops_before_successor_starts(one):
    async with tenure.connect(one.relay.address, ttl_ms=4_000, disconnect_grace_ms=0, **PATIENT) as client:
        lease = await client.acquire("cut-off")
        async with cut_off(one):
            await one.operator.acquire("cut-off", wait=WAIT_S)
            assert not lease.valid


# ---- without a voter, and from one to the next ----------------------------------------------------------------------


async def test_step_down_during_voter_outage_is_pushed_afterwards(one):
    async with agent(one.near, **BRITTLE) as holder:
        token = (await holder.acquire(1, "elected", election={}, steps_down=True)).token
        await holder.do(2, report_stalls={"stalls": [{"cause": "STALL_CAUSE_BLOCKED_LOOP", "lease": "elected"}]})
        assert "blocked event loop" in (await get_lease(one.near, "elected")).election.explanation
        request = lease_pb2.TransferLeaseRequest(
            tenant="default", name="elected", token=token, to_session_id=await open_session(one.far, ttl_ms=600_000),
            stop_timeout_ms=600_000, actor="ann", reason="test",
        )  # fmt: skip
        observer = one.far.lease.ObserveLease(lease_pb2.ObserveLeaseRequest(tenant="default", name="elected"))
        await observer.read()
        async with cut_off(one):
            await holder.push("jeopardy")
            call = one.far.lease.TransferLease(request, timeout=WAIT_S)
            await observer.read()
            observer.cancel()
        await eventually(lambda: holder.pushed("step_down"), WAIT_S)
        await holder.do(3, release_lease={"name": "elected", "token": token})
        assert (await call).holder_stopped


async def test_events_during_voter_outage_are_pushed_afterwards(one):
    operator = one.operator
    await operator.apply_job("gap", **ABOUT)
    async with agent(one.near, **BRITTLE) as holder, agent(one.near, **BRITTLE) as closed:
        await holder.acquire(1, "kept")
        taken = {
            "taken": (await holder.acquire(2, "taken")).token,
            "unary": (await acquire(one.near, holder.session, "unary")).token,
        }
        gift = await operator.acquire("gift")
        awaited = await operator.acquire("awaited")
        await holder.start(3, 500_000, acquire_lease=lease_pb2.AcquireLeaseRequest(name="awaited", wait_ms=400_000))
        await waiters(one, "awaited", 1)
        await holder.do(4, serve_jobs={"jobs": ["gap"], "slots": 1})
        await operator.trigger_job("gap")
        run = (await holder.push("run_assigned")).run
        async with cut_off(one):
            await holder.push("jeopardy")
            await holder.send(keep_alive=session_pb2.KeepAlive(id=1))
            await detached_and_not_cut(one, holder.session)
            assert (await one.relay.readiness())["status"] == "ok"
            assert "tenure_relay_connected 0" in await one.relay.get("/metrics")
            with pytest.raises(AttachRefused, match="cannot reach a voter"):
                await Agent(one.near).attach()
            for name, token in taken.items():
                await operator.revoke_lease(name, token, "test")
            await gift.transfer(holder.session)
            await awaited.release()
            close = session_pb2.CloseSessionRequest(tenant="default", session_id=closed.session)
            await one.far.session.CloseSession(close, timeout=WAIT_S)
            await operator.set_switch("kill", "test", job="gap")
            assert not holder.acks
        await eventually(lambda: holder.acks and 3 in holder.results and closed.over, WAIT_S)
        assert {lost.name: lost.token for lost in holder.pushed("lease_lost")} == taken
        assert [granted.name for granted in holder.pushed("granted")] == ["gift"]
        assert holder.results[3].acquire_lease.token > awaited.token
        assert [switch.job for switch in holder.pushed("switches")[-1].switches] == ["gap"]
        assert {each.run_id for each in holder.pushed("run_interrupted") + holder.pushed("run_lost")} == {run.run_id}
        assert holder.pushed("safe") and not holder.over
        assert closed.pushed("session_lost") and closed.ended.reason == "SESSION_NOT_FOUND"


async def test_relay_starts_without_voter_reloads_cert_and_drains(one, tmp_path):
    _, _, own = write_certificates(tmp_path, "c", {"n": []}, clients={CERTIFICATE: ("default", "agent")})
    files = {"TENURE_JOIN_TLS_CERT": own.certificate, "TENURE_JOIN_TLS_KEY": own.key}  # of another authority
    settings = one.settings | {name: str(file) for name, file in files.items()} | {"TENURE_EXIT_AFTER_CLIENTS_MS": "1"}
    async with running_relay("late", one.folder, settings) as relay:
        assert (await relay.readiness())["status"] == "ok"
        stubs = Stubs(relay.address)
        async with stubs.channel:
            refusal = await refused(stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=WAIT_S))
            assert (refusal.reason, refusal.definite) == ("NO_LEADER", True)
            for name, file in files.items():
                file.write_bytes((one.folder.certificates / Path(one.settings[name]).name).read_bytes())
            await relay.voter()
            async with agent(stubs):
                pass
        await eventually(lambda: relay.exit_status == 0, WAIT_S)


async def test_a_session_outlives_voters_that_stop_die_and_hang():
    """The relay is told of one voter, and learns of the others."""
    async with (
        cluster(3) as (folder, voters),
        running_relay("r", folder, relay_environment(folder, "c", [min(voters)])) as relay,
    ):
        await relay.voter()
        async with tenure.connect(relay.address, ttl_ms=600_000, disconnect_grace_ms=60_000, **PATIENT) as client:
            lease = await client.acquire("kept")
            for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP):
                voter = voters[await relay.voter()]
                voter.signal(number)
                if number is not signal.SIGSTOP:  # one that drains ends only when the relay has left it
                    await eventually(lambda voter=voter: not voter.running, WAIT_S)
                await client.acquire(number.name)
                assert lease.valid and await lease.check()
                if not voter.running:
                    await voter.start()
                    await asyncio.wait_for(voter.until_ready(), WAIT_S)

            async def no_majority():
                return (await relay.readiness())["trouble"]

            used = voters[await relay.voter()]
            await next(each for each in voters.values() if each not in (voter, used)).kill()
            await eventually(no_majority, WAIT_S)
            assert (await relay.readiness())["status"] == "ok"
            voter.signal(signal.SIGCONT)
            assert await lease.check()


@pytest.mark.parametrize("relayed", [True, False], ids=["relay", "direct"])
async def test_budget_set_during_failover_reaches_active_run(relayed):
    runs = []

    async def handler(run):
        runs.append(run)
        await asyncio.Event().wait()

    async with (
        cluster(3) as (folder, voters),
        running_relay("r", folder, relay_environment(folder, "c", [min(voters)])) as relay,
    ):
        used = voters[await relay.voter()]
        other = next(each for each in voters.values() if each is not used)
        stubs = Stubs(other.address)

        async def is_upgraded():
            status = await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=WAIT_S)
            return status.feature_level.level == LEVEL

        async def is_confirmed():
            listing = budget_pb2_grpc.BudgetServiceStub(stubs.channel).ListBudgets
            (budget,) = (await listing(budget_pb2.ListBudgetsRequest(tenant="default"), timeout=WAIT_S)).budgets
            return not budget.unconfirmed

        async def is_set():
            with contextlib.suppress(grpc.aio.AioRpcError):  # there may be no leader yet
                await set_budget(stubs, all_jobs=True)
                return True

        address = relay.address if relayed else f"{used.address},{other.address}"
        patient = {"ttl_ms": 600_000, "disconnect_grace_ms": 60_000, "switch_staleness": 600, **PATIENT}
        async with stubs.channel, tenure.connect(address, **patient) as client:
            await eventually(is_upgraded, WAIT_S)
            await client.apply_job("long", **ABOUT)
            await client.trigger_job("long")
            client.job("long")(handler)
            working = asyncio.create_task(client.work(finish_timeout=0))
            await eventually(lambda: runs, WAIT_S)
            used.signal(signal.SIGSTOP)  # the push is lost with this voter
            await eventually(is_set, WAIT_S)
            await used.kill()
            await eventually(is_confirmed, WAIT_S)
            with pytest.raises(tenure.OverBudget):
                async with runs[0].reserve(tokens=1_001):
                    pass
            client.stop_work()
            await working


async def test_voters_stopping_together_do_not_wait_for_relay():
    """The drain timeout is ten minutes, and the relay has no other voter to move to."""
    async with (
        cluster(3) as (folder, voters),
        running_relay("r", folder, relay_environment(folder, "c", [min(voters)])) as relay,
    ):
        await relay.voter()
        async with tenure.connect(relay.address, ttl_ms=600_000, disconnect_grace_ms=60_000, **PATIENT) as client:
            lease = await client.acquire("kept")
            for voter in voters.values():
                voter.signal(signal.SIGTERM)
            await eventually(lambda: all(voter.exit_status == 0 for voter in voters.values()), WAIT_S)
            for voter in voters.values():
                await voter.start()
            await asyncio.wait_for(asyncio.gather(*(voter.until_ready() for voter in voters.values())), 2 * WAIT_S)
            assert await lease.check() and lease.valid


async def test_a_voter_without_a_majority_does_not_wait_for_a_local_agent():
    async with cluster(3) as (_, voters):
        last, *others = voters.values()
        stubs = Stubs(last.address)
        async with stubs.channel, agent(stubs, **BRITTLE):
            for voter in others:
                await voter.kill()
            last.signal(signal.SIGTERM)
            await eventually(lambda: last.exit_status == 0, WAIT_S)
