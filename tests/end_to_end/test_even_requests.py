"""Callers in several processes pass a shared limit evenly."""

from __future__ import annotations

import asyncio
import sys
import time

import pytest
import tenure
from tenure.v1 import limit_pb2, limit_pb2_grpc

from tests.support import sidecars

pytestmark = pytest.mark.process

PER_SECOND = 10
# Prints the time of each grant.
CALLERS = """
import asyncio, sys, time, tenure

async def call(client):
    async with client.limit("patient", wait="5m"):
        print(time.time())

async def main():
    async with tenure.connect(sys.argv[1]) as client:
        await asyncio.gather(*(call(client) for _ in range(70)))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def sidecar():
    with sidecars.running_sync() as found:
        yield found


async def set_limit(sidecar, name):
    async with sidecar.channel() as channel:
        bounds = limit_pb2.Bounds(requests_per_minute=60 * PER_SECOND)
        request = limit_pb2.SetLimitRequest(tenant="default", name=name, bounds=bounds, actor="ann")
        await limit_pb2_grpc.LimitServiceStub(channel).SetLimit(request, timeout=60)


def check_not_early(start_s, grants_s):
    """A slow machine can only delay grants, so it cannot fail this."""
    for earlier, at_s in enumerate(sorted(grants_s)):
        assert earlier <= PER_SECOND * (at_s - start_s) + 3, f"{earlier} grants in {at_s - start_s:.2f} s"


async def test_callers_of_two_processes_are_spaced(sidecar):
    await set_limit(sidecar, "patient")
    start_s = time.time()
    command = (sys.executable, "-c", CALLERS, sidecar.address)
    children = [await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE) for _ in range(2)]
    grants_s = [float(line) for child in children for line in (await child.communicate())[0].split()]
    assert len(grants_s) == 140
    check_not_early(start_s, grants_s)


async def test_callers_that_time_out_together_cause_no_burst(sidecar):
    await set_limit(sidecar, "hasty")
    async with tenure.connect(sidecar.address) as client:

        async def call():
            async with client.limit("hasty", wait="6s"):
                return time.time()

        start_s = time.time()
        answers = await asyncio.gather(*(call() for _ in range(140)), return_exceptions=True)
    assert {type(each) for each in answers} == {float, tenure.LimitReached}
    check_not_early(start_s, [each for each in answers if isinstance(each, float)])
