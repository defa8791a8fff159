"""Today's Python client leads, and replaces a hung leader, on a sidecar that knows no elections."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.sim import releases
from tests.client.jobs.sick import check_hung_leader_is_replaced
from tests.upgrade.cluster import cluster

pytestmark = pytest.mark.process


async def test_heartbeats_work_on_an_older_sidecar(tmp_path: Path) -> None:
    async with cluster(tmp_path, ["n1"]) as nodes:
        await nodes.start_all(releases.get("0.5.0"))
        await check_hung_leader_is_replaced(nodes.address("n1"))
