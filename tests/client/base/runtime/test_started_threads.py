"""The threads that plain functions start do not keep the process from exiting."""

import asyncio
import threading

import tenure.testing

from tests.support.waiting import eventually


def test_plain_functions_start_daemons():
    agent = tenure.Agent("threads")
    seen = {}
    agent.job("job")(lambda _: seen.update(job=threading.Thread().daemon))
    agent.leader("leader")(lambda _: seen.update(leader=threading.Thread().daemon))

    async def serve():
        async with agent.lifespan():
            await agent.apply_job("job", owner="a", runbook_url="https://example.org")
            await agent.trigger_job("job")
            await eventually(lambda: len(seen) == 2)

    with tenure.testing.cluster():
        asyncio.run(serve())
    assert seen == {"job": True, "leader": True}
