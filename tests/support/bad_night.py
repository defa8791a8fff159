"""A bad night on three real nodes: 70 holds of three causes, nine failures, an exhausted budget and a lost node.

The services have recovered when the operator arrives. Only their logs tell which of the held calls have happened.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import tenure
from aiohttp import web
from tenure.v1 import cluster_pb2, job_pb2

from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment, tie_to_parent
from tests.client.budget_helpers import set_budget
from tests.services.api import DEADLINE_S
from tests.services.cluster import Stubs
from tests.services.work import apply, definition
from tests.support import sidecars
from tests.support.bad_night_agent import CARE_JOBS
from tests.support.waiting import eventually

WAIT_S = 120
# The orders that need each service.
ORDERS = {
    "mail": range(4800, 4825),  # the agent dies with its node while it waits for the responses
    "payments": range(4825, 4855),  # a gateway responds with HTTP 504
    "carrier": range(4855, 4870),  # the agent dies after these calls, and its successor words them differently
    "crm": range(4870, 4879),  # a step fails
}
SUMMARIES = range(4879, 4884)  # the budget covers four
# The orders whose calls happen although the agent never learns it.
HAPPENED = {*ORDERS["mail"][::2], *ORDERS["payments"]}


class Receiver:
    """Stands in for every service. It counts the work that it does, and writes one log for each service."""

    def __init__(self, logs: Path) -> None:
        self.logs = logs
        self.port = free_ports(1)[0]
        self.done: Counter[tuple[str, int]] = Counter()
        self.unanswered = 0
        self.recovered = asyncio.Event()
        logs.mkdir()
        for service in ORDERS:
            (logs / f"{service}.log").touch()

    async def handle(self, request: web.BaseRequest) -> web.Response:
        service = request.url.parts[1]
        order = int(request.url.name)
        works = self.recovered.is_set() or service in ("tickets", "carrier")
        if service != "tracking" and (works or order in HAPPENED):
            self.done[service, order] += 1
            with (self.logs / f"{service}.log").open("a") as log:
                print(f"accepted order {order}", file=log)
        if works:
            return web.Response()
        if service in ("mail", "tracking"):
            self.unanswered += 1
            await self.recovered.wait()
        return web.Response(status=504)

    def assert_everything_happened_once(self) -> None:
        work = [(service, order) for service, orders in ORDERS.items() for order in orders]
        tickets = [("tickets", order) for orders in (*ORDERS.values(), SUMMARIES) for order in orders]
        assert self.done == Counter(work + tickets)


class Night:
    def __init__(self, directory: Path, page_port: int, cleanup: AsyncExitStack) -> None:
        self.port = page_port
        self.nodes = sidecars.three(directory, cluster_id="shop", **sidecars.DEFAULT_TIMING)
        for node in self.nodes.values():  # The single socket of release 0.1.0 would add a warning.
            node.settings |= {"socket": None, "operator_socket": node.socket, "agent_socket": f"{node.socket}a"}
        self.nodes["n1"].settings["page_listen"] = f"127.0.0.1:{page_port}"
        self.receiver = Receiver(directory / "receivers")
        self.stubs = Stubs(self.nodes["n1"].address)
        self._directory = directory
        self._cleanup = cleanup
        cleanup.push_async_callback(self.stubs.channel.close)

    async def reaches(self, **counts: int) -> None:
        """Wait until the occurrences have exactly these states."""
        found: Counter[str] = Counter()

        async def reached() -> bool:
            listed = await self.stubs.job.ListOccurrences(job_pb2.ListOccurrencesRequest(), timeout=DEADLINE_S)
            found.clear()
            for row in listed.occurrences:
                found["held" if row.held else job_pb2.OccurrenceState.Name(row.state).rpartition("_")[2].lower()] += 1
            return found == Counter(counts)

        try:
            await eventually(reached, WAIT_S, f"the states {counts}", poll_s=0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}, but {found}") from None

    async def stage(self) -> None:
        await self._start_servers()
        await self._define_jobs()
        doomed = self._start_agent("n3")
        for service in ("mail", "carrier"):
            await self._trigger(CARE_JOBS, ORDERS[service], service)
        await eventually(lambda: self.receiver.unanswered == len(ORDERS["mail"]) + len(ORDERS["carrier"]), WAIT_S)
        doomed.kill()
        self.nodes["n3"].kill()
        self._start_agent("n1")
        await self.reaches(held=40)
        for service in ("crm", "payments"):
            await self._trigger(CARE_JOBS, ORDERS[service], service)
        await self._trigger(["summarize"], SUMMARIES, "tickets")
        await self.reaches(held=70, failed=9, succeeded=4, pending=1)
        self.receiver.recovered.set()

    async def _start_servers(self) -> None:
        runner = web.ServerRunner(web.Server(self.receiver.handle), shutdown_timeout=1)
        await runner.setup()
        self._cleanup.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", self.receiver.port).start()
        for node in self.nodes.values():
            node.start()
            self._cleanup.callback(node.kill)
        await sidecars.all_ready(list(self.nodes.values()))

        async def has_all_features() -> bool:
            status = await self.stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S)
            return bool(status.feature_level.level == LEVEL)

        await eventually(has_all_features, WAIT_S)

    async def _define_jobs(self) -> None:
        await set_budget(self.stubs, "models", 10_000_000, "USD_MICROS")
        parallel = {"overlap_policy": "OVERLAP_POLICY_ALLOW", "concurrent_max": 32}
        care = [definition(name, owner="support", retry={"attempts_max": 1}, **parallel) for name in CARE_JOBS]
        summarize = definition("summarize", owner="support", budget="models", estimated_cost_micros=2_500_000)
        await apply(self.stubs, *care, summarize, actor="deploy")

    def _start_agent(self, node: str) -> subprocess.Popen[bytes]:
        arguments = (self.nodes[node].address, f"host-{node}", f"http://127.0.0.1:{self.receiver.port}")
        command = tie_to_parent((sys.executable, "-m", "tests.support.bad_night_agent", *arguments))
        with (self._directory / f"agent-{node}.log").open("ab") as log:
            agent = subprocess.Popen(command, env=base_environment(), cwd=sidecars.ROOT, stdout=log, stderr=log)
        self._cleanup.enter_context(agent)
        self._cleanup.callback(agent.kill)
        return agent

    async def _trigger(self, jobs: list[str], orders: Iterable[int], service: str) -> None:
        async with tenure.connect(self.nodes["n1"].address, agent="storefront") as client:
            for order in orders:
                payload = {"order": order, "service": service}
                await client.trigger_job(jobs[order % len(jobs)], payload=payload, key=f"order-{order}")


@asynccontextmanager
async def bad_night(directory: Path, page_port: int) -> AsyncIterator[Night]:
    """Stage the night. The dashboard of n1 listens on ``page_port``, and n3 is the lost node."""
    async with AsyncExitStack() as cleanup:
        night = Night(directory, page_port, cleanup)
        await night.stage()
        yield night
