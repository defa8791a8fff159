"""Budget calls use the stream, and pass through relays of both releases."""

import hashlib

import grpc.aio
import pytest
import tenure
from tenure._session.connection.session import Session
from tenure.v1 import access_pb2, access_pb2_grpc

from scripts import releases
from scripts.relays import relay_environment
from tests.support.sidecars import running_relay
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, cluster
from tests.upgrade.fleet import start

pytestmark = pytest.mark.process


@pytest.fixture
def streamed(monkeypatch):
    """Return the budget operations that clients have put on their streams."""
    fields = []
    submit = Session.submit

    def record(session, operation, request):
        if "budget" in operation.kind.field:
            fields.append(operation.kind.field)
        submit(session, operation, request)

    monkeypatch.setattr(Session, "submit", record)
    return fields


async def change_budget(client):
    await client.set_budget("b", usd="1/day")
    await client.set_budget("b", tokens="5/day")
    cap = (await client.get_budget("b")).cap
    assert (cap.usd, cap.tokens) == (1, 5)
    await client.delete_budget("b")


async def create_token(address, role):
    token = f"tenure_{role * 9}"
    request = access_pb2.CreateTokenRequest(
        name=role.lower(), tenant="default", role=f"ACCESS_ROLE_{role}", actor="ann", reason="test",
        sha256=hashlib.sha256(token.encode()).digest(), expires_after_ms=3_600_000, request_id=role,
    )  # fmt: skip
    async with grpc.aio.insecure_channel(address) as channel:
        await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request, timeout=STOP_S)
    return token


@pytest.mark.parametrize("is_voter_old", [True, False])
async def test_relay_of_the_other_release_keeps_roles(tmp_path, is_voter_old, streamed):
    old = releases.get(releases.LATEST)
    of_voter, of_relay = (old, NOW) if is_voter_old else (NOW, old)
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await start(nodes, of_voter)
        tokens = {role: await create_token(nodes.address("n1"), role) for role in ("OPERATOR", "AGENT")}
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values()) | of_relay.environment
        async with running_relay("r1", nodes.folder, environment) as relay:
            await relay.voter()
            assert of_relay.version in await relay.get("/metrics")
            async with tenure.connect(relay.address, timeout=STOP_S, token=tokens["OPERATOR"]) as backend:
                await change_budget(backend)
            for token in (tokens["AGENT"], None):
                async with tenure.connect(relay.address, timeout=STOP_S, token=token) as worker:
                    with pytest.raises(tenure.PermissionDenied, match="SetBudget needs the role operator"):
                        await worker.set_budget("b", usd="9/day")
                    with pytest.raises(tenure.NotFound):
                        await worker.get_budget("b")
    assert streamed.count("set_budget") == 5
