"""Warnings about webhooks and the messages about approvals, from a real sidecar to the CLI, the client and a chat."""

from __future__ import annotations

import asyncio
import json
import re
import shlex

import pytest
import tenure

from sidecar.cli.app import run
from tests.client.jobs.test_tracing import uses_all
from tests.duties.test_webhooks import Receiver
from tests.duties.test_webhooks import serve as serve
from tests.support import sidecars
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process

DEAD = "http://127.0.0.1:1/s3cret"
NOT_SENT = "nothing will be sent there, because the setting hooks_allowed does not cover http://127.0.0.1:1 "
JOB = {"owner": "a", "runbook_url": "https://r.test"}


class World:
    def __init__(self, serve, folder, capsys, **settings):
        self.chat = Receiver()
        self._folder = folder
        self._capsys = capsys
        self.url = f"http://127.0.0.1:{serve(self.chat)}"
        self.node = sidecars.one(folder, hooks_allowed=self.url, **settings)

    def call(self, line):
        verb, noun, *rest = shlex.split(line)
        status = run([verb, noun, "--address", self.node.address, "--timeout", "30s", *rest])
        output = "".join(self._capsys.readouterr())
        assert status == 0, output
        return output

    def apply(self, flags="", **content):
        (self._folder / "j.yaml").write_text(json.dumps(content))
        return self.call(f"job apply -f {self._folder}/j.yaml --reason test {flags}")

    async def deploy(self, tenant, **options):
        """Define one job with a decorator, and another with apply_job."""
        agent = tenure.Agent("a", address=self.node.address, tenant=tenant)
        stop = asyncio.Event()
        agent.job("coded", **options, **JOB)(lambda run: None)
        working = asyncio.create_task(agent.work(stop=stop))
        client = await agent.connect()
        await client.apply_job("applied", **options, **JOB)

        async def is_served():
            return any([each.workers async for each in client.list_jobs("coded")])

        await eventually(is_served)
        stop.set()
        await working
        await agent.close()

    def ask(self, job):
        """Trigger a job, and return the lines of the chat's message."""
        before = len(self.chat.requests)
        self.call(f"job trigger --reason test --payload x -- {job}")
        wait_until(lambda: len(self.chat.requests) > before)
        return json.loads(self.chat.requests[-1][2])["text"].splitlines()


@pytest.fixture
def world(request, serve, tmp_path, capsys):
    world = World(serve, tmp_path, capsys, **getattr(request, "param", {}))
    world.node.start()
    try:
        asyncio.run(world.node.ready())
        asyncio.run(uses_all(world.node))
        yield world
    finally:
        world.node.kill()


def test_every_way_to_set_a_dead_webhook_warns(world, caplog):
    budgets = [{"name": "b", "usd": "1/day", "notify": DEAD}]
    job = {"name": "j", "schedule": "manual", **JOB}
    found = [world.apply(flags, budgets=budgets) for flags in ("--dry-run", "", "", "--json", "-o markdown")]
    found += [world.call("budget show b")]
    assert "warning" not in world.apply(budgets=[{"name": "b", "usd": "1/day"}])
    found += [world.call("budget rollback b --reason test")]
    found += [world.apply(budgets=[budgets[0] | {"usd": "2/day"}], jobs=[job])]
    assert all(each.count(f"budget b: notify: {NOT_SENT}") == 1 and "s3cret" not in each for each in found), found

    found = [world.apply(jobs=[job | {"on_failure": DEAD}]), world.call("job show j")]
    assert "warning" not in world.apply(jobs=[job])
    found += [world.call("job rollback j --reason test")]
    found += [world.call(f"tenant hooks {tenant} --on-failure {DEAD} --reason test") for tenant in ("default", "*")]
    assert all(each.count(f"on_failure: {NOT_SENT}") == 1 for each in found), found

    for _ in range(2):
        asyncio.run(world.deploy("default", on_failure=DEAD))
    logged = [each.partition(":")[0] for each in caplog.messages if f"on_failure: {NOT_SENT}" in each]
    assert sorted(logged) == ["job 'applied'", "job 'coded'"] and "s3cret" not in caplog.text


def test_program_hears_of_its_budget_and_of_missing_jobs_only(world, caplog):
    world.apply(budgets=[{"name": "mute", "usd": "1/day", "notify": DEAD}])

    async def deploy():
        agent = tenure.Agent("a", address=world.node.address)
        stop = asyncio.Event()
        agent.job("first", on_failure="second", on_missed="typo", budget="mute", **JOB)(lambda run: None)
        agent.job("second", on_failure="second", **JOB)(lambda run: None)
        working = asyncio.create_task(agent.work(stop=stop))
        await eventually(lambda: "job 'second': on_failure: no job notifies itself" in caplog.messages)
        stop.set()
        await working
        await agent.close()

    asyncio.run(deploy())
    missing, dead = (each for each in caplog.messages if each.startswith("job 'first'"))
    assert missing.endswith("on_missed: there is no job typo yet") and f"budget mute: notify: {NOT_SENT}" in dead


@pytest.mark.parametrize(
    ("world", "tenant"),
    [({"tenants": "-x"}, "-x"), ({"page_url": "https://tenure.test"}, "default")],
    indirect=["world"],
)
def test_approval_message_has_a_link_or_the_reason(world, tenant):
    url = f"{world.url}/s3cret#format=slack"

    asyncio.run(world.deploy(tenant, approval={"required": "always", "notify": url}))
    _, request, approve, _, no_link, trust = world.ask(f"{tenant}/coded")
    assert re.fullmatch(r"Request ID: a\d+", request) and "no operator has trusted this webhook" in no_link
    assert "is approved" in world.call(approve.removeprefix("Approve: tenure "))
    trusted = world.call(trust.partition(": tenure ")[2].replace("URL", url))
    first, _, _, reject, *rest = world.ask(f"{tenant}/coded")
    assert "is rejected" in world.call(reject.removeprefix("Reject: tenure "))
    if tenant == "default":
        assert (
            "now gets approval links" in trusted
            and "https://tenure.test/approve.html#" in first
            and rest == ["Payload: x"]
        )
    else:
        assert "now gets" not in trusted and "page_url is not set" in trusted
        assert "because the sidecar's setting page_url is not set" in rest[0] and "approve.html" not in first


def test_client_returns_the_warnings_of_a_request(world):
    async def remove_the_policy():
        agent = tenure.Agent("a", address=world.node.address)
        client = await agent.connect()
        await client.apply_job("j", approval={"required": "always"}, **JOB)
        await client.apply_job("j", **JOB)
        await client.trigger_job("j")
        (request,) = await client.list_approvals()
        await agent.close()
        return request.warnings

    assert asyncio.run(remove_the_policy()) == (
        "This change removes the approval. Later runs and changes will need none.",
    )
