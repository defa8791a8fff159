"""A lease's checkpoint, with a real sidecar."""

import asyncio

import pytest
import tenure

from tests.support.waiting import eventually
from tests.upgrade.test_lease_checkpoints import candidate

pytestmark = pytest.mark.process


@pytest.mark.parametrize("is_async", [True, False])
async def test_successor_reads_a_write_from_the_cleanup(address, is_async):
    seen = []

    async def coroutine(lease):
        seen.append(lease.last_checkpoint)
        try:
            await asyncio.Event().wait()
        finally:
            await lease.checkpoint(len(seen))

    def plain(lease):
        seen.append(lease.last_checkpoint)
        lease.wait_cancelled(None)
        lease.checkpoint(len(seen))

    for terms in (1, 2, 3):
        agent = tenure.Agent("shop", address)
        agent.leader(f"cleanup-{is_async}")(coroutine if is_async else plain)
        async with agent.lifespan():
            await eventually(lambda terms=terms: len(seen) == terms)
    assert seen == [None, b"1", b"2"]


async def test_plain_lease_neither_reads_nor_writes(client):
    async with client.lease("plain") as lease:
        with pytest.raises(tenure.NotFound, match="is unknown"):
            _ = lease.last_checkpoint
        with pytest.raises(tenure.NotFound, match="only an election"):
            await lease.checkpoint(1)


async def test_rejected_writes_leave_the_checkpoint(sidecar, monkeypatch):
    async with candidate(sidecar.address) as elected:
        lease = await elected()
        monkeypatch.setattr("tenure._session.leases.checkpoints._sequences", iter([2, 1, 3]))
        await lease.checkpoint("latest")
        await lease.checkpoint("delayed")
        with pytest.raises(tenure.TooLarge):
            await lease.checkpoint("é" * 8_193)
        await lease.release()
        with pytest.raises(tenure.LeaseLost):
            await lease.checkpoint("replaced")
        assert lease.last_checkpoint == (await elected()).last_checkpoint == b"latest"


async def test_unrequested_lease_has_an_unknown_checkpoint(sidecar):
    granted = []
    async with candidate(sidecar.address) as elected, tenure.connect(sidecar.address) as target:
        target.on_granted(granted.append)
        lease = await elected()
        await lease.checkpoint(1)
        await lease.transfer(target.session_id)
        await eventually(lambda: granted)
        with pytest.raises(tenure.NotFound, match="is unknown"):
            _ = granted[0].last_checkpoint
        await granted[0].checkpoint(2)
        assert granted[0].last_checkpoint == b"2"
        await granted[0].checkpoint(None)
        assert granted[0].last_checkpoint is None
