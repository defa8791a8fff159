"""``tenure webhook test`` in a cluster in which nodes of release 0.2.0 still vote."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from chaos.sim import releases
from tests.upgrade.cluster import NOW, STOP_S, cluster

pytestmark = pytest.mark.process


async def test_only_an_upgraded_node_sends_a_test_message(tmp_path: Path) -> None:
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(releases.get("0.2.0"))
        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        for node, expected in (("n2", "older than 0.3.0"), ("n1", "hooks_allowed does not cover")):
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "sidecar", "webhook", "test", "http://127.0.0.1:1/a", "--address",
                nodes.address(node), "--timeout", f"{STOP_S:.0f}s", stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )  # fmt: skip
            output, _ = await asyncio.wait_for(process.communicate(), 2 * STOP_S)
            assert process.returncode == 1 and expected in output.decode(), output
        await nodes.agree()
