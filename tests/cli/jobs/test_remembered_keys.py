"""``--key`` answers for work that has left the history."""

import json

import pytest
from tenure.v1 import job_pb2

from tests.cli.jobs.test_occurrences import Shop, shop
from tests.cli.shell import Output
from tests.services.work import definition

__all__ = ["shop"]
pytestmark = pytest.mark.process


async def complete(shop, *orders, history_count=1):
    job = definition(shop.job, history_count=history_count)
    await shop.worker.stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=[job]), timeout=10)
    for order in orders:
        await shop.worker.complete(await shop.start(order))


async def test_remembered_key_wins_over_a_partial_match(shop):
    await complete(shop, 9041, "9041-refund")
    for command in ("explain --key order-9041", "explain JOB --key order-9041"):
        text = await shop.read(command)
        assert text.startswith(f"default/{shop.job}: succeeded\n") and "triggered 2" in text and "ended     2" in text
        found = json.loads(await shop.read(f"{command} --json"))
        assert found["occurrences"] == [] and found["remembered"]["state_text"] == "succeeded"
    assert (await shop.read("job occurrences --key order-9041")).count("succeeded") == 2
    assert "succeeded" not in await shop.read("job occurrences --key order-9041 --state failed")
    await complete(shop, 9042)
    assert "give the whole key" in await shop.read("explain --key 9041", 1)


async def test_key_of_two_jobs_offers_both(shop):
    await complete(shop, 9051, 9052)
    await complete(Shop(shop.terminal, shop.worker), 9051, history_count=200_000)
    choices = Output(2, await shop.read("explain --key order-9051", 2))
    suggested = choices.command(f"explain default/{shop.job}")
    assert "left the history" in await shop.read(suggested.removeprefix("tenure "))
