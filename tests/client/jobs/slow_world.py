"""The real client and a real sidecar in virtual time, with a slow provider that counts and bills its requests."""

import asyncio
import functools
import json
from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest import mock

import tenure
from tenure._base.runtime import loop as io_loop
from tenure.v1 import budget_pb2, budget_pb2_grpc, limit_pb2, limit_pb2_grpc

from chaos.sim.actors.programs import Program, patch_client_and_api
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import SECOND, Profile, Shape
from chaos.sim.simulation import ALL, Simulation
from chaos.sim.world.loops import running
from chaos.sim.world.routes import Routes
from chaos.sim.world.world import HostClock

RESERVED = 0.10
PRICE = 0.02
JOB = {"schedule": "manual", "owner": "tests", "runbook_url": "https://runbooks.test/slow"}
BY = {"actor": "operator", "reason": "test"}
LONGEST_S = 20_000


class _Node(ApiProcess):
    def _on_applied(self, index, payload):
        self._batch.clear()  # The checkers of the log would take most of the time.


class _OneNode(Simulation):
    def _make_process_factory(self):
        return lambda host: _Node(host, SimpleNamespace(restarts=()))


def in_virtual_time(test):
    """Run an async test whose parameter ``world`` is a `SlowWorld`."""

    @functools.wraps(test)
    def run(world, **arguments):
        shape = Shape(application="effects", heartbeat_ms=2_000, election_ms=(8_000, 9_000), drift_ppm=0)
        profile = Profile("slow calls", shape, nodes=(1,))
        cluster = _OneNode(profile, 0, part=ALL, verbose=False, about=frozenset()).world

        async def main():
            await asyncio.sleep(15)
            async with tenure.connect("n1:1", tenant="sim", insecure=True) as world.client:
                await test(world=world, **arguments)

        with patch_client_and_api(cluster), mock.patch.object(io_loop, "PING_INTERVAL_S", 5):
            cluster.after(0, cluster.hosts["n1"].boot)
            program = Program(Routes(cluster), SimpleNamespace(session_safe={}), "agent", HostClock(cluster, SECOND, 0))
            world.program = program
            with running(program.user.loop):
                task = program.user.loop.create_task(main())
            try:
                while not task.done():
                    assert cluster.now_us < world.longest_s * SECOND, "the test hangs"
                    cluster.run_until(cluster.now_us + SECOND)
                task.result()
                assert not cluster.checkers.violations, cluster.checkers.violations
            finally:
                for loop in cluster.loops:
                    loop.end()

    return run


@tenure.resource
class SlowWorld:
    def __init__(self):
        self.requests = Counter()
        self.attempts = []  # when each has started, in seconds after the trigger
        self.approval_rounds = []  # when a person was asked, and about how many calls
        self.slots = 1
        self.longest_s = LONGEST_S
        self.stop = asyncio.Event()
        self.rivals = []  # the tasks that use the limit outside of any run
        self._job = dict(JOB)
        self._triggered_at = 0

    @property
    def now(self):
        return asyncio.get_running_loop().time() - self._triggered_at

    @property
    def bill(self):
        return self.requests.total() * PRICE

    async def call(self, item, seconds):
        self.requests[item] += 1
        await asyncio.sleep(seconds)
        return item

    def metered(self, **options):
        """Return a function like `call` that goes through a metered client. It reserves RESERVED, and costs PRICE."""
        import httpx  # Only tests/recipes has it.

        async def answer(request):
            await self.call(*json.loads(request.headers["x-call"]))
            return httpx.Response(200, json={"usage": {"prompt_tokens": 1, "completion_tokens": 200}, "choices": []})

        price = tenure.Price(input=0, output=100)
        http = tenure.metering.async_client(
            price=price, library="httpx", transport=httpx.MockTransport(answer), **options
        )

        async def call(item, seconds):
            body = {"model": "slow", "messages": [{"role": "user", "content": str(item)}], "max_tokens": 1_000}
            headers = {"x-call": json.dumps([item, seconds])}
            await http.post("http://model.test/v1/chat/completions", json=body, headers=headers)
            return item

        return call

    async def set_limit(self, per_minute):
        request = limit_pb2.SetLimitRequest(name="model", bounds={"requests_per_minute": per_minute}, **BY)
        await self._change(limit_pb2_grpc.LimitServiceStub, request)

    async def set_budget(self, usd):
        cap = {"unit": 1, "window": "BUDGET_WINDOW_MONTH", "amount": round(usd * 1e6)}
        await self._change(
            budget_pb2_grpc.BudgetServiceStub, budget_pb2.SetBudgetRequest(name="month", spec={"caps": [cap]}, **BY)
        )
        self._job["budget"] = "month"

    async def _change(self, stub, request):
        request.tenant = self.client.tenant
        request.request_id = f"{request.name}-{self.now}"
        await self.client._ask(stub, request, None, read_only=False)

    @asynccontextmanager
    async def serving(self, handler, **options):
        """Trigger the job "research", and serve it."""

        @self.client.job("research")
        async def research(run):
            self.attempts.append(self.now)
            self.run = run
            return await handler(run)

        await self.client.apply_job("research", **self._job | options)
        self.working = asyncio.ensure_future(self.client.work(slots=self.slots, stop=self.stop))
        self._triggered_at += self.now
        await self.client.trigger_job("research")
        yield
        self.stop.set()
        await self.working

    async def occurrence(self, job="research"):
        return (await self.client.occurrences(job))[0]

    async def until_attempt_ends(self):
        while not self.attempts or not self.run._state.ended:  # noqa: ASYNC110  Time is virtual.
            await asyncio.sleep(0.25)
        return await self.occurrence()

    async def finish(self, handler, **options):
        """Serve the job and approve its calls. Return the occurrence, which must succeed."""
        async with self.serving(handler, **options):
            while (occurrence := await self.until_attempt_ends()).state in ("running", "retrying"):
                assert len(self.attempts) < 6, occurrence
                assert self.now < self.attempts[-1] + 2_400, occurrence
                if requests := await self.client.list_approvals():
                    self.approval_rounds.append((self.now, len(requests)))
                for each in requests:
                    await self.client.decide_approval(each, approve=True, reason="test", actor="operator")
                await asyncio.sleep(2)
        assert occurrence.state == "succeeded", occurrence
        return occurrence


async def gather(calls):
    return await asyncio.gather(*calls)


async def task_group(calls):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in calls]
    return [each.result() for each in tasks]


async def gather_errors(calls):
    results = await asyncio.gather(*calls, return_exceptions=True)
    for each in results:
        if isinstance(each, Exception):
            raise each
    return results
