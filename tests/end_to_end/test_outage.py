"""An outage of a model server that keeps its own bill: what people read, and the command that repairs it."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import sys
from contextlib import asynccontextmanager

import pytest
import tenure
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2

from tests.cli.jobs.test_commands import CLEAN
from tests.client.conftest import folder as folder
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, last, machine, trigger
from tests.support.receivers import read_slack
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

# A request reserves a little more than $0.02, and an answer costs $0.002.
PRICE = tenure.Price(input=0, output=20)
ANSWER_MICROS = 2_000
CAP_MICROS = 125_000
REQUEST = {"model": "m", "max_tokens": 1_000, "messages": [{"role": "user", "content": "hi"}]}
USAGE = {"prompt_tokens": 5, "completion_tokens": 100, "total_tokens": 105}
CUSTOMERS = ("ann", "bob", "eve")


class Server:
    """A model that answers 502 to its next ``failures`` requests, and a chat."""

    def __init__(self):
        self.bill = 0
        self.failures = 0
        self.chat = []

    async def serve(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        body = await reader.readexactly(int(re.search(r"(?i)content-length: (\d+)", head)[1]))
        status = 200
        answer = b"{}"
        if head.startswith("POST /chat "):
            self.chat.append(read_slack(body)[0])
        elif self.failures:
            status = 502
            self.failures = self.failures - 1
        else:
            self.bill += ANSWER_MICROS
            answer = json.dumps({"object": "chat.completion", "model": "m", "choices": [], "usage": USAGE}).encode()
        writer.write(
            b"HTTP/1.1 %d X\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%b" % (status, len(answer), answer)
        )
        writer.close()


@asynccontextmanager
async def outage(folder, **last_job):
    """Yield once five requests of three customers have failed, and their shared budget blocks the third."""
    server = Server()
    async with await asyncio.start_server(server.serve, "127.0.0.1", 0) as listener:
        host = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with (
            running_cluster(folder, hooks_allowed=(f"http://{host}",)) as cluster,
            tenure.connect(cluster[0].socket) as client,
            tenure.metering.async_client(price=PRICE, library="httpx2") as http,
        ):
            stubs = cluster.stubs()
            cap = {"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_MONTH", "amount": CAP_MICROS}
            for name, spec in (
                ("all", {"notify": f"http://{host}/chat#format=slack"}),
                *((each, {"parent": "all"}) for each in CUSTOMERS),
            ):
                request = budget_pb2.SetBudgetRequest(
                    tenant="default", name=name, spec={"caps": [cap], **spec}, actor="t"
                )
                await budget_pb2_grpc.BudgetServiceStub(stubs.channel).SetBudget(request, timeout=60)
            failures = dict(zip(CUSTOMERS, (2, 2, 1), strict=True))

            async def handler(run):
                server.failures = failures.pop(run.job, 0)
                for _ in range(1 + (run.job == "eve")):
                    while (await http.post(f"http://{host}/v1/chat/completions", json=REQUEST)).status_code != 200:
                        pass

            for name in CUSTOMERS:
                client.job(name)(handler)
                await apply(
                    stubs, definition(name, budget=name, estimated_cost_micros=1, **last_job if name == "eve" else {})
                )
            working = asyncio.create_task(client.work(finish_timeout=0))
            try:
                for name in CUSTOMERS[:2]:
                    await trigger(stubs, name)
                    await succeeded(stubs, name)
                await trigger(stubs, "eve")
                if not last_job:
                    await eventually(lambda: machine(cluster).count_budget_waiters(("default", "all")), 60)
                yield cluster, server
            finally:
                client.stop_work()
                await working


async def succeeded(stubs, name):
    async def check():
        return (await last(stubs, name)).state == job_pb2.OCCURRENCE_STATE_SUCCEEDED

    await eventually(check, 60)


async def run(cluster, command, status=0):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", *shlex.split(command)[1:],
        env=CLEAN | {"TENURE_ADDRESS": cluster[0].address, "COLUMNS": "300"},
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    text = (await process.communicate())[0].decode()
    assert process.returncode == status, text
    return text


def command_in(text):
    return re.search(r"tenure budget settle --not-billed.*--reason '\.\.\.'", text)[0]


def spent(cluster):
    return machine(cluster).budgets.table["default", "all"].accounts[-1].spent.usd_micros


async def test_outage_is_named_and_one_command_repairs_it(folder):
    async with outage(folder) as (cluster, server):
        named = "$0.10 is unconfirmed (5 calls got HTTP 502)"
        await eventually(lambda: any(named in each for each in server.chat), 60)
        chat = server.chat[0]
        explained = await run(cluster, "tenure explain eve")
        assert named in explained and "(1 call got HTTP 502)" in explained and "Raise" not in explained
        assert named in (await last(cluster.stubs(), "eve")).error, "the client's error"
        assert named in await run(cluster, "tenure status --all -o wide", status=1)
        stub = budget_pb2_grpc.BudgetServiceStub(cluster.stubs().channel)
        request = {"page_size": 2}
        first = await stub.ListUnsettledRuns(budget_pb2.ListUnsettledRunsRequest(**request), timeout=60)
        request["page_token"] = first.next_page_token
        second = await stub.ListUnsettledRuns(budget_pb2.ListUnsettledRunsRequest(**request), timeout=60)
        assert [[each.job for each in page.runs] for page in (first, second)] == [["ann", "bob"], ["eve"]]
        command = command_in(chat)
        before = spent(cluster)
        assert command in explained.splitlines() and explained.count(command) == 1

        preview = await run(cluster, command, status=2)
        assert "3 runs to settle" in preview and "(5 calls got HTTP 502)" in preview
        for selection, count in (("--budget bob", 1), ("--job '[ae]*'", 2), ("--until 1h", 0), ("--cause lost", 0)):
            text = await run(cluster, f"tenure budget settle --not-billed {selection} --dry-run --json")
            assert len(json.loads(text)["changed"]) == count
        assert spent(cluster) == before > server.bill

        assert "3 runs settled" in await run(cluster, f"{command} --yes")
        await succeeded(cluster.stubs(), "eve")
        assert "0 runs settled" in await run(cluster, f"{command} --yes")
        assert spent(cluster) == server.bill
        explained = await run(cluster, "tenure explain ann")
        assert "unconfirmed" not in explained and "$0.042" not in explained


async def test_no_raise_is_advised_after_a_repair_under_a_pause(folder):
    async with outage(folder) as (cluster, _):
        await run(cluster, "tenure pause eve --reason test")
        await run(cluster, "tenure budget settle --not-billed --reason test --yes")
        explained = await run(cluster, "tenure explain eve")
        assert "A switch stops the job" in explained and "Raise" not in explained


async def test_occurrence_at_its_cap_needs_only_a_retry_after_a_repair(folder):
    async with outage(folder, max_cost_micros=30_000) as (cluster, _):

        async def has_failed():
            return (await last(cluster.stubs(), "eve")).state == job_pb2.OCCURRENCE_STATE_FAILED

        await eventually(has_failed, 60)
        await run(cluster, f"{command_in(await run(cluster, 'tenure explain eve'))} --yes")
        explained = await run(cluster, "tenure explain eve")
        assert "has been settled. Retry it" in explained and "Raise" not in explained
        await run(cluster, "tenure job retry eve --reason test")
        await succeeded(cluster.stubs(), "eve")
