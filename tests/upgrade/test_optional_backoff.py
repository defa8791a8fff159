"""The job option ``replica_backoff``, with a client of release 0.8.0."""

import asyncio
import sys

import pytest
import tenure

from chaos.sim import releases
from tests.client.sidecar_helpers import MANUAL
from tests.upgrade.cluster import NOW, STOP_S, cluster, program_environment

pytestmark = pytest.mark.process

OLD_EDIT = """
import sys, tenure
assert "replica_backoff" not in tenure.JobOptions.__annotations__
with tenure.connect_sync(sys.argv[1]) as client:
    client.edit_job("edited", payload="new")
    client.apply_job("replaced", **client.get_job("replaced").options)
"""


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
