"""The Python agent of scenario.py, which describes its commands. agent.cjs is its counterpart."""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any

import tenure

from tests.ageing import probe

PLAN = json.loads(sys.argv[1])
DAY_S = 86_000
ABOUT: dict[str, Any] = {"owner": "tests", "runbook_url": "https://example.org/runbook"}
PATIENT: dict[str, Any] = {"ttl_ms": 600_000, "timeout": 120, "connect_timeout": 120}

agent = tenure.Agent("ageing", address=PLAN["address"], slots=8, in_flight_max=PLAN["slots"], **PATIENT)
terms: dict[str, asyncio.Future[tenure.Lease]] = {}


async def lead(lease: tenure.Lease) -> None:
    terms[lease.name].set_result(lease)
    await asyncio.Event().wait()


@tenure.step
async def read(number: int) -> int:
    return number


@tenure.effect(approval=True)
async def refund() -> str:
    return "refunded"


@agent.job("echo", overlap_policy="allow", concurrent_max=8, history_count=10, **ABOUT)
async def echo(run: tenure.Run) -> int:
    return await read(1)


@agent.job("refunds", **ABOUT)
async def refunds(run: tenure.Run) -> str:
    return await refund()


@agent.idempotent(key=lambda number: f"key-{number}", retention_ms=1_000)
async def once(number: int) -> int:
    return number


async def enter(block: Any) -> None:
    async with block:
        pass


async def run_round(client: tenure.Client, number: int) -> None:
    await enter(client.lease(f"lease-{number}"))
    assert await once(number) == number
    await (await terms["led"]).checkpoint(number)
    rare = number % PLAN["rare"] == 0
    try:
        await client.acquire(f"refused-{number % PLAN['batch']}", wait=0.05 if rare else 0)
    except tenure.LeaseHeld:
        pass
    else:
        raise AssertionError("a held lease was granted")
    if rare:
        await enter(client.limit("free"))
        assert await client.wait_for_result(await client.trigger_job("echo"), timeout=DAY_S) == 1


async def observe(client: tenure.Client) -> None:
    async for lease in client.observe("signal"):
        if lease.held:
            return


async def watch(client: tenure.Client, revision: int, subjects: asyncio.Queue[str]) -> None:
    async for event in client.watch(revision + 1, subject_prefix="signal"):
        if event.subject == "signal":
            return
        subjects.put_nowait(event.subject)


async def run_batch(client: tenure.Client, first: int, subjects: asyncio.Queue[str]) -> None:
    await asyncio.gather(*(run_round(client, first + offset) for offset in range(PLAN["batch"])))
    # A watch can only resume within the event history, so the work must not outrun it.
    await enter(client.lease(f"signal-{first}"))
    while await subjects.get() != f"signal-{first}":
        pass


async def main() -> None:
    probe.scale(PLAN["limits"])
    for name in ("led", "standby"):
        terms[name] = asyncio.get_running_loop().create_future()
        agent.leader(name)(lead)
    async with agent.lifespan(), asyncio.TaskGroup() as tasks:
        client = await agent.connect()
        session_id = client.session_id
        reader = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        waits: list[asyncio.Future[Any]] = [terms["standby"]]
        subjects: asyncio.Queue[str] = asyncio.Queue()
        done = 0
        async for line in reader:
            command, argument = line.decode().split()
            answer: object = "done"
            if command == "serve":
                await terms["led"]
            elif command == "wait":
                calls = [
                    *(enter(client.lease(f"held-{number}", wait=None)) for number in range(int(argument))),
                    client.begin("busy", "busy", wait=DAY_S),
                    enter(client.limit("held", wait=DAY_S)),
                    client.wait_for_result(await client.trigger_job("refunds"), timeout=None),
                    observe(client),
                    watch(client, (await client.get_lease("signal")).revision, subjects),
                ]
                waits += map(tasks.create_task, calls)
            elif command == "work":
                for _ in range(int(argument)):
                    await run_batch(client, done, subjects)
                    done += PLAN["batch"]
            elif command == "count":
                assert not any(wait.done() for wait in waits)
                answer = probe.count_objects()
            elif command == "finish":
                await asyncio.gather(*waits)
                assert client.session_id == session_id
            print(answer, flush=True)


if __name__ == "__main__":
    asyncio.run(main())
