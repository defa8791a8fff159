"""Failed work and results on three real sidecars that restart from snapshots, which empties their caches."""

import asyncio
import contextlib

import pytest
import tenure
from tenure.v1 import cluster_pb2

from tests.cli.shell import Shell
from tests.end_to_end.test_restarts import connected, has_newest_level
from tests.services import work
from tests.services.api import DEADLINE_S
from tests.support.sidecars import all_ready, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

JOB: tenure.JobOptions = {"owner": "tests", "runbook_url": "https://runbooks.test/job", "attempts_max": 1}


@contextlib.asynccontextmanager
async def started(folder, **settings):
    nodes = list(three(folder, **settings).values())
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.start()
            stack.callback(node.kill)
        await all_ready(nodes)
        async with connected(nodes[0]) as stubs:
            await eventually(lambda: has_newest_level(stubs))
        yield nodes


async def restart(nodes):
    for node in nodes:
        async with connected(node) as stubs:
            await work.get_job(stubs, "order")  # waits until the node has caught up
            await stubs.cluster.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=DEADLINE_S)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    await all_ready(nodes)


def serving(node, *, is_broken=False):
    agent = tenure.Agent("orders", address=node.address)

    @agent.job("order", **JOB)
    async def order(run: tenure.Run) -> str:
        if is_broken and run.json()["bad"]:
            raise ValueError("no such product")
        return run.json()["text"]

    return agent


async def run_order(agent, key, text, *, bad=False):
    return await agent.wait_for_result(await agent.trigger_job("order", key=key, payload={"text": text, "bad": bad}))


async def test_results_beyond_the_count_can_be_collected(tmp_path):
    async with started(tmp_path) as nodes:
        agent = serving(nodes[0])
        async with agent.lifespan():
            await asyncio.gather(*(run_order(agent, f"order-{number}", f"text {number}") for number in range(150)))
        await restart(nodes)
        agent = serving(nodes[1])
        async with agent.lifespan():
            for number in range(150):
                assert await agent.wait_for_result("order", key=f"order-{number}") == f"text {number}"


async def test_failures_outlast_a_full_store_until_they_are_retried_or_given_up(tmp_path):
    async with started(tmp_path, limits_job_bytes_max=50_000) as nodes:
        agent = serving(nodes[0], is_broken=True)
        async with agent.lifespan():
            for key in ("retried", "given-up"):
                with pytest.raises(tenure.OccurrenceFailed):
                    await run_order(agent, key, key * 500, bad=True)
            for number in range(40):
                await run_order(agent, f"order-{number}", "r" * 2_000)
        await restart(nodes)

        shell = Shell(nodes[1].address, "default")
        agent = serving(nodes[1])

        async def read_status():
            return (await asyncio.to_thread(shell.paste, f"tenure status --all --address {shell.address} || true")).text

        async def is_listed(count):
            return f"{count} occurrence" in await read_status()

        async def is_gone():
            return "no such product" not in await read_status()

        async with agent.lifespan():
            await eventually(lambda: is_listed(2))
            again = await agent.trigger_job("order", key="retried", payload={"text": "retried" * 500, "bad": True})
            await agent.retry_job(again)
            assert await agent.wait_for_result("order", key="retried") == "retried" * 500
            await eventually(lambda: is_listed(1))
            await asyncio.to_thread(shell.tenure, "job resolve order --all --as failed --reason refunded --yes")
            await eventually(is_gone)
