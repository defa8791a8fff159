"""The commands in delivered messages fit a line, and work when pasted although the job has run again since."""

import asyncio
import re

import pytest
from tenure.v1 import job_pb2

from sidecar.core.coordination import election_health
from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import agent
from tests.cli.console import Console
from tests.client.budget_helpers import set_budget
from tests.end_to_end.test_outage import Server
from tests.services.api import get_lease
from tests.services.cluster import running_cluster
from tests.services.overview.sickness import abandon
from tests.services.work import apply, definition, machine, trigger
from tests.support.waiting import eventually

pytestmark = pytest.mark.gate

LINE_MAX = 100


class Chat:
    """A cluster whose default webhook is a chat, and a worker for the job ``mail.eu``."""

    def __init__(self, cluster, url, messages, worker, directory):
        self.cluster = cluster
        self.url = url
        self.messages = messages
        self.worker = worker
        self.console = Console(cluster[0].address, "default", directory)

    async def define(self, **spec):
        parallel = {"overlap_policy": "OVERLAP_POLICY_ALLOW", "concurrent_max": 8}
        await apply(self.cluster.stubs(), definition("mail.eu", **parallel, **spec))

    async def trigger(self):
        await trigger(self.cluster.stubs(), "mail.eu")

    async def start(self):
        await self.trigger()
        return await self.worker.claim("mail.eu")

    async def run(self, command):
        return (await asyncio.to_thread(self.console.paste, f"{command} --address {self.console.address}")).text

    async def find(self, start):
        """Wait for the first advised command that starts so."""
        pattern = re.compile(rf": (tenure {start} .*)")
        await eventually(lambda: pattern.search("\n".join(self.messages)), 30)
        command = pattern.search("\n".join(self.messages))[1]
        assert len(command) <= LINE_MAX
        return command


@pytest.fixture
async def chat(tmp_path):
    receiver = Server()
    async with await asyncio.start_server(receiver.serve, "127.0.0.1", 0) as listener:
        origin = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with running_cluster(tmp_path, hooks_allowed=(origin,)) as cluster:
            await eventually(lambda: machine(cluster).level == LEVEL)
            async with agent(cluster[0].address) as worker:
                made = Chat(cluster, f"{origin}/chat#format=slack", receiver.chat, worker, tmp_path)
                await made.run(f"tenure tenant hooks default --on-failure {made.url} --on-missed {made.url} --reason x")
                await made.define()
                yield made


async def test_failure_is_shown_after_a_success(chat):
    await chat.worker.fail(await chat.start(), "KeyError: ann", retryable=False)
    await chat.worker.complete(await chat.start())
    assert "KeyError: ann" in await chat.run(await chat.find("explain"))


async def test_hold_is_shown_after_a_success(chat):
    run = await chat.start()
    key = await chat.worker.doubt(run, "email", "ann", "TimeoutError")
    await chat.worker.complete(run)
    await chat.worker.complete(await chat.start())
    assert "email (ann)" in await chat.run(await chat.find("explain"))
    assert "held for review" in chat.messages[0]
    for command in (
        "job held",
        "job ls",
        "job show mail.eu",
        "job occurrences mail.eu",
        "dedup ls",
        f"dedup get {key}",
    ):
        text = await chat.run(f"tenure {command}")
        assert re.search("held for review|in doubt", text) and not re.search('unknown(?! user|")', text), text


async def test_missed_occurrence_is_shown_after_a_success(chat):
    await chat.define(starting_deadline_ms=1_000, schedule={"interval": {"every_ms": 3_000}})
    command = await chat.find("explain")
    await chat.define()
    await chat.worker.complete(await chat.start())
    assert "starting deadline" in await chat.run(command)


async def test_settling_a_cost_unblocks_the_job(chat):
    await set_budget(chat.cluster.stubs(), "models", 1_000)
    await chat.define(budget="models", estimated_tokens=100)
    unconfirmed = {"tokens": 1_000, "causes": [{"code": "http_500", "count": 1}]}
    named = chat.worker._named(await chat.start())
    await chat.worker.stub.CompleteRun(
        job_pb2.CompleteRunRequest(**named, spent={"tokens": 1_000}, in_doubt=unconfirmed), timeout=10
    )
    await chat.trigger()
    await chat.trigger()
    claim = job_pb2.ClaimRunRequest(tenant="default", session_id=chat.worker.session, jobs=["mail.eu"], wait_ms=0)
    assert not (await chat.worker.stub.ClaimRun(claim, timeout=10)).HasField("run")
    assert "unconfirmed" in await chat.run(await chat.find("explain"))
    await chat.run(await chat.find("budget settle") + " --yes")
    await chat.worker.claim("mail.eu")


@pytest.mark.parametrize("verb", ["approve", "reject"])
async def test_decision_ends_only_its_request(chat, verb):
    await chat.define(approval={"required": "APPROVAL_REQUIRED_ALWAYS", "notify": chat.url})
    await chat.trigger()
    command = await chat.find(f"approval {verb}")
    await chat.trigger()
    await chat.run(command)
    left = await chat.run("tenure approval ls")
    assert "mail.eu" in left and command.rpartition("/")[2] not in left.split()


async def test_retirement_forgets_the_election(chat, monkeypatch):
    monkeypatch.setattr(election_health, "NO_LEADER_MS", 0)
    monkeypatch.setattr(election_health, "NO_LEADER_ALERT_MS", 0)
    await abandon(chat.cluster, "mail.poller", monkeypatch)
    await chat.run(await chat.find("lease retire"))
    assert not (await get_lease(chat.cluster.stubs(), "mail.poller")).HasField("election")


@pytest.mark.parametrize(
    ("kind", "warning", "label"),
    [("state", "WITHOUT", "Continue without the change"), ("inputs", "does NOT run", "Accept the stored outcome")],
)
async def test_hold_of_one_call_is_no_doubt_and_no_path(chat, kind, warning, label):
    run = await chat.start()
    await chat.worker.hold(run, kind, "book", "book has changed deps.token")
    await chat.worker.fail(run, "book has changed deps.token", retryable=True)
    assert warning in await chat.run(await chat.find("explain"))
    text = "\n".join(chat.messages)
    assert f"{label} / Give up" in text and not re.search("doubt|path", text), text
