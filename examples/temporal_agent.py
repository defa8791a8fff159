"""An agent that starts one Temporal workflow per occurrence. The workflow's activity holds a lease.

TEMPORAL_ADDRESS=localhost:7233 python examples/temporal_agent.py
"""

import asyncio
import os
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import Worker

with workflow.unsafe.imports_passed_through():  # Temporal loads this file again in its sandbox
    import tenure
    from tenure import temporal, testing


@workflow.defn
class Report:
    @workflow.run
    async def run(self, due: str) -> str:
        return str(await workflow.execute_activity("publish", due, start_to_close_timeout=timedelta(minutes=1)))


async def main(address: str) -> None:
    agent = tenure.Agent("reporter", address)
    client = await Client.connect(os.environ["TEMPORAL_ADDRESS"])

    @activity.defn
    async def publish(due: str) -> str:
        async with temporal.lease(agent, "website") as lease:  # pass it to tenure.postgres or tenure.redis
            key = temporal.workflow_key("publish")  # for their once(); no retry or backfill changes it
            return f"report of {due}, published with token {lease.token} and key {key}"

    @agent.job("report", owner="team-a", runbook_url="https://wiki.example/report", schedule="every 1s")
    async def report(run: tenure.Run) -> None:
        due = f"{run.due_local:%H:%M:%S}"
        print(await temporal.execute(client, run, Report.run, due, task_queue="reports"), flush=True)

    async with Worker(client, task_queue="reports", workflows=[Report], activities=[publish]):
        await agent.work()
    await agent.close()


if __name__ == "__main__":
    with testing.sidecar() as sidecar:  # in production, a sidecar runs next to each agent
        asyncio.run(main(sidecar.address))
