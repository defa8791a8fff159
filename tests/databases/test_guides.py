"""The blocks of the guides for Postgres, Redis and Temporal, with real servers and a sidecar's default settings."""

import asyncio
import json
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock

import psycopg
import pytest
import redis.asyncio
import tenure
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker
from tenure import postgres, temporal, testing

from tests.docs.page import block
from tests.docs.snippet import execute
from tests.support.waiting import eventually


@pytest.fixture
async def agent():
    with testing.sidecar() as sidecar:
        agent = tenure.Agent("guides", address=sidecar.address)
        yield agent
        await agent.close()


@pytest.fixture
async def connection(database):
    environment = os.environ | {"DATABASE_URL": database, "PATH": str(Path(sys.executable).parent)}
    install = block("guide/integrations.md", "tenure postgres install")
    await asyncio.to_thread(subprocess.run, install, shell=True, env=environment, check=True)
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as connection:
        await connection.execute("create table report (text text)")
        yield connection


async def report_twice(agent):
    """Run the job, change its definition, and run it again. Return the results."""
    client = await agent.connect()
    results = []
    for owner in ("team-a", "team-b"):
        await client.apply_job("report", owner=owner, runbook_url="https://wiki.example")
        results.append(await client.wait_for_result(await client.trigger_job("report", key=owner)))
    return results


async def test_postgres_guide_delivers_each_report(agent, connection):
    sent = []
    names = {"tenure": tenure, "agent": agent, "postgres": postgres, "connection": connection}
    await execute(
        block("guide/integrations.md", "insert into report"), json=json, ask_model=AsyncMock(return_value="ok"), **names
    )
    await execute(block("guide/integrations.md", "postgres.deliver"), send=sent.append, **names)
    async with agent.lifespan(None):
        assert await report_twice(agent) == ["ok"] * 2
        await eventually(lambda: len(sent) == 2, 60)
    assert [message.body for message in sent] == [{"text": "ok"}] * 2


async def test_redis_guide_writes_each_report(agent, redis_url):
    async with redis.asyncio.from_url(redis_url) as server:
        await execute(block("guide/integrations.md", "await once"), tenure=tenure, agent=agent, redis=server, text="ok")
        async with agent.lifespan(None):
            await report_twice(agent)
        assert (await server.get("reports"), await server.xlen("mail")) == (b"2", 2)


async def test_redis_guide_writes_under_lock(agent, redis_url):
    with redis.from_url(redis_url) as server:
        names = {"agent": agent, "redis": server, "text": "ok"}
        await asyncio.to_thread(exec, block("guide/integrations.md", "with Lock"), names)
        assert server.get("report") == b"ok"


@workflow.defn
class Report:
    @workflow.run
    async def run(self, due: str) -> str:
        for _ in range(2):
            await workflow.execute_activity("reindex", "a", start_to_close_timeout=timedelta(minutes=5))
        return "indexed"


async def test_temporal_guide_writes_once_per_workflow(agent, connection, temporal_address):
    client = await Client.connect(temporal_address)
    write = AsyncMock(return_value=None)
    names = {"tenure": tenure, "agent": agent, "temporal": temporal, "postgres": postgres, "connection": connection}
    await execute(block("guide/integrations.md", "temporal.execute"), client=client, Report=Report, **names)
    program = await execute(block("guide/integrations.md", "def reindex"), activity=activity, write=write, **names)
    options = {"task_queue": "reports", "workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}
    async with agent.lifespan(None), Worker(client, workflows=[Report], activities=[program.reindex], **options):
        assert await report_twice(agent) == ["indexed"] * 2
    assert write.await_count == 2
