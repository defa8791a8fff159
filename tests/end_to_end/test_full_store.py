"""A real sidecar whose store of job data is full, as the Python client sees it."""

import itertools
from datetime import UTC, datetime

import pytest
import tenure

from tests.support import sidecars

pytestmark = pytest.mark.process

JOB: tenure.JobOptions = {"owner": "tests", "runbook_url": "https://runbooks.test/job", "payload": "p" * 2_000}
SCHEDULES = ("0 7 * * *", "every 2h", datetime(2040, 1, 1, tzinfo=UTC), None)


def test_full_store_disables_and_deletes() -> None:
    with sidecars.running_sync(limits_job_bytes_max=25_000) as sidecar, tenure.connect_sync(sidecar.address) as client:
        jobs = {}
        with pytest.raises(tenure.LimitReached):
            for number, schedule in enumerate(itertools.cycle(SCHEDULES)):
                options: tenure.JobOptions = {**JOB, "schedule": schedule, "zone": "Asia/Tokyo"}
                client.apply_job(f"task-{number}", **options)
                jobs[f"task-{number}"] = options
        assert len(jobs) > 2 * len(SCHEDULES)
        for number, (name, options) in enumerate(jobs.items()):
            if number < len(SCHEDULES):
                client.edit_job(name, enabled=False)
            else:
                options["enabled"] = False
                client.apply_job(name, **options)
            assert (client.get_job(name).options or JOB).get("enabled") is False
        with pytest.raises(tenure.LimitReached):
            client.edit_job("task-0", enabled=True)
        client.delete_job("task-1", erase=True)
        client.edit_job("task-0", enabled=True)


async def test_results_leave_memory_for_new_work() -> None:
    with sidecars.running_sync(limits_job_bytes_max=20_000) as sidecar:
        agent = tenure.Agent("reports", address=sidecar.address)

        @agent.job("report")
        async def report(run: tenure.Run) -> str:
            await run.checkpoint(b"c" * 3_000)
            return "r" * 2_000

        async with agent.lifespan():
            await agent.apply_job("report", **JOB)
            for day in range(20):
                assert await agent.wait_for_result(await agent.trigger_job("report", key=f"day-{day}")) == "r" * 2_000
            assert len(await agent.occurrences("report")) == 20
            assert (await agent.trigger_job("report", key="day-0")).repeated
