"""Measures each case that standard input names, and prints its cost. It imports nothing else of the project.

With the argument ``calls``, the cost is the function calls of all threads. Otherwise it is the handler's CPU time.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import importlib
import itertools
import logging
import os
import signal
import sys
import threading
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import tenure

TURNS = 10
AWAITS = 10
MESSAGES = 200
TEXT = ('The customer wrote "where is my order?", so I will look it up.\n' * 40)[:2_000]

Turns = Callable[[int], Awaitable[object]]


@tenure.step
async def ask(conversation: list[object]) -> str:
    return TEXT


@tenure.step
async def look_up(order: int) -> int:
    for _ in range(AWAITS):
        await asyncio.sleep(0)
    return order


@functools.cache
def build_agent() -> Turns:
    import pydantic_ai as ai
    from pydantic_ai.models.function import FunctionModel
    from tenure.frameworks.pydantic_ai import TenureDurability

    async def respond(messages: list[Any], _: object) -> Any:
        turn = len(messages) // 2 + 1
        turns = int(messages[0].parts[-1].content.split()[0])
        calls = [ai.ToolCallPart("look_up", {"order": turn})] if turn < turns else []
        return ai.ModelResponse([ai.TextPart(TEXT), *calls], usage=ai.RequestUsage(input_tokens=1, output_tokens=1))

    model = FunctionModel(respond)
    agent = ai.Agent(model, name="shop", instructions="Be brief.", tools=[look_up], capabilities=[TenureDurability()])
    return lambda turns: agent.run(f"{turns} turns for {uuid.uuid4()}")


def build_conversation(kind: str) -> Turns:
    langchain: Any = None if kind == "plain" else importlib.import_module("langchain_core.messages.ai")

    def write_message() -> object:
        if kind == "langchain":
            return langchain.AIMessage(f"{uuid.uuid4()} {TEXT}", id=str(uuid.uuid4()))
        return {"role": "assistant", "content": f"{uuid.uuid4()} {TEXT}"}

    conversation = [write_message() for _ in range(MESSAGES - TURNS // 2)]

    async def converse(turns: int) -> None:
        for _ in range(turns):
            await ask(conversation)
            conversation.append(write_message())

    return converse


async def measure(kind: str, idle_tasks: int, read_cost: Callable[[], float]) -> float:
    make_turns = build_agent() if kind == "tool" else build_conversation(kind)
    idle = [asyncio.create_task(asyncio.Event().wait()) for _ in range(idle_tasks)]
    await make_turns(2)
    gc.collect()  # The new tasks would otherwise cause a full collection in some of the rounds.
    before = read_cost()
    await make_turns(TURNS)
    cost = (read_cost() - before) / TURNS
    for task in idle:
        task.cancel()
    await asyncio.gather(*idle, return_exceptions=True)
    return cost


def start_counting() -> Callable[[], float]:
    count = itertools.count().__next__

    def note(frame: object, event: str, argument: object) -> None:
        if event in ("call", "c_call"):
            count()

    threading.setprofile(note)
    sys.setprofile(note)
    return count


def main() -> None:
    logging.basicConfig(level=logging.ERROR)  # Importing a framework blocks the event loop, which would be logged.
    read_cost = start_counting() if sys.argv[1] == "calls" else lambda: time.thread_time() * 1_000
    job = f"overhead-{os.getpid()}"
    # As in work.py: these clients, from --beside, make today's checks only with this option.
    options: dict[str, Any] = {"strict": True} if tenure.__version__.startswith(("0.7.", "0.8.", "0.9.")) else {}
    agent = tenure.Agent(job, ttl_ms=120_000, switch_staleness=120, **options)

    @agent.job(job)
    async def serve(run: tenure.Run) -> None:
        try:
            while line := await asyncio.to_thread(sys.stdin.readline):
                kind, idle_tasks = line.split()
                print(await measure(kind, int(idle_tasks), read_cost), flush=True)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with tenure.connect_sync() as client:
        client.apply_job(
            job, schedule="manual", owner="bench", runbook_url="https://wiki.example/bench", run_timeout="1h"
        )
        client.trigger_job(job)
    agent.run()


if __name__ == "__main__":
    main()
