"""Access tokens in a cluster in which nodes of release 0.2.0 still vote."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from chaos.sim import releases
from tests.upgrade.cluster import NOW, STOP_S, cluster

pytestmark = pytest.mark.process


async def test_old_dashboard_link_creates_no_tokens_and_revoke_lists_survivors(tmp_path: Path) -> None:
    old = releases.get("0.2.0")
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        await nodes.stop("n1")
        await nodes.start("n1", NOW)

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

        creator = secret_in((await tenure("auth token create ci --role operator --reason test"))[1])
        link = secret_in((await tenure("page --at http://127.0.0.1:1", creator, old))[1])
        status, output = await tenure("auth token create x --role viewer --reason test", link)
        assert status == 1 and "dashboard link" in output, output
        status, output = await tenure("auth token revoke ci --cascade --reason test")
        assert status == 1 and "level" in output, output
        status, output = await tenure("auth token revoke ci --reason test")
        assert status == 0 and "To revoke it: tenure auth token revoke page-" in output, output
        await nodes.agree()
