"""The job option ``replica_backoff``, beside release 0.8.0."""

import asyncio
import sys

import pytest
import tenure

from chaos.sim import releases
from tests.client.sidecar_helpers import MANUAL
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, cluster, program_environment

pytestmark = pytest.mark.process

OLD_EDIT = """
import sys, tenure
assert "replica_backoff" not in tenure.JobOptions.__annotations__
with tenure.connect_sync(sys.argv[1]) as client:
    client.edit_job("edited", payload="new")
    client.apply_job("replaced", **client.get_job("replaced").options)
"""


@pytest.mark.parametrize("has_new_voter", [False, True])
async def test_only_false_is_rejected_before_level_9(tmp_path, has_new_voter):
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(releases.get("0.8.0"))
        if has_new_voter:
            await nodes.stop("n1")
            await nodes.start("n1", NOW)
        async with tenure.connect(nodes.address("n1"), timeout=STOP_S) as client:

            async def is_at_level_8():
                return (await nodes.status("n1")).feature_level.level == 8

            await eventually(is_at_level_8, STOP_S)
            await client.apply_job("task", replica_backoff=True, enabled=False, **MANUAL)
            for enabled in (True, False):
                with pytest.raises(tenure.Definite, match=r"release 0\.9\.0"):
                    await client.edit_job("task", replica_backoff=False, enabled=enabled)
            assert await client.edit_job("task", replica_backoff=True, enabled=True) == 2
            options = (await client.get_job("task")).options
            assert (options["replica_backoff"], options["enabled"]) == (True, True)


async def test_old_client_keeps_it_in_an_edit_and_resets_it_in_an_apply(tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await nodes.start_all(NOW)
        async with tenure.connect(nodes.address("n1"), timeout=STOP_S) as client:
            for name in ("edited", "replaced"):
                await client.apply_job(name, replica_backoff=False, **MANUAL)
            environment = program_environment(releases.get("0.8.0"))
            old = await asyncio.create_subprocess_exec(
                sys.executable, "-c", OLD_EDIT, nodes.address("n1"), env=environment, cwd=tmp_path
            )
            assert await old.wait() == 0
            edited, replaced = [(await client.get_job(name)).options for name in ("edited", "replaced")]
            assert (edited["payload"], edited["replica_backoff"], replaced["replica_backoff"]) == (b"new", False, True)
