"""Wakes, against both the fake cluster and a real sidecar."""

import asyncio
from datetime import UTC, datetime

import pytest
import tenure

from tests.client.sidecar_helpers import working
from tests.client.testing.backends import JOB, address, client, name, real, rejected
from tests.client.testing.test_backend_contract import reaches

__all__ = ["address", "client", "name", "real"]

pytestmark = pytest.mark.process

DAY_S = 86_400


async def test_each_wake_ends_one_deferral(client, name):
    may_defer = asyncio.Event()

    @client.job(name, **JOB)
    async def collect(run):
        await may_defer.wait()
        if run.attempt < 4:
            raise tenure.NotNow(after=DAY_S)
        return "collected"

    await client.apply_job(name, **JOB)
    async with working(client):
        occurrence = await client.trigger_job(name)
        await reaches(client, occurrence, state="running")
        assert (await client.retry_job(occurrence, wake=True)).attempt == 1
        may_defer.set()
        await reaches(client, occurrence, state="retrying", attempt=2)

        with rejected(tenure.Definite, "OCCURRENCE_NOT_RETRYABLE"):
            await client.retry_job(await client.get_occurrence(occurrence))
        assert (await client.retry_job(occurrence, wake=True, dry_run=True)).state == "retrying"
        assert (await client.get_occurrence(occurrence)).attempt == 2

        await client.retry_job(occurrence, wake=True)
        await reaches(client, occurrence, state="retrying", attempt=3)
        await client.retry_job(occurrence.ref, wake=True)
        assert await client.wait_for_result(occurrence) == "collected"
        assert (await client.retry_job(occurrence, wake=True)).state == "succeeded"


async def test_late_wake_revives_nothing(client, name):
    @client.job(name, **JOB)
    async def collect(run):
        raise tenure.NotNow(after=DAY_S) if run.payload == b"slow" else tenure.Permanent("bad input")

    await client.apply_job(name, **JOB)
    async with working(client):
        failed = await client.trigger_job(name, payload="bad")
        cancelled = await client.trigger_job(name, payload="slow")
        await reaches(client, cancelled, state="retrying")
        await client.cancel_occurrence(cancelled)
        for occurrence, state in ((failed, "failed"), (cancelled, "cancelled")):
            woken = await client.retry_job(occurrence, wake=True)
            assert (woken.state, woken.attempt, woken.retries) == (state, 1, 0)


async def test_wake_takes_one_occurrence_and_no_option_of_a_retry(client, name):
    await client.apply_job(name, **JOB)
    occurrence = await client.trigger_job(name)
    for wrong in (name, f"{name}*"):
        with pytest.raises(tenure.InvalidArgument, match="needs one occurrence"):
            await client.retry_job(wrong, wake=True)
    with pytest.raises(ValueError, match="without wake"):
        await client.retry_job(name, datetime.now(UTC), wake=True)
    with rejected(tenure.InvalidArgument, "FIELD_INVALID"):
        await client.retry_job(occurrence, wake=True, repeat_at_most_once=True)
    with rejected(tenure.NotFound, "OCCURRENCE_NOT_FOUND"):
        await client.retry_job(f"{name}@1.999999", wake=True)


def test_sync_client_wakes(address, name):
    with tenure.connect_sync(address) as client:
        client.apply_job(name, **JOB)
        assert client.retry_job(client.trigger_job(name), wake=True).state == "pending"
