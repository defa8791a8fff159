"""The conformance program: careful clients pass, and a careless one is told which requirement it missed."""

from __future__ import annotations

import asyncio
import importlib
import re
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2, lease_pb2, session_pb2

from sidecar.dev.processes import tie_to_parent
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster, Stubs, running_cluster
from tests.services.work import apply, definition, trigger

pytestmark = pytest.mark.process

PATIENCE_S = 120.0
ROOT = Path(__file__).resolve().parents[2]
PROGRAM = str(ROOT / "clients" / "conformance" / "conform.py")


@pytest.mark.parametrize("files", ["proto/tenure/v1/*.proto", "clients/python/src/tenure/**/*.py"])
def test_every_documented_requirement_is_checked(files: str) -> None:
    numbered = set(re.findall(r"^\| (\d+) \|", (ROOT / "docs/reference/protocol.md").read_text(), re.MULTILINE))
    text = " ".join(path.read_text() for path in ROOT.glob(files) if "_pb2" not in path.name)
    named = re.findall(r"\b[Rr]equirements? (\d+)(?: and (\d+))?", text)
    assert {number for pair in named for number in pair if number} == numbered


class Conformance:
    """The program between a client and a real sidecar."""

    def __init__(self, address: str, cluster: Cluster) -> None:
        self.address = address
        self.direct = cluster.stubs()
        self.machine = cluster[0].runtime.proposer.machine
        self.verdict: dict[int, str] = {}
        self.status: int | None = None
        self.over = asyncio.Event()


@asynccontextmanager
async def conformance() -> AsyncIterator[Conformance]:
    """The verdict is known afterwards."""
    with tempfile.TemporaryDirectory() as folder:
        async with running_cluster(Path(folder)) as cluster:
            running = Conformance(f"unix:{folder}/client", cluster)
            command = tie_to_parent(
                [sys.executable, PROGRAM, "--sidecar", cluster[0].socket, "--listen", running.address]
            )
            process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
            assert process.stdout is not None
            try:
                async with asyncio.timeout(60):
                    await process.stdout.readline()
                reading = asyncio.create_task(process.stdout.read())
                reading.add_done_callback(lambda _: running.over.set())
                yield running
                if not running.over.is_set():
                    process.send_signal(signal.SIGINT)
                told = (await reading).decode()
                running.status = await process.wait()
            finally:
                if process.returncode is None:
                    process.kill()
                    await process.wait()
            running.verdict = {int(line.split()[1]): line.split(maxsplit=2)[2] for line in told.splitlines()}


async def ask(method: Any, request: Any, *, careless: bool = False) -> Any:
    """Repeats a call whose answer was lost."""
    for number in range(3):
        try:
            return await method(request, timeout=DEADLINE_S)
        except grpc.aio.AioRpcError as error:
            assert error.code() is grpc.StatusCode.UNAVAILABLE
            if careless:
                request.request_id = f"{request.request_id} {number}"
    raise AssertionError("every answer was lost")


@pytest.mark.parametrize("careless", [False, True])
async def test_conformance_check_supports_client_without_streams(careless: bool) -> None:
    async with conformance() as tested:
        await apply(tested.direct, definition("tested", interrupt_grace_ms=60_000))
        stubs = Stubs(tested.address)
        opening = session_pb2.OpenSessionRequest(tenant="default", request_id="open", ttl_ms=60_000)
        session = (await ask(stubs.session.OpenSession, opening, careless=careless)).session.session_id
        for number in range(2):
            await trigger(tested.direct, "tested")
            claiming = job_pb2.ClaimRunRequest(
                tenant="default", session_id=session, jobs=["tested"], request_id=f"claim {number}"
            )
            run = (await ask(stubs.job.ClaimRun, claiming)).run
            of = {"tenant": "default", "session_id": session, "run_id": run.run_id, "token": run.token}
            renewal = session_pb2.RenewSessionRequest(tenant="default", session_id=session)
            news = await ask(stubs.session.RenewSession, renewal)
            if news.interrupted_runs:
                stopped = job_pb2.AcknowledgeInterruptRequest(**of, request_id="stopped")
                await ask(stubs.job.AcknowledgeInterrupt, stopped)
            else:
                await ask(stubs.job.CompleteRun, job_pb2.CompleteRunRequest(**of, request_id="done"))
        await stubs.channel.close()
    assert {tested.verdict[requirement][:4] for requirement in (3, 5, 7)} == {"kept"}, tested.verdict
    assert tested.verdict[4].startswith("MISSED" if careless else "kept"), tested.verdict
    assert tested.status == int(careless)


async def test_client_ignoring_its_clock_misses_requirements() -> None:
    """It goes on without a confirmed renewal, and keeps what it was handed."""
    async with conformance() as tested:
        stubs = Stubs(tested.address)
        opening = session_pb2.OpenSessionRequest(tenant="default", request_id="open", ttl_ms=3_000)
        session = (await ask(stubs.session.OpenSession, opening)).session.session_id
        renewals = [session_pb2.RenewSessionRequest(tenant="default", session_id=session)] * 20
        for number, renewal in enumerate(renewals):
            wanted = lease_pb2.AcquireLeaseRequest(
                tenant="default", session_id=session, name=f"lease {number}", request_id=f"acquire {number}"
            )
            await ask(stubs.lease.AcquireLease, wanted)
            with suppress(grpc.aio.AioRpcError):
                await stubs.session.RenewSession(renewal, timeout=1)
        await stubs.channel.close()
    assert all(tested.verdict[requirement].startswith("MISSED") for requirement in (1, 9)), tested.verdict
    assert tested.status == 1


def often(name: str) -> Any:
    """A job that runs again and again, each time for longer than a third of the ttl."""
    return definition(name, schedule={"interval": {"every_ms": 1_000}}, payload=b"3", interrupt_grace_ms=60_000)


async def test_python_client_meets_requirements() -> None:
    async with conformance() as tested, tenure.connect(tested.address, ttl_ms=3_000) as client:
        await apply(tested.direct, often("tested"))

        @client.job("tested")
        async def work(run: tenure.Run) -> None:
            await asyncio.sleep(float(run.payload))

        working = asyncio.create_task(client.work())
        with pytest.raises(tenure.LeaseLost):  # no renewal was confirmed
            async with asyncio.timeout(PATIENCE_S), client.lease("tested"):
                await asyncio.Event().wait()
        async with asyncio.timeout(PATIENCE_S):
            await tested.over.wait()
        working.cancel()
    assert not [line for line in tested.verdict.values() if line.startswith("MISSED")], tested.verdict
    assert {1, 3, 9, 10, 11, 12, 13, 15, 19} <= {
        requirement for requirement, line in tested.verdict.items() if line.startswith("kept")
    }
    assert tested.status == 0


def test_serving_without_plain_keys_is_reported(monkeypatch):
    monkeypatch.syspath_prepend(Path(PROGRAM).parent)
    checker = importlib.import_module("conform").Checker()
    checker.check_request("ServeJobs", job_pb2.ServeJobsRequest(jobs=["j"], slots=1), "s", 0)
    assert set(checker.missed) == {19}


async def test_late_stream_finalizer_does_not_use_freed_context(monkeypatch, tmp_path):
    """gRPC abandons the generator when a write fails. Using the context of a freed call crashes the interpreter."""
    monkeypatch.syspath_prepend(Path(PROGRAM).parent)
    conform = importlib.import_module("conform")
    context = SimpleNamespace(peer=lambda: "unix:")

    async def requests():
        opening = session_pb2.OpenSessionRequest(tenant="default")
        yield session_pb2.ConnectRequest(attach=session_pb2.Attach(tenant="default", open=opening))
        await asyncio.Event().wait()

    async with running_cluster(tmp_path) as cluster, grpc.aio.insecure_channel(cluster[0].socket) as channel:
        proxy = conform.FaultProxy(conform.Checker(), channel)
        answers = proxy._connect("/tenure.v1.SessionService/Connect", requests(), context)
        assert (await anext(answers)).HasField("attached")
        del context.peer
        await answers.aclose()


async def test_message_before_the_attach_answer_is_reported(monkeypatch):
    monkeypatch.syspath_prepend(Path(PROGRAM).parent)
    conform = importlib.import_module("conform")
    checker = conform.Checker()

    async def requests():
        yield session_pb2.ConnectRequest(keep_alive={"id": 1})

    first = session_pb2.ConnectRequest(attach={"session_id": "s"})
    async with grpc.aio.insecure_channel("unix:/unused") as channel:
        forwarded = conform.FaultProxy(checker, channel)._forward_requests(first, requests(), {}, asyncio.Event())
        assert len([each async for each in forwarded]) == 2
    assert set(checker.missed) == {10}
