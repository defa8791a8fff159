"""The upgrade page's commands take real nodes to this version and back. Each node has the CLI of its own release."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from pathlib import Path

import pytest
import tenure

from chaos.sim import releases
from sidecar.core.kernel.levels import LEVEL
from sidecar.version import VERSION
from tests.docs.page import block
from tests.support.waiting import eventually
from tests.upgrade.cluster import NODES, NOW, STOP_S, cluster

pytestmark = pytest.mark.process

OLD = releases.LATEST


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


@pytest.mark.parametrize("names", [NODES[:1], NODES], ids=["one", "three"])
async def test_documented_upgrade_keeps_queued_work(names: tuple[str, ...], tmp_path: Path) -> None:
    old = releases.get(OLD)
    installed = dict.fromkeys(names, old)
    async with cluster(tmp_path / "c", names) as nodes:

        async def run(commands: str, node: str = "n1") -> str:
            return await paste(commands, installed[node], tmp_path, nodes.address(node))

        async def run_on_all(commands: str) -> list[str]:
            return await asyncio.gather(*(run(commands, node) for node in names))

        async def digests_agree() -> bool:
            return len(set(await run_on_all(block("reference/mixed-releases.md", "cluster digest")))) == 1

        async def install(node: str, release: releases.Release) -> None:
            await nodes.stop(node)
            await nodes.launch(node, release)
            installed[node] = release
            output = await run(block("operate/upgrade.md", "health --ready"), node)
            assert [node, release.version] in [line.split()[:2] for line in output.splitlines()], output

        await nodes.start_all(old)
        assert OLD in await run("tenure --version")
        async with tenure.connect(nodes.address("n1")) as client:
            await client.apply_job("mail", owner="tests", runbook_url="https://runbooks.test/mail")
        await run("tenure job trigger mail --key order-1 --reason test; tenure drain mail --reason test")

        assert "drain" in await run(block("reference/mixed-releases.md", "switch ls").replace("JOB", "mail"))
        assert "mail" not in await run("tenure switch ls")
        await eventually(digests_agree, STOP_S, "all nodes print one digest")
        snapshot, backup = block("operate/upgrade.md", "backup save").splitlines()
        assert all("snapshot of index" in output for output in await run_on_all(snapshot))
        await run(backup)
        await run("tenure backup verify before-upgrade.backup")

        await install("n1", NOW)
        await run(snapshot)
        await install("n1", old)
        for node in names:
            await install(node, NOW)
        finish = block("operate/upgrade.md", "--finish")
        assert f"feature level {LEVEL}," in await run(finish)
        await nodes.agree()
        assert "pending" in (await run("tenure job occurrences mail --key order-1 --json")).lower()


async def test_documented_edit_changes_only_the_image(tmp_path: Path) -> None:
    await paste("tenure config init n1=127.0.0.1 --cluster prod --out prod", releases.get(OLD), tmp_path)
    compose = tmp_path / "prod/n1/compose.yaml"
    before = compose.read_text()
    _, edit, _ = block("operate/upgrade.md", "docker load").splitlines()
    await paste(edit.replace("/etc/tenure", "prod/n1"), NOW, tmp_path)
    assert compose.read_text() == before.replace(f"tenure:{OLD}", f"tenure:{VERSION}") != before
