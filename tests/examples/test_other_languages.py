"""The example in Go: calls alone, while its sidecar is killed, a connection is cut off, and a switch kills its
job. Each effect is made once."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tenure.v1 import job_pb2, lease_pb2, switch_pb2

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process
from tests.conformance.test_conformance import PATIENCE_S, conformance, often
from tests.services.api import DEADLINE_S
from tests.services.cluster import Stubs
from tests.services.work import apply, clear_switch, definition, last, set_switch, trigger
from tests.support import sidecars
from tests.support.empty_host import on_empty_host
from tests.support.proxy import DroppingProxy
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PROTO = EXAMPLES.parent / "proto"
GO_LIBRARIES = Path("/usr/share/gocode")  # of Debian: the modules of others are not to be had everywhere


def run(*command: str, folder: Path, **environment: str) -> None:
    subprocess.run(command, cwd=folder, env=os.environ | environment, check=True, timeout=600, stdin=subprocess.DEVNULL)


def in_go(folder: Path) -> tuple[list[str], dict[str, str]]:
    """Follow docs/reference/protocol.md, but use the installed libraries."""
    module = folder / "src" / "agent"
    module.mkdir(parents=True)
    shutil.copy(EXAMPLES / "go" / "agent.go", module)
    sources = [str(path.relative_to(PROTO)) for path in PROTO.rglob("*.proto")]
    run("protoc", f"--go_out={module}", f"--go-grpc_out={module}", *sources, folder=PROTO)
    run("go", "build", "-o", str(folder / "built"), "agent", folder=folder,
        GO111MODULE="off", GOPATH=f"{folder}:{GO_LIBRARIES}")  # fmt: skip
    return [str(folder / "built")], {}


Program = tuple[list[str], dict[str, str]]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Program:
    if not shutil.which("protoc-gen-go-grpc"):
        pytest.skip("needs protoc-gen-go-grpc")
    return in_go(tmp_path_factory.mktemp("go"))


@asynccontextmanager
async def running(program: Program, address: str, output: Path) -> AsyncIterator[Process]:
    """It is started again whenever it ends, as agents are."""
    again: set[asyncio.Task[None]] = set()

    def ended(process: Process) -> None:
        if not process.killed:
            again.add(asyncio.create_task(process.start()))

    command, environment = program
    process = Process("agent", [*command, "report"], environment | {"TENURE_ADDRESS": address}, output, ended)
    await process.start()
    try:
        yield process
    finally:
        for task in again:
            task.cancel()
        await process.kill()


@pytest.fixture
async def sidecar(tmp_path: Path) -> AsyncIterator[sidecars.Process]:
    process = sidecars.one(tmp_path, grpc_listen=f"127.0.0.1:{free_ports(1)[0]}")
    process.start()
    yield process
    process.kill()


@pytest.fixture
async def relay(sidecar: sidecars.Process) -> AsyncIterator[DroppingProxy]:
    relay = DroppingProxy(int(str(sidecar.settings["grpc_listen"]).rpartition(":")[2]))
    await relay.start()
    yield relay
    await relay.stop()


@pytest.fixture
async def agent(program: Program, relay: DroppingProxy, tmp_path: Path) -> AsyncIterator[Process]:
    async with running(program, f"127.0.0.1:{relay.port},unix:{tmp_path}/absent", tmp_path / "output") as process:
        yield process


async def test_go_agent_meets_conformance_requirements(program: Program, tmp_path: Path) -> None:
    async with conformance() as tested:
        await apply(tested.direct, often("report"))
        async with running(program, tested.address, tmp_path / "output") as agent, asyncio.timeout(PATIENCE_S):
            await tested.over.wait()
        said = agent.log_tail(20)
    assert tested.status == 0, (tested.verdict, said)


@pytest.fixture(params=["go", "python"])
def example(request: pytest.FixtureRequest) -> list[str]:
    if request.param == "go":
        return [*request.getfixturevalue("program")[0], "report"]
    return [sys.executable, str(EXAMPLES / "stub_leader.py")]


async def test_example_outlasts_outage_of_default_socket(example: list[str], tmp_path: Path) -> None:
    attempts = 0

    def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal attempts
        attempts += 1
        writer.close()

    link = tmp_path / "tenure.sock"
    link.symlink_to("down.sock")
    command = [*on_empty_host(f'ln -s {tmp_path} /run/tenure && exec "$@"'), *example]
    agent = Process("agent", command, {}, tmp_path / "output", lambda _: None)
    node = sidecars.one(tmp_path)
    stubs = Stubs(node.address)

    async def holds_lease() -> bool:
        listed = await stubs.lease.ListLeases(lease_pb2.ListLeasesRequest(tenant="default"), timeout=DEADLINE_S)
        return any(lease.holder_count for lease in listed.leases)

    try:
        node.start()
        async with await asyncio.start_unix_server(hang_up, tmp_path / "down.sock"):
            await agent.start()
            # With gRPC's default backoff, twelve attempts would take five minutes.
            await eventually(lambda: attempts >= 12 or not agent.running, PATIENCE_S)
        assert agent.running, agent.log_tail(20)
        await node.ready()
        await apply(stubs, definition("report"))
        link.unlink()
        link.symlink_to(node.socket)
        await eventually(holds_lease, PATIENCE_S)
    finally:
        await agent.kill()
        await stubs.channel.close()
        node.kill()


async def test_stub_only_agent_survives_faults_without_duplicates(
    sidecar: sidecars.Process, relay: DroppingProxy, agent: Process, tmp_path: Path
) -> None:
    await sidecar.ready()
    stubs = Stubs(f"unix:{sidecar.socket}")

    async def becomes(*states: int) -> None:
        async def is_so() -> bool:
            return (await last(stubs, "report")).state in states

        try:
            await eventually(is_so, PATIENCE_S)
        except AssertionError:
            raise AssertionError(f"not {states}; the agent said: {agent.log_tail(20)}") from None

    await apply(stubs, definition("report", interrupt_grace_ms=60_000))
    await trigger(stubs, "report", payload=b"0")
    await becomes(job_pb2.OCCURRENCE_STATE_SUCCEEDED)
    lease = await stubs.lease.GetLease(
        lease_pb2.GetLeaseRequest(tenant="default", name="serves/report"), timeout=DEADLINE_S
    )
    assert lease.lease.holder_count == 1

    await trigger(stubs, "report", payload=b"2")
    await becomes(job_pb2.OCCURRENCE_STATE_RUNNING)
    sidecar.kill()
    sidecar.start()
    await sidecar.ready()
    await becomes(job_pb2.OCCURRENCE_STATE_SUCCEEDED)

    await trigger(stubs, "report", payload=b"2")
    await becomes(job_pb2.OCCURRENCE_STATE_RUNNING)
    assert relay.forget(silently=True)
    await becomes(job_pb2.OCCURRENCE_STATE_SUCCEEDED)

    await trigger(stubs, "report", payload=b"3600")
    await becomes(job_pb2.OCCURRENCE_STATE_RUNNING)
    kill = (switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_KILL)
    switch = await set_switch(stubs, *kill, tenant="default", job="report")
    await becomes(job_pb2.OCCURRENCE_STATE_CANCELLED)
    assert (await last(stubs, "report")).reason == "killed"
    await clear_switch(stubs, switch.switch_id, "default")
    await trigger(stubs, "report", payload=b"0")
    await becomes(job_pb2.OCCURRENCE_STATE_SUCCEEDED)

    await stubs.channel.close()
    effects = [line for line in (tmp_path / "output").read_text().splitlines() if " effect " in f" {line}"]
    assert len(effects) == len({line.split()[-1] for line in effects}) == 4, effects
