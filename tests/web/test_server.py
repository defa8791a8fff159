"""The page's server: what it gives to whom, and what another site's page cannot do."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from tenure.v1 import access_pb2, access_pb2_grpc

from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.calls.access.roles import NEEDED
from sidecar.web.server import BODY_BYTES_MAX, DashboardServer
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.work import apply, definition
from tests.support.waiting import eventually

TOKEN = "tenure_" + "t" * 43
JSON = {"Content-Type": "application/json"}


class Page:
    def __init__(self, session: aiohttp.ClientSession, port: int) -> None:
        self.session = session
        self.address = f"http://127.0.0.1:{port}"

    async def call(self, method: str, request: Any = None, **headers: str) -> tuple[int, Any]:
        body = json.dumps(request or {})
        async with self.session.post(f"{self.address}/call/{method}", data=body, headers={**JSON, **headers}) as answer:
            text = await answer.text()
            return answer.status, json.loads(text) if answer.content_type == "application/json" else text


@pytest_asyncio.fixture(loop_scope="function")
async def page(cluster: Cluster) -> AsyncIterator[Page]:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    server = DashboardServer(cluster[0].api, "default", ("ops.example",))
    await server.start("127.0.0.1", 0)
    stub = access_pb2_grpc.AccessServiceStub(cluster.stubs().channel)
    request = access_pb2.CreateTokenRequest(
        name="ann", role=access_pb2.ACCESS_ROLE_OPERATOR, sha256=hashlib.sha256(TOKEN.encode()).digest(),
        expires_after_ms=60_000, actor="ann", reason="test",
    )  # fmt: skip
    await stub.CreateToken(request, timeout=DEADLINE_S)
    await apply(
        cluster.stubs(), definition("mine", payload=b"secret"), definition("theirs", tenant="other"), actor="ann"
    )
    async with aiohttp.ClientSession() as session:
        yield Page(session, server.port)
    await server.stop()


async def test_anonymous_user_reads_one_tenant_and_cannot_write(page: Page) -> None:
    status, found = await page.call("OverviewService.GetOverview")
    assert status == 200 and [team["tenant"] for team in found["teams"]] == ["default"]
    status, found = await page.call("JobService.GetJob", {"tenant": "default", "name": "mine"})
    assert status == 200 and "c2VjcmV0" not in json.dumps(found)
    assert (await page.call("JobService.GetJob", {"tenant": "other", "name": "theirs"}))[0] == 403
    trigger = {"tenant": "default", "name": "mine", "actor": "x", "reason": "y"}
    status, refusal = await page.call("JobService.TriggerJob", trigger)
    assert status == 403 and "role" in refusal["message"]


async def test_concurrent_dashboards_share_cached_overview(page: Page) -> None:
    answers = await asyncio.gather(*(page.call("OverviewService.GetOverview") for _ in range(100)))
    assert {status for status, _ in answers} == {200}
    assert len({found["wallMs"] for _, found in answers}) < 10


async def test_valid_token_can_write_and_invalid_token_cannot(page: Page) -> None:
    trigger = {"tenant": "other", "name": "theirs", "actor": "x", "reason": "y"}
    assert (await page.call("JobService.TriggerJob", trigger, Authorization=f"Bearer {TOKEN}"))[0] == 200
    status, _ = await page.call("OverviewService.GetOverview", Authorization=f"Bearer {TOKEN[:-1]}x")
    assert status in (401, 403)


async def test_cross_site_requests_are_rejected(page: Page) -> None:
    overview = "OverviewService.GetOverview"
    assert (await page.call(overview, Origin="https://evil.example"))[0] == 403
    assert (await page.call(overview, Host="evil.example"))[0] == 421
    assert (await page.call(overview, Host="ops.example", Origin="https://ops.example"))[0] == 200
    assert (await page.call(overview, **{"Content-Type": "text/plain"}))[0] == 405
    async with page.session.get(f"{page.address}/call/{overview}") as answer:
        assert answer.status == 405
    async with page.session.get(page.address) as answer:
        policy = answer.headers["Content-Security-Policy"]
        assert answer.status == 200 and "default-src 'none'" in policy and "unsafe" not in policy


async def test_malformed_requests_get_status_400(page: Page, caplog: pytest.LogCaptureFixture) -> None:
    call = "/call/JobService.GetJob"
    local = "Host: localhost"
    bodies = (b"5", b"null", b"\xff", b'{"name": "\\ud800"}', b'{"\\ud800": 1}', b'{"consistency": 1e999}')
    for target, headers, body in (
        ("/", "Host: [bad", b""),
        ("/", "Host: [bad]", b""),
        ("http://[bad/", local, b""),
        (call, f"{local}\r\nOrigin: http://[bad", b""),
        *((call, local, body) for body in bodies),
    ):
        reader, writer = await asyncio.open_connection("127.0.0.1", int(page.address.rpartition(":")[2]))
        head = f"POST {target} HTTP/1.1\r\n{headers}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\n\r\n".encode() + body)
        response = await reader.read()
        writer.close()
        await writer.wait_closed()
        assert response.startswith(b"HTTP/1.1 400 "), (target, headers, body)
    assert not [record for record in caplog.records if record.exc_info]


async def test_dashboard_link_cannot_create_tokens(page: Page) -> None:
    def request(name: str) -> dict[str, Any]:
        digest = base64.b64encode(hashlib.sha256(f"tenure_{name}".encode()).digest()).decode()
        return {"name": name, "role": 3, "sha256": digest, "expiresAfterMs": 60_000, "actor": "ann", "reason": "test"}

    for name in ("page-0123abcd", "dev-page"):
        assert (await page.call("AccessService.CreateToken", request(name), Authorization=f"Bearer {TOKEN}"))[0] == 200
        for method, fields in (("AccessService.CreateToken", request("x")), ("ApprovalService.CreateApprovalLink", {})):
            status, error = await page.call(method, fields, Authorization=f"Bearer tenure_{name}")
            assert status == 403 and "dashboard link" in error["message"]


async def test_invalid_call_gets_4xx_status(page: Page) -> None:
    for method in ("", "JobService", "JobService.Nothing", "LeaseService.GetJob", "SessionService.Connect"):
        assert (await page.call(method))[0] == 404, method
    assert (await page.call("JobService.GetJob", {"nme": "x"}))[0] == 400
    assert (await page.call("JobService.GetJob", ["x"]))[0] == 400
    too_large = {"tenant": "default", "name": "x" * BODY_BYTES_MAX}
    assert (await page.call("JobService.GetJob", too_large))[0] == 413


async def test_dashboard_calls_require_their_role(page: Page) -> None:
    """A stream is no call of the page."""
    streams = ("SessionService.Connect", "ClusterService.SaveBackup")
    for name, needed in NEEDED.items():
        if needed > Role.VIEWER:
            status, _ = await page.call(name)
            assert status == (404 if name in streams else 403), name


async def test_concurrent_dashboards_share_one_encoding(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[Any] = []
    monkeypatch.setattr("sidecar.web.server._encode", lambda message: encoded.append(message) or b"{}")
    monkeypatch.setattr("sidecar.services.overview.operations.SCAN_INTERVAL_S", 600)
    server = DashboardServer(cluster[0].api, "default", ())
    calls = (server._respond_to_call("OverviewService.GetOverview", {}, b"{}", "test") for _ in range(10))
    assert [each.status for each in await asyncio.gather(*calls)] == [200] * 10
    assert len(encoded) == 1


async def test_call_that_never_finishes_gets_a_response(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.web.server.RESPONSE_MAX_S", 0)
    monkeypatch.setattr("sidecar.web.server.serve_unary", lambda *_: asyncio.Event().wait())
    server = DashboardServer(cluster[0].api, "default", ())
    response = await server._respond_to_call("OverviewService.GetOverview", {}, b"{}", "test")
    assert b"overloaded" in response.body
