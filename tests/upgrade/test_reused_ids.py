"""The previous release's clients redial with the id of a rejected attach, so SESSIONS_FULL must not be final for it."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from urllib.request import urlopen

import pytest
import tenure

from scripts import releases
from scripts.relays import relay_environment
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.processes import tie_to_parent
from tests.support.sidecars import running_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, cluster, program_environment

pytestmark = pytest.mark.process


async def assert_gets_the_freed_session(folder: Path, program: Sequence[str], *, is_relayed: bool) -> None:
    """Run a program, which takes an address and prints a line once it holds a lease."""
    old = releases.get(releases.LATEST)
    async with cluster(folder / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await nodes.start("n1", replace(NOW, environment={"TENURE_LIMITS_SESSIONS_MAX": "1"}))
        await nodes.sidecars["n1"].until_ready(LEVEL)

        def was_rejected() -> bool:
            with urlopen(f"http://127.0.0.1:{nodes.sidecars['n1'].http_port}/metrics", timeout=30) as response:
                return any(b'"Connect"' in line and b"RESOURCE_EXHAUSTED" in line for line in response)

        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values()) | old.environment
        async with running_relay("r1", nodes.folder, environment) as relay:
            await relay.voter()
            occupant = await tenure.connect(nodes.address("n1"), connect_timeout=60)
            process = await asyncio.create_subprocess_exec(
                *tie_to_parent([*program, relay.address if is_relayed else nodes.address("n1")]),
                env=os.environ | program_environment(old),
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
            )  # fmt: skip
            try:
                await eventually(was_rejected, 60)
                await occupant.close()
                assert process.stdout is not None and await process.stdout.readline()
            finally:
                await occupant.close()
                if process.returncode is None:
                    process.kill()
                await process.wait()


@pytest.mark.parametrize("is_relayed", [False, True], ids=["direct", "relayed"])
async def test_released_client_gets_the_freed_session(tmp_path: Path, is_relayed: bool) -> None:
    program = [sys.executable, str(Path(__file__).with_name("holder.py"))]
    await assert_gets_the_freed_session(tmp_path, program, is_relayed=is_relayed)
