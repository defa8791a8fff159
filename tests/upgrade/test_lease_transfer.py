"""``tenure lease transfer`` against a sidecar that cannot ask a holder to stop."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import tenure

from chaos.sim import releases
from tests.cli.console import Console
from tests.upgrade.cluster import cluster

pytestmark = pytest.mark.process


async def test_older_sidecar_transfers_with_a_warning(tmp_path: Path) -> None:
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(releases.get("0.5.0"))
        console = Console(nodes.address("n1"), "default", tmp_path)
        async with tenure.connect(console.address) as old, tenure.connect(console.address) as new:
            token = (await old.acquire("poller")).token
            command = f"lease transfer poller --token {token} --to {new.session_id} --reason x"
            assert "both may work at once" in (await asyncio.to_thread(console.tenure, command)).text
            assert not (await old.check("poller", token)).current
