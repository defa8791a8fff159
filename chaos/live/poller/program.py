"""The poller of docs/guide/leader-election.md. ``replica.py`` replaces its first two functions."""

import asyncio
from typing import Any

import tenure

agent = tenure.Agent("shop")


async def fetch_messages(after: int) -> list[dict[str, Any]]:  # your inbox, oldest first
    return [{"id": after + 1, "text": "Where is my order?"}]


async def answer(message: dict[str, Any]) -> None:  # your work
    print("answering message", message["id"])


@agent.job(
    "reply",
    owner="support",
    runbook_url="https://wiki.example/reply",
    overlap_policy="allow",
    concurrent_max=10,
    attempts_max=15,
)
async def reply(run: tenure.Run) -> None:
    await answer(run.json())


@agent.leader("poller", heartbeat_timeout=30)
async def poll(lease: tenure.Lease) -> None:
    offset = int(lease.last_checkpoint or 0)
    while True:
        for message in await fetch_messages(after=offset):
            try:
                await agent.trigger_job("reply", key=str(message["id"]), payload=message)
            except tenure.RecordMismatch:
                pass  # it was accepted before, and only a detail such as a signed link has changed
            except (tenure.LimitReached, tenure.SwitchedOff):
                break  # the queue is full or the job is paused, so fetch this message again
            offset = message["id"]
            await lease.checkpoint(offset)
            lease.heartbeat()
        lease.heartbeat()  # an empty poll is progress too
        await asyncio.sleep(1)


if __name__ == "__main__":
    agent.run()
