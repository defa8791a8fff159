"""Clients of different releases alternate at one occurrence, and no effect or step happens twice."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
from tenure.v1 import cluster_pb2, session_pb2

from chaos.sim import releases
from chaos.sim.releases import Release, level_of
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.processes import tie_to_parent
from tests.support.sidecars import sessions
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, Cluster, cluster, program_environment

pytestmark = pytest.mark.process

WORKER = str(Path(__file__).with_name("worker.py"))
JOB = "mixed-mail"
BLOCKER = "mixed-blocker"
RESULTS = {"plain": "{'to': 'ann'}", "typed": "Receipt(to='ann', day=datetime.date(2030, 1, 2))"}


async def close_sessions_of(pid: int, address: str) -> None:
    """Close the sessions of a dead client of an earlier release, so that the test need not wait for their TTL."""
    async with grpc.aio.insecure_channel(address) as channel:
        stub = sessions(channel)
        for each in (await stub.ListSessions(session_pb2.ListSessionsRequest(), timeout=STOP_S)).sessions:
            if each.info.agent == f"python-{pid}":
                request = session_pb2.CloseSessionRequest(tenant=each.tenant, session_id=each.session_id)
                with suppress(grpc.aio.AioRpcError):  # The session may have just expired.
                    await stub.CloseSession(request, timeout=STOP_S)


class Worker:
    """A process of worker.py."""

    def __init__(self, process: asyncio.subprocess.Process, close_at: str = "") -> None:
        """If ``close_at`` is given, ``kill`` also closes the process's sessions at that sidecar."""
        self._process = process
        self._close_at = close_at

    async def report(self) -> Any:
        assert self._process.stdout is not None
        line = await asyncio.wait_for(self._process.stdout.readline(), STOP_S)
        assert line, "the worker has exited"
        return json.loads(line)

    def send(self, command: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{command}\n".encode())

    async def do(self, command: str) -> Any:
        self.send(command)
        return await self.report()

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.communicate()
        if self._close_at:
            await close_sessions_of(self._process.pid, self._close_at)


class Fleet:
    """One sidecar, an operator's client and the workers that a test starts."""

    def __init__(self, nodes: Cluster, address: str, client: tenure.Client, stack: AsyncExitStack) -> None:
        self.nodes = nodes
        self.address = address
        self.client = client
        self._stack = stack

    async def worker(self, release: Release) -> Worker:
        process = await asyncio.create_subprocess_exec(
            *tie_to_parent([sys.executable, WORKER, self.address]), env=os.environ | program_environment(release),
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        worker = Worker(process, close_at="" if release is NOW else self.address)
        self._stack.push_async_callback(worker.kill)
        return worker

    async def apply(self, job: str, **options: Any) -> None:
        about: Any = {"owner": "tests", "runbook_url": "https://runbooks.test/job"}
        await self.client.apply_job(job, **about, attempts_max=5, retry_initial=0.1, retry_max=0.1, **options)

    async def trigger(self, job: str = JOB) -> None:
        await self.apply(job)
        await self.client.trigger_job(job)

    async def outcome(self, state: str) -> Any:
        """Wait until the occurrence has this state, and return it."""

        async def reached() -> bool:
            return bool((await self.client.occurrences(JOB))[0].state == state)

        await eventually(reached, STOP_S, f"the occurrence is {state}")
        return (await self.client.occurrences(JOB))[0]


async def start(nodes: Cluster, sidecar: Release) -> None:
    await nodes.start("n1", sidecar)

    async def has_its_level() -> bool:
        status = await nodes.status("n1")
        level = status.feature_level.level or 1
        if sidecar is NOW and 1 < level < LEVEL:  # An upgraded cluster would wait, to allow a rollback.
            request = cluster_pb2.RaiseFeatureLevelRequest(level=LEVEL, actor="ann", reason="test")
            async with nodes.asking("n1") as stub:
                with suppress(grpc.aio.AioRpcError):  # The node may not lead yet.
                    await stub.RaiseFeatureLevel(request, timeout=STOP_S)
        return level == (LEVEL if sidecar is NOW else level_of(sidecar.name))

    await eventually(has_its_level, STOP_S)


@asynccontextmanager
async def fleet_of(sidecar: Release, folder: Path) -> AsyncIterator[Fleet]:
    async with cluster(folder / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        await start(nodes, sidecar)
        client = await stack.enter_async_context(tenure.connect(nodes.address("n1")))
        yield Fleet(nodes, nodes.address("n1"), client, stack)


async def test_current_client_keeps_idempotency_key_from_release_0_1(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger()
        first = await old.report()
        new = await fleet.worker(NOW)
        await old.kill()
        assert await new.report() == first | {"attempt": 2}


@pytest.mark.parametrize("newer", ["0.2.0", "today"])
async def test_release_0_1_worker_keeps_idempotency_key_from_newer_client(newer: str, tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger(BLOCKER)
        assert (await old.report())["job"] == BLOCKER
        new = await fleet.worker(NOW if newer == "today" else releases.get(newer))
        await fleet.trigger()
        first = await new.report()
        await new.kill()
        assert await old.do("return") == first | {"attempt": 2}


async def test_occurrence_is_held_if_only_incompatible_workers_remain(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        new = await fleet.worker(NOW)
        await fleet.trigger()
        first = await new.report()
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger(BLOCKER)
        assert (await old.report())["job"] == BLOCKER
        old.send("return")
        await fleet.apply(JOB, starting_deadline=1)
        await new.kill()
        held = await fleet.outcome("unknown")
        assert (held.reason, held.attempt) == ("key_format", first["attempt"])


@pytest.mark.parametrize("order", ["upgrade", "rollback"])
async def test_effects_are_shared_with_release_0_2(order: str, tmp_path: Path) -> None:
    old = releases.get("0.2.0")
    before, after = (old, NOW) if order == "upgrade" else (NOW, old)
    async with fleet_of(NOW, tmp_path) as fleet:
        one = await fleet.worker(before)
        await fleet.trigger()
        first = await one.report()
        two = await fleet.worker(after)
        for name, result in RESULTS.items():
            assert await one.do(f"once {name}") == {"result": result, "calls": 1}
        await one.kill()
        assert await two.report() == first | {"attempt": 2}
        for name, result in RESULTS.items():
            assert await two.do(f"once {name}") == {"result": result, "calls": 0}
        two.send("return")
        await fleet.outcome("succeeded")


async def test_steps_are_durable_on_a_sidecar_of_release_0_2(tmp_path: Path) -> None:
    async with fleet_of(releases.get("0.2.0"), tmp_path) as fleet:
        await fleet.trigger()
        for attempt, calls in ((1, 1), (2, 0)):
            worker = await fleet.worker(NOW)
            assert (await worker.report())["attempt"] == attempt
            for name, result in RESULTS.items():
                assert await worker.do(f"step {name}") == {"result": result, "calls": calls}
            await worker.kill()


async def test_steps_stored_on_release_0_2_survive_the_upgrade(tmp_path: Path) -> None:
    async with fleet_of(releases.get("0.2.0"), tmp_path) as fleet:
        await fleet.trigger()
        for calls in (1, 0):
            worker = await fleet.worker(NOW)
            await worker.report()
            for name, result in RESULTS.items():
                assert await worker.do(f"step {name}") == {"result": result, "calls": calls}
            await worker.kill()
            if calls:
                await fleet.nodes.stop("n1")
                await start(fleet.nodes, NOW)


async def test_timed_out_effect_is_sent_once_on_release_0_2(tmp_path: Path) -> None:
    async with fleet_of(releases.get("0.2.0"), tmp_path) as fleet:
        worker = await fleet.worker(NOW)
        await fleet.trigger()
        await worker.report()
        assert await worker.do("once late") == {"error": "TimeoutError", "calls": 1}
        assert await worker.do("once late") == {"error": "RecordUnknown", "calls": 0}
        assert (await worker.do("fail"))["attempt"] == 2
        assert await worker.do("once late") == {"error": "RecordUnknown", "calls": 0}
