"""A sidecar with both sockets, and the CLI in this process, which is faster than a child process."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from sidecar.cli.app import run
from sidecar.core.kernel.levels import LEVEL
from tests.client.durable.conftest import mail, style  # noqa: F401
from tests.support import sidecars
from tests.support.waiting import eventually


class Ended(NamedTuple):
    status: int
    out: str
    err: str


class Terminal:
    def __init__(self, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._folder = folder
        self._capsys = capsys

    def address(self, role: str = "operator") -> str:
        return f"unix:{self._folder}/{role}.sock"

    def run(self, command: str, role: str = "operator") -> Ended:
        self._capsys.readouterr()
        status = run([*command.split(), "--address", self.address(role)])
        return Ended(status, *self._capsys.readouterr())

    def ok(self, command: str, role: str = "operator") -> Ended:
        ended = self.run(command, role)
        assert ended.status == 0, ended
        return ended

    async def paste(self, command: str, status: int = 0, role: str = "operator") -> Ended:
        """Run a command as a shell would split it, while the test's event loop continues."""
        self._capsys.readouterr()
        found = await asyncio.to_thread(run, [*shlex.split(command), "--address", self.address(role)])
        ended = Ended(found, *self._capsys.readouterr())
        assert ended.status == status, ended
        return ended


async def _wait_for_level(process: sidecars.Process) -> None:
    async with process.channel() as channel:

        async def has_its_level() -> bool:
            request = cluster_pb2.GetStatusRequest()
            status = await cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus(request, timeout=10)
            return status.feature_level.level == LEVEL

        await eventually(has_its_level)


@pytest.fixture(scope="module")
def sidecar_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("s")
    process = sidecars.one(
        folder, socket=None, agent_socket=folder / "agent.sock", operator_socket=folder / "operator.sock",
        tenants="default,acme,big",
    )  # fmt: skip
    process.socket = folder / "operator.sock"
    process.start()
    try:
        asyncio.run(process.ready())
        asyncio.run(_wait_for_level(process))
        yield folder
    finally:
        process.kill()


@pytest.fixture
def terminal(
    sidecar_folder: Path, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Terminal:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TENURE_ACTOR", "ann")
    monkeypatch.setenv("COLUMNS", "200")
    return Terminal(sidecar_folder, capsys)
