"""Hooks from a job to a server: what arrives, how it is verified, and what is never sent."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tenure.v1 import tenant_pb2

from sidecar.core.kernel.levels import LEVEL
from sidecar.duties.webhook_urls import check_allowed, check_url
from tests.docs.page import block
from tests.services.api import DEADLINE_S, Code, refused
from tests.services.cluster import running_cluster
from tests.services.translate.webhook_server import SECRET, hooked, status_warnings
from tests.services.work import BY, apply, assigned, complete, definition, explain, fail, trigger, worker
from tests.support.receivers import ROUTING_KEY, PagerDuty
from tests.support.waiting import eventually


def verified(headers: dict[str, str], body: bytes, key: str) -> bool:
    """Verify a signature with the code from docs/guide/notifications.md."""
    names: dict[str, Any] = {}
    exec(block("guide/notifications.md", "def verified"), names)
    return bool(names["verified"](headers, body, key))


async def test_a_failure_and_the_recovery_arrive_signed() -> None:
    async with hooked() as (stubs, server, address):
        server.answers = ["HTTP/1.1 204 No Content"]
        hooks = {"on_failure": f"{address}/tenure/a?b=c", "on_recovery": f"{address}/tenure"}
        applied = await apply(stubs, definition("invoice", owner="billing", **hooks), actor="ann")
        assert not applied.jobs[0].warnings
        async with worker(stubs, ["invoice"]) as one:
            await trigger(stubs, "invoice")
            await one.do(2, **fail(await assigned(one), "LedgerError: it answers 503", retryable=False))
            await trigger(stubs, "invoice")
            await one.do(3, **complete(await assigned(one, 2)))
            await eventually(lambda: len(server.requests) == 2)
        (first, headers, body), (second, _, recovered) = sorted(
            server.requests, key=lambda each: b"recovered" in each[2]
        )
        assert (first, second) == ("POST /tenure/a?b=c HTTP/1.1", "POST /tenure HTTP/1.1")
        assert verified(headers, body, SECRET) and not verified(headers, body + b" ", SECRET)
        event = json.loads(body)
        assert event["type"] == "job.failed" and event["data"]["error"] == "LedgerError"
        documented = json.loads(block("guide/notifications.md", "job.failed"))
        assert documented.keys() == event.keys()
        assert documented["data"].keys() == event["data"].keys() - {"diagnosis"}
        assert json.loads(recovered)["data"]["since"] == event["data"]["since"] == event["timestamp"]


@pytest.mark.slow
async def test_a_recovery_does_not_overtake_a_failure_that_got_a_429() -> None:
    async with hooked() as (stubs, server, address):
        server.answers = ["HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1", "HTTP/1.1 204 No Content"]
        await apply(stubs, definition("invoice", on_failure=f"{address}/tenure/a", on_recovery=f"{address}/tenure/b"))
        async with worker(stubs, ["invoice"]) as one:
            await trigger(stubs, "invoice")
            await one.do(2, **fail(await assigned(one), retryable=False))
            await trigger(stubs, "invoice")
            await one.do(3, **complete(await assigned(one, 2)))
            await eventually(lambda: len(server.requests) == 3)
        assert [json.loads(body)["type"] for *_, body in server.requests] == ["job.failed"] * 2 + ["job.recovered"]


async def test_url_fragment_selects_format_and_is_validated() -> None:
    async with hooked() as (stubs, server, address):
        url = f"{address}/tenure#routing_key=short&format=pagerduty"
        wrong = await refused(apply(stubs, definition("invoice", on_failure=url)))
        assert wrong.code is Code.INVALID_ARGUMENT and "routing_key" in wrong.message and "short" not in wrong.message
        mistyped = await apply(stubs, definition("invoice", on_failure=f"{address}/tenure#fromat=slack"))
        assert "a part after '#' is ignored" in str(mistyped).replace("\\", "")
        url = f"{address}/tenure#format=pagerduty&routing_key={ROUTING_KEY}"
        await apply(stubs, definition("invoice", on_failure=url))
        async with worker(stubs, ["invoice"]) as one:
            await trigger(stubs, "invoice")
            await one.do(2, **fail(await assigned(one), retryable=False))
            await trigger(stubs, "invoice")
            await one.do(3, **complete(await assigned(one, 2)))
            await eventually(lambda: len(server.requests) == 2)
        pager = PagerDuty()
        for first, headers, body in server.requests:
            assert first == "POST /tenure HTTP/1.1" and "Webhook-Signature" not in headers
            pager.receive(body)
        assert len(pager.pages) == 1 and not pager.open


async def test_redirect_is_not_followed_and_disallowed_url_gets_nothing() -> None:
    async with hooked() as (stubs, server, address):
        server.answers = ["HTTP/1.1 302 Found"]
        beyond = definition("beyond", on_failure=f"{address}/other")
        moved = definition("moved", on_failure=f"{address}/tenure")
        applied = await apply(stubs, beyond, moved, actor="ann")
        assert "does not cover" in applied.jobs[0].warnings[0] and not applied.jobs[1].warnings
        async with worker(stubs, ["*"], slots=2) as one:
            for number, name in enumerate(("beyond", "moved"), 1):
                await trigger(stubs, name)
                await one.do(number + 1, **fail(await assigned(one, number), retryable=False))

            async def said() -> bool:
                texts = [(await explain(stubs, name)).explanation for name in ("beyond", "moved")]
                return "not sent: the setting hooks_allowed" in texts[0] and "redirects are not followed" in texts[1]

            await eventually(said)
        assert "A notification has not reached http://127.0.0.1" in await status_warnings(stubs)
        assert {first for first, _, _ in server.requests} == {"POST /tenure HTTP/1.1"}


async def test_missing_key_warns_only_for_generic_format(tmp_path: Path) -> None:
    url = "http://127.0.0.1:1"
    async with running_cluster(tmp_path, hooks_allowed=(url,)) as cluster:
        await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
        job = definition("j", on_failure=f"{url}#format=slack", on_missed=url)
        (warning,) = (await apply(cluster.stubs(local=True), job, actor="ann")).jobs[0].warnings
        assert warning.startswith("on_missed") and "hooks_key is not set" in warning


async def test_tenant_webhooks_apply_to_all_its_jobs() -> None:
    async with hooked("") as (stubs, server, address):
        wrong = tenant_pb2.SetTenantHooksRequest(
            tenant="default", hooks={"on_failure": "ftp://x"}, request_id="a", **BY
        )
        answer = await refused(stubs.tenant.SetTenantHooks(wrong, timeout=DEADLINE_S))
        assert answer.code is Code.INVALID_ARGUMENT and "hooks.on_failure" in answer.message
        right = tenant_pb2.SetTenantHooksRequest(tenant="default", hooks={"on_failure": address}, request_id="b", **BY)
        await stubs.tenant.SetTenantHooks(right, timeout=DEADLINE_S)
        listed = await stubs.tenant.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
        assert [each.hooks.on_failure for each in listed.tenants] == [address, ""]
        fleet = tenant_pb2.SetTenantHooksRequest(hooks={"on_missed": address}, request_id="c", **BY)
        await stubs.tenant.SetTenantHooks(fleet, timeout=DEADLINE_S)
        listed = await stubs.tenant.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
        assert listed.cluster.hooks.on_missed == address
        await apply(stubs, definition("plain"), actor="ann")
        async with worker(stubs, ["plain"]) as one:
            await trigger(stubs, "plain")
            await one.do(2, **fail(await assigned(one), retryable=False))
            await eventually(lambda: len(server.requests) == 1)


@pytest.mark.parametrize(
    ("target", "covered"),
    [
        ("https://hooks.example.org/tenure", True),
        ("https://hooks.example.org:443/tenure/a?b", True),
        ("HTTPS://Hooks.Example.org/tenure/", True),
        ("https://hooks.example.org/tenure2", False),
        ("https://hooks.example.org/tenure/../other", False),
        ("https://hooks.example.org/tenure/%2e%2e/other", False),
        ("https://hooks.example.org/", False),
        ("http://hooks.example.org/tenure", False),
        ("https://hooks.example.org:8443/tenure", False),
        ("https://hooks.example.org.evil.test/tenure", False),
        ("https://hooks.example.org@evil.test/tenure", False),
        ("https://hooks.example.org/tenure\r\nX: y", False),
    ],
)
def test_allowlist_entry_covers_host_and_subpaths(target: str, covered: bool) -> None:
    assert (check_allowed(target, ["https://hooks.example.org/tenure"]) == "") is covered
    assert check_allowed(target, [])


def test_invalid_webhook_url_is_rejected() -> None:
    assert not check_url("https://[::1]:8080/a")
    for text in ("ftp://h", "https://", "https://h:port/", "https://h:99999/", "https://user:word@h/", "https://h/a b"):
        assert check_url(text), text
