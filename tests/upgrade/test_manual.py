"""The upgrade page's commands take real nodes to this version and back. Each node has the CLI of its own release."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from pathlib import Path

import pytest

from scripts import releases
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED
from sidecar.host.version import VERSION
from tests.docs.page import block
from tests.support.waiting import eventually
from tests.upgrade.cluster import NODES, NOW, STOP_S, Cluster, cluster

pytestmark = pytest.mark.process

OLD = releases.LATEST
JOBS = "jobs:\n  - {name: mail, schedule: manual, owner: tests, runbook_url: 'https://runbooks.test/mail'}\n"


async def paste(commands: str, release: releases.Release, directory: Path, address: str = "") -> str:
    """Run the commands with this release's CLI, and return their output. Each must succeed."""
    script = f'tenure() {{ {shlex.quote(sys.executable)} -m sidecar "$@"; }}\n{commands}'
    shell = await asyncio.create_subprocess_exec(
        "bash", "-ec", script, cwd=directory, env=os.environ | release.environment | {"TENURE_ADDRESS": address},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    try:
        output, _ = await asyncio.wait_for(shell.communicate(), STOP_S)
    finally:
        if shell.returncode is None:
            shell.kill()
            await shell.wait()
    assert shell.returncode == 0, output.decode()
    return output.decode()


class Operator:
    """Pastes commands on the nodes, each with the CLI of the release that is installed there."""

    def __init__(self, nodes: Cluster, release: releases.Release, directory: Path) -> None:
        self.nodes = nodes
        self.installed = dict.fromkeys(nodes.nodes, release)
        self._directory = directory

    async def run(self, commands: str, node: str = "n1") -> str:
        return await paste(commands, self.installed[node], self._directory, self.nodes.address(node))

    async def run_on_all(self, commands: str) -> list[str]:
        return await asyncio.gather(*(self.run(commands, node) for node in self.nodes.nodes))

    async def start_with_queued_work(self) -> None:
        old = self.installed["n1"]
        await self.nodes.start_all(old)
        assert old.name in await self.run("tenure --version")

        async def has_its_level() -> bool:
            return (await self.nodes.status("n1")).feature_level.level == releases.level_of(old.name)

        await eventually(has_its_level, STOP_S, "the new cluster has raised its level")
        (self._directory / "jobs.yaml").write_text(JOBS)
        await self.run("tenure job apply -f jobs.yaml; tenure job trigger mail --key order-1 --reason test")

    async def save(self) -> None:
        snapshot, backup = block("operate/upgrade.md", "backup save").splitlines()
        assert all("snapshot of index" in output for output in await self.run_on_all(snapshot))
        await self.run(backup)
        await self.run("tenure backup verify before-upgrade.backup")

    async def install(self, names: tuple[str, ...], release: releases.Release) -> None:
        await asyncio.gather(*map(self.nodes.stop, names))
        for node in names:
            await self.nodes.launch(node, release)
            self.installed[node] = release
        for node in names:
            output = await self.run(block("operate/upgrade.md", "health --ready"), node)
            assert [node, release.version] in [line.split()[:2] for line in output.splitlines()], output

    async def finish(self) -> None:
        assert f"level     {OLDEST_SERVED}," in await self.run("tenure cluster upgrade")
        assert f"feature level {LEVEL}," in await self.run(block("operate/upgrade.md", "--finish"))
        await self.nodes.agree()
        assert "pending" in (await self.run("tenure job occurrences mail --key order-1 --json")).lower()


@pytest.mark.parametrize("names", [NODES[:1], NODES], ids=["one", "three"])
async def test_rolling_upgrade_keeps_queued_work(names: tuple[str, ...], tmp_path: Path) -> None:
    old = releases.get(OLD)
    async with cluster(tmp_path / "c", names) as nodes:
        operator = Operator(nodes, old, tmp_path)
        await operator.start_with_queued_work()
        await operator.save()

        await operator.install(("n1",), NOW)
        await operator.run("tenure cluster snapshot")
        await operator.install(("n1",), old)
        for node in names:
            await operator.install((node,), NOW)
        await operator.finish()


@pytest.mark.parametrize("names", [NODES[:1], NODES], ids=["0.5.0-one", "0.5.0-three"])
async def test_upgrade_with_all_nodes_stopped_keeps_drained_work(names: tuple[str, ...], tmp_path: Path) -> None:
    async with cluster(tmp_path / "c", names) as nodes:
        operator = Operator(nodes, releases.get("0.5.0"), tmp_path)
        await operator.start_with_queued_work()
        await operator.run("tenure drain mail --reason test")

        async def digests_agree() -> bool:
            return len(set(await operator.run_on_all("tenure cluster digest"))) == 1

        assert "drain" in await operator.run(block("operate/upgrade.md", "switch ls").replace("JOB", "mail"))
        assert "mail" not in await operator.run("tenure switch ls")
        await eventually(digests_agree, STOP_S, "all nodes print one digest")
        await operator.save()

        await operator.install(names, NOW)
        await operator.finish()


async def test_documented_edit_changes_only_the_image(tmp_path: Path) -> None:
    await paste("tenure config init n1=127.0.0.1 --cluster prod --out prod", releases.get(OLD), tmp_path)
    compose = tmp_path / "prod/n1/compose.yaml"
    before = compose.read_text()
    _, edit, _ = block("operate/upgrade.md", "docker load").splitlines()
    await paste(edit.replace("/etc/tenure", "prod/n1"), NOW, tmp_path)
    assert compose.read_text() == before.replace(f"tenure:{OLD}", f"tenure:{VERSION}") != before
