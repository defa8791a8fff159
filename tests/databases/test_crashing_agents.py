"""Agents die and freeze between every two steps. Plain SQL and Redis commands count the effects.

``make test-databases ROUNDS=17`` repeats each fault 17 times.
"""

import asyncio
import functools
from datetime import timedelta

import psycopg
import pytest
import redis
import tenure
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker
from tenure import testing

from sidecar.cli import app
from tests.databases import agents, clumsy_postgres, clumsy_redis, clumsy_temporal
from tests.databases.agents import JOB, JOBS, ROUNDS

EFFECTS = max(300, 20 * ROUNDS)


@pytest.fixture
def address():
    with testing.sidecar() as sidecar:
        yield sidecar.address


@pytest.fixture
def client(address):
    with tenure.connect_sync(address, timeout=60) as client:
        yield client


@pytest.fixture
def campaign(client, address, tmp_path):
    return functools.partial(agents.campaign, client, address, tmp_path)


def test_postgres_has_every_effect_and_message_once(database, client, campaign):
    assert app.run(["postgres", "install", database]) == 0
    with psycopg.connect(database, autocommit=True) as judge:
        for table in ("effect", "received"):
            judge.execute(f"create table {table} (place serial, what int, job text, key text)")

        def ask(sql):
            return judge.execute(sql).fetchall()

        client.apply_job("deliver", schedule="every 1s", **JOB)
        campaign("clumsy_postgres", database, clumsy_postgres.STEPS, EFFECTS, lambda: not ask("table tenure.outbox"))
        assert ask("select what from effect order by what") == [(number,) for number in range(EFFECTS)]
        # Each job has a lane. A repeated message has its first key, and first deliveries are in the order of commits.
        received = ask("select job, what from received group by job, what, key order by job, min(place)")
        assert received == ask("select job, what from effect order by job, place")
        assert ask("select count(distinct key), count(*) > count(distinct key) from received") == [(EFFECTS, True)]


def test_redis_has_every_effect_once_and_no_late_write(redis_url, campaign):
    campaign("clumsy_redis", redis_url, clumsy_redis.STEPS, EFFECTS)
    with redis.Redis.from_url(redis_url) as judge:
        assert sorted(map(int, judge.lrange("effects", 0, -1))) == list(range(EFFECTS))
        assert sum(int(judge.get(f"count:{job}")) for job in JOBS) == EFFECTS
        for job in JOBS:
            tokens = list(map(int, judge.lrange(f"tokens:{job}", 0, -1)))
            assert tokens and tokens == sorted(tokens)


@workflow.defn
class Count:
    @workflow.run
    async def run(self, number: int) -> int:
        await workflow.execute_local_activity("count", number, start_to_close_timeout=timedelta(minutes=5))
        return number


async def test_temporal_has_one_workflow_for_every_run(temporal_address, redis_url, campaign):
    effects = max(40, 12 * ROUNDS)
    client = await Client.connect(temporal_address)

    @activity.defn
    async def count(number: int) -> None:
        judge.hset("workflows", activity.info().workflow_run_id, number)

    options = {"workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}
    with redis.Redis.from_url(redis_url) as judge:
        async with Worker(client, task_queue="clumsy", workflows=[Count], activities=[count], **options):
            await asyncio.to_thread(campaign, "clumsy_temporal", temporal_address, clumsy_temporal.STEPS, effects)
        assert sorted(map(int, judge.hvals("workflows"))) == list(range(effects))
