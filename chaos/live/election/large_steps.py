"""A job that stores large steps all at once. Each replica serves its own, so that a fault can choose the node."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import random

import tenure

LIMIT_S = 60.0


def serve(agent: tenure.Agent, node: str) -> None:
    agent.job(f"large-steps-{node}", owner="chaos", runbook_url="https://wiki.example/chaos")(_gather)


async def run(address: str, node: str, sizes: list[int]) -> None:
    """Let the node's replica store one step of each size in bytes, and wait. The history shows the outcome."""
    with contextlib.suppress(tenure.TenureError, TimeoutError):
        async with tenure.connect(address) as client:
            triggered = await client.trigger_job(f"large-steps-{node}", payload=sizes, must_run=True)
            await client.wait_for_result(triggered, timeout=LIMIT_S)


async def _gather(run: tenure.Run) -> None:
    await asyncio.gather(*(_make_text(seed, size) for seed, size in enumerate(run.json())))


@tenure.step
async def _make_text(seed: int, size: int) -> str:
    return base64.b64encode(random.Random(seed).randbytes(size * 3 // 4)).decode()
