"""Keys and long histories before, during and after an upgrade from 0.6.0, and with its CLI."""

import asyncio
import sys

import pytest
import tenure

from chaos.sim import releases
from tests.client.sidecar_helpers import MANUAL, working
from tests.upgrade.cluster import NOW, STOP_S, cluster, program_environment
from tests.upgrade.fleet import start
from tests.upgrade.test_finish import FINISH, command

pytestmark = pytest.mark.process


async def answer(nodes, *keys, history_count=1):
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        client.job("ticket")(lambda run: "answered")
        await client.apply_job("ticket", **MANUAL, history_count=history_count)
        async with working(client):
            for key in keys:
                await client.wait_for_result(await client.trigger_job("ticket", key=key))


async def test_ends_are_kept_once_the_upgrade_is_finished(tmp_path):
    old = releases.get("0.6.0")
    async with cluster(tmp_path, ["n1"]) as nodes:
        await start(nodes, old)
        await answer(nodes, "first", "second")
        assert "left the history" in (await command(nodes, "explain", "ticket", "--key", "first"))[1]
        assert "key       second" in (await command(nodes, "explain", "--key", "second"))[1]
        assert (await command(nodes, "explain", "ticket"))[0] == 0

        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        with pytest.raises(tenure.Definite, match="NOT_ENABLED_YET"):
            await answer(nodes, history_count=62_000)
        assert (await command(nodes, *FINISH))[0] == 0
        await answer(nodes, "third")
        await answer(nodes, history_count=62_000)
        for key, outcome in (("first", "end unknown"), ("second", "succeeded")):
            status, text = await command(nodes, "explain", "--key", key)
            assert status == 0 and f"ticket: {outcome}" in text and "triggered" in text

        arguments = ("-m", "sidecar", "job", "occurrences", "--key", "second", "--address", nodes.address("n1"))
        cli = await asyncio.create_subprocess_exec(
            sys.executable, *arguments, env=program_environment(old), cwd=tmp_path
        )
        assert await asyncio.wait_for(cli.wait(), STOP_S) == 0
