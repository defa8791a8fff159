"""examples/support_agent.py, as a process and without an API key."""

import asyncio
import json
import os
import sys
from pathlib import Path

import pytest
import tenure

from tests.recipes.loops.jobs import Job
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

EXAMPLE = Path(__file__).parents[3] / "examples" / "support_agent.py"


async def test_support_agent_refunds_after_an_approval(address):
    environment = os.environ | {"TENURE_ADDRESS": address}
    agent = await asyncio.create_subprocess_exec(
        sys.executable, EXAMPLE, env=environment, stdout=asyncio.subprocess.PIPE
    )
    try:
        async with tenure.connect(address) as client:

            async def is_defined():
                return [each async for each in client.list_jobs("support")]

            await eventually(is_defined, 120, "the agent defines its job")
            await client.trigger_job("support", payload="Order 7 arrived broken")
            job = Job(client, "support", address)
            (request,) = await job.requests()
            assert (request.function, json.loads(request.arguments)) == ("refund", {"order": 7, "usd": 240})
            await client.decide_approval(request, approve=True)
            cost = (await job.reaches("succeeded")).cost
    finally:
        agent.terminate()
        output, _ = await agent.communicate()
    assert output.decode().splitlines() == ["refunded $240 for order 7", "email: Sorry! ['refunded $240']"]
    assert cost.tokens == 4_000
    assert cost.usd_micros > 0
