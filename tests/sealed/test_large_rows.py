"""Rows of any allowed size reach a voter that copies them."""

import shutil

import pytest

from sidecar.core.kernel.field_bounds import KEPT_BYTES_MAX
from tests.sealed.cluster import SHORT_LOG, Cluster
from tests.support.stored_keys import keys_at, written

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("sizes", "settings"),
    [((500_000, KEPT_BYTES_MAX), {}), ((100_000,) * 7, {"entry_bytes_max": 256 << 10})],
    ids=["largest row after others", "smallest entries"],
)
async def test_empty_voter_copies_large_rows(tmp_path, sizes, settings):
    async with Cluster(tmp_path, **SHORT_LOG, **settings) as cluster:
        leader, other, empty = cluster.nodes
        await cluster.start()
        await cluster.lead(leader)
        empty.kill()
        shutil.rmtree(empty.settings["data_dir"])
        empty.settings["bootstrap"] = "false"
        async with keys_at(leader) as keys:
            for size in sizes:
                await cluster.store(keys, 1, size)
            await written(leader, other)
            await cluster.outrun(keys, leader, other)
        await cluster.start()
        assert "replaced by the leader's snapshot" in empty.log.read_text()
        await cluster.check()
