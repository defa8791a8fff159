"""Groups beside release 0.10.0: its workers keep their order, and a cluster of its level never drops one."""

import asyncio
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import tenure

from scripts import releases
from sidecar.dev.processes import tie_to_parent
from tests.client.sidecar_helpers import MANUAL
from tests.support import sidecars
from tests.upgrade.cluster import NOW, cluster, program_environment
from tests.upgrade.fleet import Worker

pytestmark = pytest.mark.process

PROGRAM = str(Path(__file__).with_name("group_worker.py"))


async def test_released_worker_runs_groups_in_order(tmp_path):
    async with sidecars.running(tmp_path) as sidecar, tenure.connect(sidecar.address) as client:
        await client.apply_job("support", attempts_max=1, **MANUAL)
        held, _, last = [
            await client.trigger_job("support", payload=each, group="a") for each in ("down", "spam", "a3")
        ]
        process = await asyncio.create_subprocess_exec(
            *tie_to_parent([sys.executable, PROGRAM, sidecar.address]),
            env=os.environ | program_environment(releases.get("0.10.0")),
            stdout=asyncio.subprocess.PIPE,
        )
        worker = Worker(process)
        try:
            with pytest.raises(tenure.OccurrenceFailed, match=r"the model is down.*is stopped"):
                await client.wait_for_result(held)
            await client.wait_for_result(await client.trigger_job("support", payload="b1", group="b"))
            await client.retry_job("support")
            await client.wait_for_result(last)
            assert [await worker.report() for _ in range(5)] == ["down", "b1", "down", "spam", "a3"]
        finally:
            await worker.kill()


@pytest.mark.parametrize(
    ("is_released", "reason", "remedy"),
    [(True, "UNKNOWN_FIELD", "too old for group.*Upgrade"), (False, "NOT_ENABLED_YET", "needs release 0.11.0")],
)
async def test_level_10_rejects_groups(tmp_path, is_released, reason, remedy):
    capped = replace(NOW, environment={"TENURE_FEATURE_LEVEL_MAX": "10"})
    async with cluster(tmp_path, ["n1"]) as nodes:
        await nodes.start("n1", releases.get("0.10.0") if is_released else capped)
        async with tenure.connect(nodes.address("n1")) as client:
            await client.apply_job("support", **MANUAL)
            for key in (None, "event-1"):
                with pytest.raises(tenure.Definite, match=remedy) as raised:
                    await client.trigger_job("support", key=key, group="a")
                assert raised.value.reason == reason
            assert await client.occurrences("support") == []

            @client.job("support")
            async def handle(run):
                client.stop_work()
                return (each for each in "unfinished work")

            plain = await client.trigger_job("support", key="event-1")
            await client.work()
            with pytest.raises(tenure.OccurrenceFailed, match="has not been done"):
                await client.wait_for_result(plain)
