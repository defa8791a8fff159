"""The job calls of `Agent`, from async code and from threads."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from pathlib import Path

import pytest
import tenure
from tenure._api.agent import _before_fork
from tenure.testing import cluster

from tests.support.waiting import eventually

JOB: tenure.JobOptions = {"owner": "tests", "runbook_url": "https://runbooks.test/job"}


@pytest.fixture
def agent() -> Iterator[tenure.Agent]:
    with cluster():
        shop = tenure.Agent("shop", slots=2)
        shop.job("double")(lambda run: run.json() * 2)
        yield shop


async def test_triggered_job_returns_its_result(agent: tenure.Agent) -> None:
    async with agent.lifespan():
        await agent.apply_job("double", **JOB)
        occurrence = await agent.trigger_job("double", key="a", payload=21)
        assert await agent.wait_for_result(occurrence) == 42
        assert (await agent.trigger_job("double", key="a", payload=21)).repeated


async def test_plain_handler_triggers_and_waits(agent: tenure.Agent) -> None:
    @agent.job("outer")
    def outer(run: tenure.SyncRun) -> object:
        return agent.wait_for_result_sync(agent.trigger_job_sync("double", payload=4))

    async with agent.lifespan():
        await agent.apply_job("double", **JOB)
        await agent.apply_job("outer", **JOB)
        assert await agent.wait_for_result(await agent.trigger_job("outer")) == 8


def test_each_event_loop_connects_by_itself(agent: tenure.Agent) -> None:
    asyncio.run(agent.apply_job("double", **JOB))
    occurrence = agent.trigger_job_sync("double", payload=1)
    assert [each.ref for each in asyncio.run(agent.occurrences("double"))] == [occurrence.ref]


async def test_deleted_job_is_not_listed(agent: tenure.Agent) -> None:
    await agent.apply_job("a", **JOB)
    await agent.apply_job("b", **JOB)
    await agent.delete_job("a")
    assert [job.name async for job in agent.list_jobs()] == ["b"]


async def test_blocking_call_rejects_an_event_loop(agent: tenure.Agent) -> None:
    with pytest.raises(TypeError, match=r"await agent\.wait_for_result\("):
        agent.wait_for_result_sync("double", key="a")


async def test_missing_sidecar_raises_connect_error(folder: Path) -> None:
    agent = tenure.Agent("shop", f"unix:{folder}/none.sock", connect_timeout=0.01)
    with pytest.raises(tenure.ConnectError):
        await agent.trigger_job("double")
    await agent.close()


async def test_fork_closes_the_client_only_between_calls(agent: tenure.Agent) -> None:
    await agent.apply_job("double", **JOB)
    occurrence = await agent.trigger_job("double", payload=1)
    (opened,) = agent._opened.values()
    waiting = asyncio.create_task(agent.wait_for_result(occurrence))
    await eventually(lambda: not opened.idle)
    await asyncio.to_thread(_before_fork)
    assert opened.open

    waiting.cancel()
    await asyncio.wait([waiting])
    await asyncio.to_thread(_before_fork)
    assert not opened.open


def test_calls_have_the_signatures_of_the_client() -> None:
    assert inspect.signature(tenure.Agent.trigger_job_sync) == inspect.signature(tenure.Client.trigger_job)
    assert inspect.iscoroutinefunction(tenure.Agent.trigger_job)
    assert not inspect.iscoroutinefunction(tenure.Agent.trigger_job_sync)


async def test_fake_clock_expires_requests_and_renews_budgets() -> None:
    @tenure.effect(approval=True)
    async def send() -> None: ...

    async def handler(run: tenure.Run) -> None:
        run.spend(tokens=10 if run.attempt == 1 else 0)
        await send()

    with cluster() as fake:
        agent = tenure.Agent("backend", token="any")
        agent.job("task")(handler)
        async with agent.lifespan():
            await agent.set_budget("ann", tokens="10/day")
            await agent.apply_job("task", budget="ann", schedule="@hourly", **JOB)
            await agent.edit_job("task", enabled=False)
            occurrence = await agent.trigger_job("task")
            await eventually(agent.list_approvals)
            fake.advance("1d")
            with pytest.raises(tenure.OccurrenceFailed, match="send"):
                await agent.wait_for_result(occurrence, timeout=10)
            assert (await agent.get_budget("ann")).spent.tokens == 0
