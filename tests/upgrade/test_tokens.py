"""Access tokens that release 0.2.0 stored."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from scripts import releases
from tests.upgrade.cluster import NOW, STOP_S, cluster
from tests.upgrade.fleet import start
from tests.upgrade.test_finish import exchange

pytestmark = pytest.mark.process


async def test_old_dashboard_link_creates_no_tokens_and_revoke_lists_survivors(tmp_path: Path) -> None:
    old = releases.get("0.2.0")
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, old)

        async def tenure(line: str, token: str = "", release: releases.Release = NOW) -> tuple[int | None, str]:
            environment = {**os.environ, **release.environment, "TENURE_TOKEN": token}
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "sidecar", "--address", nodes.address("n1"), "--timeout", f"{STOP_S:.0f}s",
                *line.split(), env=environment, cwd=tmp_path, stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )  # fmt: skip
            output, _ = await asyncio.wait_for(process.communicate(), 2 * STOP_S)
            return process.returncode, output.decode()

        def secret_in(output: str) -> str:
            return "tenure_" + output.partition("tenure_")[2].split()[0]

        creator = secret_in((await tenure("auth token create ci --role operator --reason test", release=old))[1])
        link = secret_in((await tenure("page --at http://127.0.0.1:1", creator, old))[1])
        await exchange(nodes, "n1")

        status, output = await tenure("auth token create x --role viewer --reason test", link)
        assert status == 1 and "dashboard link" in output, output
        status, output = await tenure("auth token revoke ci --reason test")
        assert status == 0 and "To revoke it: tenure auth token revoke page-" in output, output
