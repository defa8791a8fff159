"""A minimal agent framework, for the tests of durable loops."""

import asyncio
import dataclasses
import uuid

from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, run_blocking
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Told, kind_of

from tests.client.durable.support import Sync


class TryAgain(Exception):
    pass


@dataclasses.dataclass
class Context:
    data: object


FRAMEWORK = Framework(answers=(TryAgain,), contexts=(Context,))


@dataclasses.dataclass
class Agent:
    """Calls its tool in each of ``turns`` turns, in new words, and tells the model every error."""

    style: object
    tool: object
    turns: int = 1
    padding: int = 0
    one_write: bool = False
    asked: list = dataclasses.field(default_factory=list)

    async def run(self, message="hello", prompt="", data=None, key=None):
        driver = IN_THREAD if isinstance(self.style, Sync) else IN_LOOP
        loop = Loop.start(FRAMEWORK, "support", [message], data, key)
        kind = kind_of(self.tool, one_write=self.one_write)
        told = []

        def bind(function):
            async def call():
                return await result if asyncio.iscoroutine(result := function()) else result

            return call if driver is IN_LOOP else lambda: run_blocking(call())

        def ask():
            self.asked.append((message, prompt, data))
            return {"words": uuid.uuid4().hex, "for": [prompt, str(data)], "padding": "x" * self.padding}

        for _ in range(self.turns):
            response = await loop.turn(driver, bind(ask), prompt)
            invoke = bind(lambda response=response: self.tool(Context(data), response["words"]))
            try:
                result = await loop.tool(driver, 0, "tool", response["words"], kind, invoke, repr)
            except Exception as error:  # noqa: BLE001
                result = f"swallowed {error!r}"
            told.append(result.value if isinstance(result, Told) else result)
        return (await loop.turn(driver, bind(ask), prompt))["for"], told


def as_tool(style, decorated):
    """Return a decorated function in the form in which a framework would see it."""
    if isinstance(style, Sync):
        decorated.__tenure__ = True
    return decorated
