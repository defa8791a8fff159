"""Typical uses of the calls that only the API reference describes, against a real sidecar."""

import pytest
import tenure

from tests.support import sidecars

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def address():
    with sidecars.running_sync() as sidecar:
        yield sidecar.address


async def test_new_reminder_needs_no_repair(address):
    agent = tenure.Agent("digests", address)
    async with agent.guard("remind-7"):
        await agent.apply_job("remind-7", after=90, owner="team-a", runbook_url="https://wiki.example")
        triggered = await agent.trigger_job("remind-7", payload={"text": "now"})
    assert triggered.ref in [each.ref for each in await agent.occurrences("remind-*")]
    assert await agent.occurrences("remind-*", state="failed", since="2h") == []
    assert await (await agent.connect()).effects_in_doubt("remind-7") == []
    await agent.close()


async def test_client_without_session_reads_and_watches(address):
    async with (
        tenure.connect(address) as holder,
        holder.lease("nightly"),
        tenure.connect(address, session=False) as client,
    ):
        assert [lease.name async for lease in client.list_leases("nightly")] == ["nightly"]
        async for event in client.watch(from_revision=1):
            assert event.revision >= 1
            break


def test_blocking_client_holds_a_lease(address):
    with tenure.connect_sync(address) as client, client.lease("report", wait=60) as lease:
        lease.raise_if_lost()
        assert [holder.token for holder in client.get_lease("report").holders] == [lease.token]


async def test_fenced_record_keeps_its_result(address):
    async with tenure.connect(address) as client, client.lease("inbox") as lease:
        attempt = await client.begin("inbox/letter.txt", {"size": 120}, fence=lease)
        await attempt.complete(b"1 page")
        assert (await client.begin("inbox/letter.txt", {"size": 120}, fence=lease)).result == b"1 page"
