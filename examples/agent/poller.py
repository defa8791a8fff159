"""The agent of ../compose.yaml. One of its replicas leads at a time."""

import asyncio

import tenure

agent = tenure.Agent("shop")


@agent.leader("poller", heartbeat_timeout=30)
async def poll(lease: tenure.Lease) -> None:
    while True:
        print("leading with fencing token", lease.token)
        lease.heartbeat()
        await asyncio.sleep(5)


if __name__ == "__main__":
    agent.run()
