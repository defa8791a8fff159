"""Runs the agents of a tree as a framework and its adapter would, on the real `Loop`."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Literal, Protocol

from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, run_blocking
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind, Told

from chaos.handlers.events import ERRORS
from chaos.handlers.services import Process, describe_error, read_answer
from chaos.handlers.trees import Agent, Effect, Step, Tool, Turn, join

Body = Callable[[], Coroutine[Any, Any, Any]]


class Calls(Protocol):
    """The interpreter of the other nodes."""

    is_sync: bool
    has_threads: bool

    async def request(self, node: Step | Effect | Turn, site: str, value: str) -> object: ...

    async def call_decorated(self, node: Step | Effect | Agent, site: str, value: str, body: Body) -> object: ...

    async def observe(self, function: str, site: str, value: str, call: Body) -> str: ...

    async def note_outcome(
        self, kind: Literal["computed"], function: str, site: str, value: str, call: Body
    ) -> str: ...


@dataclasses.dataclass
class State:
    """An agent's dependencies. Each change reaches a list, a dict and a number."""

    customer: str = ""
    notes: list[str] = dataclasses.field(default_factory=list)
    marks: dict[str, bool] = dataclasses.field(default_factory=dict)
    total: int = 0

    def write(self, note: str) -> None:
        self.notes.append(note)
        self.marks[note] = True
        self.total += 1


class AgentRun:
    def __init__(self, process: Process, calls: Calls, node: Agent, items: str, state: State | None = None) -> None:
        self._process = process
        self._calls = calls
        self._node = node
        self._items = items
        self._site = f"{node.label}{items}"
        self._state = state or State(self._name_in("state"))
        self._driver = IN_THREAD if calls.is_sync else IN_LOOP

    async def run(self, value: str) -> str:
        for turns in self._list_loops():
            loop = self._start_loop(value)
            with loop.watching():
                for turn in turns:
                    value = await self._run_turn(loop, turn, value)
                await loop.finish(self._driver)
            self._process.note("finished", "agent", self._site)
        return value if self._node.shares_state else join([value, self._read()])

    def _list_loops(self) -> Iterator[list[Turn]]:
        turns = []
        for turn in self._node.turns:
            turns.append(turn)
            if turn.ends_loop or turn is self._node.turns[-1]:
                yield turns
                turns = []

    def _name_in(self, place: str) -> str:
        return f"for {self._site}" if self._node.named_by == place else ""

    def _start_loop(self, value: str) -> Loop:
        messages = [value, self._name_in("message")]
        key = [self._site, value] if self._node.named_by == "key" else None
        name = f"agent{self._node.label}"
        loop = Loop.start(Framework(), name, messages, self._state, key, state={"deps": self._state})
        assert loop is not None
        return loop

    def _read(self) -> str:
        state = self._state
        rest = [*sorted(state.marks), str(state.total)]
        content = join([*sorted(state.notes), *rest])
        seen = join([*state.notes, *rest]) if self._node.keeps_order else content
        self._process.note("read", "agent", self._site, content, seen)
        return seen

    def _adapt(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        return (lambda *arguments: run_blocking(function(*arguments))) if self._calls.is_sync else function

    async def _run_turn(self, loop: Loop, turn: Turn, value: str) -> str:
        site = f"{turn.label}{self._items}"
        prompt = self._name_in("prompt")
        ask = self._adapt(functools.partial(self._calls.request, turn, site, value))
        call = functools.partial(loop.turn, self._driver, ask, f"Help. {prompt}", built=prompt)
        answer = await self._calls.observe(turn.function, site, value, call)
        argument = join([answer, self._read()]) if turn.reads else answer
        tools: list[Body] = [functools.partial(self._run_tool, loop, *each, argument) for each in enumerate(turn.tools)]
        results = await self._run_together(tools) if len(tools) > 1 else [await each() for each in tools]
        return join([answer, *results])

    async def _run_together(self, tools: list[Body]) -> list[str]:
        if not self._calls.is_sync:
            tasks = [asyncio.create_task(each()) for each in tools]
            await asyncio.gather(*tasks, return_exceptions=True)
            return [each.result() for each in tasks]
        self._calls.has_threads = True
        self._process.note("overlapped", "agent", self._site)
        with ThreadPoolExecutor(len(tools)) as pool:
            futures = [pool.submit(self._adapt(each)) for each in tools]
        return [each.result() for each in futures]

    async def _run_tool(self, loop: Loop, index: int, tool: Tool, value: str) -> str:
        node = tool.call
        site = f"{node.label}{self._items}"
        invoke: Body = functools.partial(self._perform, tool, site, value)
        kind = Kind.ONE_WRITE if isinstance(node, Effect) else Kind.STEP
        if tool.is_decorated:
            invoke = functools.partial(self._calls.call_decorated, node, site, value, invoke)
            kind = Kind.DECORATED

        async def tell(error: Exception) -> str:
            return describe_error(error)

        async def call() -> object:
            arguments = {"site": site, "value": value}
            functions = (self._adapt(invoke), self._adapt(tell))
            result = await loop.tool(self._driver, index, node.function, arguments, kind, *functions)
            if not isinstance(result, Told):
                return result
            return f"told-{result.value if result.value.startswith(ERRORS) else 'denied'}"

        return await self._calls.observe(node.function, site, value, call)

    async def _perform(self, tool: Tool, site: str, value: str) -> object:
        node = tool.call
        if tool.writes_before:
            self._state.write(f"in{site}")
        if isinstance(node, Agent):
            state = self._state if node.shares_state else None
            run = functools.partial(AgentRun(self._process, self._calls, node, self._items, state).run, value)
            result: object = await self._calls.note_outcome("computed", node.function, site, value, run)
        else:
            result = await self._calls.request(node, site, value)
        if tool.writes_after:
            self._state.write(read_answer(result))
        return result
