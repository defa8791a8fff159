"""Stores that release 0.2.0 restored, and that this release starts for the first time."""

from __future__ import annotations

import asyncio
import shutil
import sys
from pathlib import Path

import grpc.aio
import pytest

from scripts import releases
from scripts.releases import Release
from tests.cli.cluster.test_backup import KEPT
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, Cluster, cluster

pytestmark = pytest.mark.process


async def restore(nodes: Cluster, node: str, release: Release) -> None:
    # The launcher drops its last argument, "serve", and restores with the node's settings instead.
    launcher = ("/bin/sh", "-c", '"$0" -m sidecar backup restore "$1"', sys.executable, str(KEPT))
    restoring = await nodes.launch(node, release, launcher)
    await eventually(lambda: restoring.exit_status is not None, 3 * STOP_S)
    assert restoring.exit_status == 0, restoring.log_tail(20)


async def test_nodes_restored_by_old_and_new_releases_form_one_cluster(tmp_path: Path) -> None:
    old = releases.get("0.2.0")
    async with cluster(tmp_path / "c") as nodes:
        await asyncio.gather(*(restore(nodes, node, old) for node in nodes.nodes))
        await nodes.launch("n1", NOW)
        await nodes.launch("n2", NOW)

        async def waits_for_n3() -> bool:
            try:
                status = await nodes.status("n2")
            except grpc.aio.AioRpcError:
                return False
            return not status.voter and "waiting for n3 to confirm" in status.not_ready_reason

        await eventually(waits_for_n3, 3 * STOP_S)
        await nodes.start("n3", NOW)
        await asyncio.gather(*(sidecar.until_ready() for sidecar in nodes.sidecars.values()))

        # This release restores the same file to a higher feature level, so the node must take the leader's state.
        await nodes.lead("n1")
        await nodes.sidecars["n3"].kill()
        shutil.rmtree(nodes.folder.data("n3"))
        await restore(nodes, "n3", NOW)
        await nodes.start("n3", NOW)
        assert "the state was replaced by the leader's snapshot" in nodes.sidecars["n3"].log_tail(200)
