"""The agent loops that all products run, without any durability. Run it with ``work`` to measure them like that.

A loop warms up, waits until the benchmark releases all loops, and makes its timed turns. It then stays open, so that
the benchmark can count its stored results.
"""

from __future__ import annotations

import asyncio
import functools
import json
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from importlib.metadata import version
from typing import Any, NamedTuple

from bench.programs import work

PLAN = "BENCH_LOOPS"
RELEASED = "released"
# The kinds of loop. In the last one, the tool has no decorator, so Tenure treats it as an effect.
PLAIN = "loops"
PYDANTIC = "pydantic-ai"
PYDANTIC_EFFECTS = "pydantic-ai with effects"
WARM_UP_TURNS = 3
REPLY_CHARACTERS = 2_000
SENTENCE = 'The customer wrote "where is my order?", so I will look it up before I answer.\n'

Decorator = Callable[[Any], Any]
# Runs a loop, given its name and its number of turns. Returns the number of turns in its conversation.
Converse = Callable[[str, int], Awaitable[int]]


class Plan(NamedTuple):
    kind: str
    per_worker: int
    turns: int

    @classmethod
    def read(cls) -> Plan:
        return cls(*json.loads(os.environ[PLAN]))

    @property
    def results_per_loop(self) -> int:
        """The results that a loop stores. In pydantic-ai, each turn but the last of a conversation calls a tool."""
        turns = WARM_UP_TURNS + self.turns
        return turns if self.kind == PLAIN else 2 * turns - 2

    def names(self, worker: str) -> list[str]:
        return [f"loop-{worker}-{number}" for number in range(self.per_worker)]


def reply(turn: int) -> str:
    return f"{turn}. {SENTENCE * (REPLY_CHARACTERS // len(SENTENCE) + 1)}"[:REPLY_CHARACTERS]


async def ask(conversation: list[dict[str, str]]) -> dict[str, str]:
    return {"role": "assistant", "content": reply(len(conversation))}


async def look_up(order: int) -> str:
    return f"Order {order} has shipped."


def build(step: Decorator, list_capabilities: Callable[[], Sequence[object]]) -> Converse:
    """Return the planned loop, with a product's decorator for steps and its capabilities for pydantic-ai."""
    kind = Plan.read().kind
    if kind != PLAIN:
        return _build_agent(step(look_up) if kind == PYDANTIC else look_up, list_capabilities())
    ask_once = step(ask)

    async def converse(name: str, turns: int) -> int:
        conversation = [{"role": "user", "content": f"Help {name} in {turns} turns."}]
        for _ in range(turns):
            conversation.append(await ask_once(conversation))
        return len(conversation) - 1

    return converse


def _build_agent(tool: Callable[..., Any], capabilities: Sequence[object]) -> Converse:
    import pydantic_ai as ai
    from pydantic_ai.models.function import FunctionModel

    async def respond(messages: list[Any], _: object) -> Any:
        turn = len(messages) // 2 + 1
        turns = int(messages[0].parts[-1].content.split()[-2])
        calls = [ai.ToolCallPart("look_up", {"order": turn})] if turn < turns else []
        # Without a usage, the fake model would estimate one by splitting the whole conversation into words.
        usage = ai.RequestUsage(input_tokens=500 * turn, output_tokens=500)
        return ai.ModelResponse([ai.TextPart(reply(turn)), *calls], usage=usage)

    model = FunctionModel(respond)
    agent = ai.Agent(model, name="support", instructions="Be brief.", tools=[tool], capabilities=capabilities)

    async def converse(name: str, turns: int) -> int:
        result = await agent.run(f"Help {name} in {turns} turns.", usage_limits=ai.UsageLimits(request_limit=turns))
        return len(result.all_messages()) // 2

    return converse


@functools.cache
def _watch_release() -> asyncio.Task[None]:
    async def poll() -> None:
        while not work.path(RELEASED).exists():  # noqa: ASYNC110  another process creates the file
            await asyncio.sleep(0.01)

    return asyncio.create_task(poll())


async def run(name: str, converse: Converse) -> None:
    await converse(f"{name} (warm-up)", WARM_UP_TURNS)
    work.note("start", name, time.time())
    await asyncio.shield(_watch_release())
    turns = await converse(name, Plan.read().turns)
    work.note("end", name, [time.time(), turns])
    await asyncio.sleep(work.DAY_S)


async def main() -> None:
    converse = build(lambda function: function, list)
    work.report_ready(version("pydantic-ai-slim"))
    await asyncio.gather(*(run(name, converse) for name in Plan.read().names(os.environ[work.WORKER])))


if __name__ == "__main__":
    asyncio.run(main())
