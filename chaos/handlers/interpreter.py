"""Runs a tree as a Python handler, with the real decorators.

Both forms share one interpreter. In the sync form its coroutines never suspend, and each task is a thread of a pool.
clients/typescript/test/handlers/interpreter.ts is the third form.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar

import tenure
from tenure._base.runtime.drivers import run_blocking

from chaos.handlers.agents import AgentRun, Body
from chaos.handlers.events import DOUBTS, EXPECTED_ERRORS, Kind
from chaos.handlers.inputs import Api, Customer, OpaqueApi, build_argument
from chaos.handlers.refunds import refund
from chaos.handlers.services import BatchFailed, Process, Rejection, describe_error, read_answer
from chaos.handlers.trees import (
    APPROVAL_ABOVE,
    ITEMS,
    POOL_SIZE,
    SLOW_ATTEMPTS,
    TRIES,
    Agent,
    Block,
    Branch,
    Carrier,
    Condition,
    Each,
    Effect,
    Fallback,
    Nested,
    Node,
    Poll,
    Race,
    Retry,
    Return,
    Step,
    Turn,
    Unrecorded,
    checksum,
    is_true,
    join,
    walk,
)

TICK_S = 0.003
THREAD_TICK_S = 0.0005
# A race has longer ticks, because replay takes only a longer silence for a timer.
RACE_TICK_S = 0.05
TIMEOUT_S = 1.7 * RACE_TICK_S

# The body, the lookup and the amount of the present call. As arguments, they would tell identical steps apart.
_body: ContextVar[Body] = ContextVar("body")
_lookup: ContextVar[Callable[[], str | None]] = ContextVar("lookup")
_amount: ContextVar[int] = ContextVar("amount")
# Inside the fallback for a timeout: the answer of its "instead" events.
_replaced: ContextVar[str] = ContextVar("replaced", default="")

# Released clients before 0.10.0 have no such option.
VARIES: dict[str, Any] = {"varies": "wording"} if "varies" in inspect.signature(tenure.effect).parameters else {}

T = TypeVar("T")
Work = Callable[[str], Coroutine[Any, Any, str]]


def _define_fetch(is_method: bool, is_sync: bool) -> Callable[..., Any]:
    def plain(api: Api | OpaqueApi, path: str) -> Any:
        return run_blocking(_body.get()())

    def method(self: Api, path: str) -> Any:
        return run_blocking(_body.get()())

    async def async_plain(api: Api | OpaqueApi, path: str) -> Any:
        return await _body.get()()

    async def async_method(self: Api, path: str) -> Any:
        return await _body.get()()

    if is_method:
        return method if is_sync else async_method
    return plain if is_sync else async_plain


def _define_functions(is_sync: bool) -> tuple[Callable[..., Any], ...]:
    """Return a function without parameters, one with them, and a method."""

    def bare() -> Any:
        return run_blocking(_body.get()())

    def plain(site: str, value: str, amount: object = 0, wording: int = 0) -> Any:
        return run_blocking(_body.get()())

    def method(self: Customer, site: str = "", value: str = "", wording: int = 0) -> Any:
        return run_blocking(_body.get()())

    async def async_bare() -> Any:
        return await _body.get()()

    async def async_plain(site: str, value: str, amount: object = 0, wording: int = 0) -> Any:
        return await _body.get()()

    async def async_method(self: Customer, site: str = "", value: str = "", wording: int = 0) -> Any:
        return await _body.get()()

    return (bare, plain, method) if is_sync else (async_bare, async_plain, async_method)


def _define_closure(customer: Customer, is_sync: bool) -> Callable[..., Any]:
    def closure(site: str = "", value: str = "", wording: int = 0) -> Any:
        return customer and run_blocking(_body.get()())

    async def async_closure(site: str = "", value: str = "", wording: int = 0) -> Any:
        return customer and await _body.get()()

    return closure if is_sync else async_closure


@functools.cache
def _find_function(name: str, carrier: Carrier, is_sync: bool) -> Callable[..., Any]:
    if name.startswith("fetch"):
        return tenure.step(_define_fetch("method" in name, is_sync), name=name, key="path")
    bare, plain, method = _define_functions(is_sync)
    function = method if carrier == "self" or "method" in name else bare if name == "sample" else plain
    return _decorate(function, name, carrier, is_sync)


def _decorate(function: Callable[..., Any], name: str, carrier: Carrier, is_sync: bool) -> Callable[..., Any]:
    if name.startswith(("sample", "ask", "outer_step")):
        key = ["site", "value"] if carrier == "argument" else None
        return tenure.step(function, name=f"{name}_{carrier}" if carrier else name, key=key)

    def adapt(function: Callable[..., Any]) -> Callable[..., Any]:
        async def in_loop(*arguments: Any) -> Any:
            return function(*arguments)

        return function if is_sync else in_loop

    def is_high(*_: Any) -> bool:
        return _amount.get() > APPROVAL_ABOVE

    def look_up(*_: Any) -> Any:
        return _lookup.get()()

    # The words in an effect's name select its options.
    return tenure.effect(
        function,
        name=name,
        key="site" if "keyed" in name else None,
        in_doubt=adapt(look_up) if "lookup" in name else "raise",
        approval=adapt(is_high) if "asks" in name else False,
        one_write=name != "outer_effect",
        **(VARIES if "keyed" in name else {}),
    )


@functools.cache
def _define_caller(label: str) -> Callable[..., Any]:
    """Return a function that makes calls from a line of its own."""

    def call(function: Callable[..., Any], *arguments: object) -> Any:
        return function(*arguments)

    call.__code__ = call.__code__.replace(co_name=f"node_{label}", co_qualname=f"node_{label}")
    return call


def _catch(node: Fallback | Retry | Each, error: Exception) -> str:
    if not node.catches_all and not describe_error(error).startswith(EXPECTED_ERRORS):
        raise error
    return describe_error(error)


class Interpreter:
    def __init__(self, process: Process, *, is_sync: bool) -> None:
        self._process = process
        self.is_sync = is_sync
        self.has_threads = False
        self._tasks: list[asyncio.Task[str]] = []
        self._customers: dict[tuple[str, str], Customer] = {}
        self._raced = {call for each in walk(process.case.body) if isinstance(each, Race) for call in each.calls}

    async def handle(self) -> None:
        try:
            for each in self._process.case.refunds:
                await refund(self._process, each, is_sync=self.is_sync)
            await self._run_block(self._process.case.body, "", "")
            while unfinished := [each for each in self._tasks if not each.done()]:
                await asyncio.wait(unfinished)
            self._process.end()
        except Exception as error:
            self._process.note("ended", value=type(error).__name__, answer=describe_error(error))
            raise
        self._process.note("ended")

    async def _run_block(self, block: Block, items: str, value: str) -> str:
        for node in block:
            if not isinstance(node, Return):
                value = await self._run(node, items, value)
            elif self._choose(node, items, is_true(node, self._process.attempt)):
                break
        return value

    async def _run(self, node: Node, items: str, value: str) -> str:
        match node:
            case Step():
                return await self._run_call(node, items, value if node.takes_value else "")
            case Effect():
                receipt = await self._run_call(node, items, value if node.takes_value else "")
                return receipt if node.gives_value else value
            case Nested():
                return await self._run_call(node, items, value)
            case Agent():
                return await AgentRun(self._process, self, node, items).run(value)
            case Branch():
                is_taken = items.endswith("a") if node.on_item else checksum(value) % 2 == 0
                return await self._run_block(node.body if is_taken else node.other, items, value)
            case Fallback():
                return await self._run_fallback(node, items, value)
            case Poll():
                self._process.end()
                return value
            case Retry():
                for _ in range(TRIES - 1):
                    try:
                        return await self._run_block(node.body, items, value)
                    except Exception as error:  # noqa: BLE001
                        _catch(node, error)
                return await self._run_block(node.body, items, value)
            case Each():
                return await self._run_each(node, items, value)
            case Condition():
                is_taken = self._choose(node, items, is_true(node, self._process.attempt))
                value = ("yes" if is_taken else "no") if node.gives_value else value
                return await self._run_block(node.body if is_taken else node.other, items, value)
            case _:
                assert isinstance(node, Race)
                race = self._race_thread if self.is_sync else self._race_timeout if node.cancels else self._race_task
                return await race(node, items, value)

    async def _run_fallback(self, node: Fallback, items: str, value: str) -> str:
        try:
            return await self._run_block(node.body, items, value)
        except Exception as error:
            caught = _catch(node, error)
            if not node.is_flagged:
                value = await self._run_instead(node, items, caught)
                if node.raises_again:
                    raise
                if node.other and isinstance(node.other[0], Step | Effect | Nested):
                    has_effect = any(isinstance(each, Effect) for each in node.other)
                    self._process.note("fell_back", value="effect" if has_effect else "step", answer=caught)
                return value
        return await self._run_instead(node, items, caught)

    async def _run_instead(self, node: Fallback, items: str, caught: str) -> str:
        how = "flag" if node.is_flagged else "except"
        token = _replaced.set(f"{how}-{caught}" if caught.startswith(DOUBTS) else _replaced.get())
        try:
            return await self._run_block(node.other, items, f"after-{caught}")
        finally:
            _replaced.reset(token)

    # ---- unrecorded choices ----------------------------------------------------------------------------------------

    def _choose(self, node: Unrecorded, items: str, is_taken: bool) -> bool:
        self._process.note(
            "chose", type(node).__name__.lower(), f"{node.label}{items}", "", "yes" if is_taken else "no"
        )
        return is_taken

    async def _run_raced(self, node: Race, items: str, value: str) -> str:
        value = await self._run_block(node.calls, items, value)
        if node.pauses:
            await self._sleep(self._process.count_ticks(f"{node.label}{items}") * RACE_TICK_S)
        return value

    async def _race_timeout(self, node: Race, items: str, value: str) -> str:
        timeout = asyncio.timeout(TIMEOUT_S)
        try:
            async with timeout:
                value = await self._run_raced(node, items, value)
        except Exception:  # After the deadline, any error takes the timeout's branch.
            if not timeout.expired():
                self._choose(node, items, True)
                raise
        is_in_time = self._choose(node, items, not timeout.expired())
        return await self._run_block(node.body if is_in_time else node.other, items, value)

    async def _race_task(self, node: Race, items: str, value: str) -> str:
        task = asyncio.create_task(self._run_raced(node, items, value))
        await asyncio.wait([task], timeout=TIMEOUT_S)
        if self._choose(node, items, task.done()):
            return await self._run_block(node.body, items, task.result())
        try:
            return await self._run_block(node.other, items, value)
        finally:
            with suppress(Exception):
                await task

    async def _race_thread(self, node: Race, items: str, value: str) -> str:
        self.has_threads = True
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            future = pool.submit(lambda: run_blocking(self._run_raced(node, items, value)))
            concurrent.futures.wait([future], TIMEOUT_S)
            if self._choose(node, items, future.done()):
                return await self._run_block(node.body, items, future.result())
            value = await self._run_block(node.other, items, value)
        with suppress(Exception):
            future.result()  # A kill or a hand-over passes through.
        return value

    # ---- calls -----------------------------------------------------------------------------------------------------

    async def _run_call(self, node: Step | Effect | Nested, items: str, value: str) -> str:
        site = f"{node.label}{items}"

        async def body() -> object:
            if isinstance(node, Nested):
                block = functools.partial(self._run_block, node.body, items, value)
                return await self.note_outcome("computed", node.function, site, value, block)
            try:
                return self._tally(node, site, await self.request(node, site, value))
            except Rejection as error:
                if node.label % 2 == 0:
                    raise
                answer = str(error)
            raise ConnectionRefusedError(answer)  # Unlike NotDone, this is a proof only with `one_write`.

        result = await self.observe(node.function, site, value, lambda: self.call_decorated(node, site, value, body))
        if not isinstance(node, Nested) and node.tallies and not self._find_customer(node, site).total:
            self._process.note("lacked", node.function, site, value, result)
        return result

    def _find_customer(self, node: Step | Effect, site: str) -> Customer:
        customer = Customer(node.input_in(self._process.attempt), node.shape)
        return self._customers.setdefault((node.function, site), customer)

    def _tally(self, node: Step | Effect, site: str, result: T) -> T:
        if node.tallies and result is not None:
            self._find_customer(node, site).total += 1
        return result

    async def call_decorated(self, node: Step | Effect | Nested | Agent, site: str, value: str, body: Body) -> object:
        if isinstance(node, Effect):
            _lookup.set(lambda: self._tally(node, site, self._process.find_receipt(node, site, value)))
            _amount.set(node.amount_in(self._process.attempt))
        _body.set(body)
        line = "shared" if self._process.case.shares_lines else str(node.label)
        called = _define_caller(line)(*self._bind(node, site, value))
        return called if self.is_sync else await called

    def _bind(self, node: Step | Effect | Nested | Agent, site: str, value: str) -> tuple[Any, ...]:
        """Return the decorated function, and then its arguments."""
        if isinstance(node, Nested | Agent):
            return _find_function(node.function, "", self.is_sync), site, value
        attempt = self._process.attempt
        given = () if node.function == "sample" else (site, value)
        wording = (attempt if node.reworded else 0,) if isinstance(node, Effect) else ()
        # Identical calls with different customers are rejected, so each such step has its own name.
        name = f"sample_{node.label}" if node.carrier and not given else node.function
        if node.carrier == "closure":
            closure = _define_closure(self._find_customer(node, site), self.is_sync)
            return _decorate(closure, name, node.carrier, self.is_sync), *given, *wording
        function = _find_function(name, node.carrier, self.is_sync)
        if node.carrier == "self":
            return function, self._find_customer(node, site), *given, *wording
        if node.carrier == "argument":
            return function, *given, build_argument(node.input_in(attempt), node.shape), *wording
        if isinstance(node, Effect) and node.is_method:
            return function, Customer(node.amount_in(attempt), node.shape), *given, *wording
        if isinstance(node, Effect):
            return function, *given, build_argument(node.amount_in(attempt), node.shape), *wording
        if node.client:
            return function, OpaqueApi(site) if node.client == "opaque" else Api(site), f"/{node.label}"
        return function, *given

    async def observe(self, function: str, site: str, value: str, call: Body) -> str:
        """Make a call, and note the outcome that the handler sees."""
        self._process.note("called", function, site, value)
        if replaced := _replaced.get():
            self._process.note("instead", function, site, value, replaced)
        return await self.note_outcome("saw", function, site, value, call)

    async def note_outcome(self, kind: Kind, function: str, site: str, value: str, call: Body) -> str:
        try:
            answer = read_answer(await call())
        except Exception as error:
            self._process.note(kind, function, site, value, describe_error(error))
            raise
        self._process.note(kind, function, site, value, answer)
        return answer

    async def request(self, node: Step | Effect | Turn, site: str, value: str) -> object:
        ticks = self._process.count_ticks(site)
        if node in self._raced and self._process.attempt <= SLOW_ATTEMPTS:
            await self._sleep(ticks * RACE_TICK_S)
        elif self.has_threads or not self.is_sync:
            await self._sleep(ticks * (THREAD_TICK_S if self.is_sync else TICK_S))
        answer, fault = self._process.request(node, node.function, site, value)
        return (lambda: answer) if fault == "unstorable" else answer

    async def _sleep(self, duration_s: float) -> None:
        if self.is_sync:
            time.sleep(duration_s)  # noqa: ASYNC251  this form has no event loop
        else:
            await asyncio.sleep(duration_s)

    # ---- loops and tasks -------------------------------------------------------------------------------------------

    async def _run_each(self, node: Each, items: str, value: str) -> str:
        results: dict[str, str] = {}
        failures: list[str] = []
        ranked: list[str] = []

        async def work(item: str) -> str:
            try:
                results[item] = await self._run_block(node.body, item, value)
            except Exception as error:
                if not node.collects:
                    raise
                failures.append(_catch(node, error))
            return item

        async def consume(item: str) -> None:
            if node.other and item in results:
                ranked.append(item)
                await self._run_block(node.other, item, join([f"rank{len(ranked)}", results[item]]))

        todo = [items + each for each in ITEMS[: node.count] if not self._has_left_list(node, items + each)]
        if node.mode == "loop" or not todo:
            for item in todo:
                await work(item)
        else:
            await (self._run_threads if self.is_sync else self._run_tasks)(node, todo, work, consume)
        if "denied" in failures:
            raise BatchFailed("denied")
        if failures:
            raise tenure.NotNow("batch") if node.defers else BatchFailed("batch")
        return value if node.shrinks else join(results[item] for item in todo)

    def _has_left_list(self, node: Each, item: str) -> bool:
        last = node.body[-1] if node.shrinks else None
        if not isinstance(last, Effect) or not self._process.find_receipt(last, f"{last.label}{item}"):
            return False
        self._process.note("shrunk", last.function, f"{last.label}{item}")
        return True

    async def _run_threads(
        self, node: Each, todo: list[str], work: Work, consume: Callable[[str], Awaitable[None]]
    ) -> None:
        def work_on(item: str) -> str:
            return run_blocking(work(item))

        def submit(item: str) -> concurrent.futures.Future[str]:
            return pool.submit(lambda: work_on(item)) if node.anonymous else pool.submit(work_on, item)

        self.has_threads = True
        with concurrent.futures.ThreadPoolExecutor(
            POOL_SIZE if node.mode in ("pool", "workers") else len(todo)
        ) as pool:
            futures = [submit(item) for item in todo]
            for future in concurrent.futures.as_completed(futures) if node.mode == "as_completed" else futures:
                await consume(future.result())

    async def _run_tasks(
        self, node: Each, todo: list[str], work: Work, consume: Callable[[str], Awaitable[None]]
    ) -> None:
        tasks = [asyncio.create_task(each) for each in self._list_coroutines(node, todo, work)]
        self._tasks += tasks
        try:
            if node.mode == "as_completed":
                await _consume_as_completed(tasks, consume)
            else:
                await asyncio.gather(*tasks)
        except Exception:
            if not node.raises_early:
                await asyncio.wait(tasks)
            raise

    def _list_coroutines(self, node: Each, todo: list[str], work: Work) -> list[Coroutine[Any, Any, str]]:
        slots = asyncio.Semaphore(POOL_SIZE if node.mode == "pool" else len(todo))
        queue = iter(todo)

        async def work_on(item: str) -> str:
            async with slots:
                return await work(item)

        def enclose(item: str) -> Coroutine[Any, Any, str]:
            async def anonymous() -> str:
                return await work_on(item)

            return anonymous()

        async def drain() -> str:
            for item in queue:
                await work(item)
            return ""

        if node.mode == "workers":
            return [drain() for _ in range(POOL_SIZE)]
        if node.anonymous:
            return [enclose(item) for item in todo]
        # Given coroutines, `as_completed` starts them in the order of a set. This order varies too, but has a seed.
        return [work_on(item) for item in (sorted(todo, key=self._process.count_ticks) if node.other else todo)]


async def _consume_as_completed(tasks: list[asyncio.Task[str]], consume: Callable[[str], Awaitable[None]]) -> None:
    for finished in asyncio.as_completed(tasks):
        await consume(await finished)
