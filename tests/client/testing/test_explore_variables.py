"""`explore` finds data in globals and closures that a replay loses, and tells it from the test's fakes."""

from __future__ import annotations

import asyncio
import functools
import sys
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
import tenure
from tenure._base.runtime.drivers import IN_THREAD, run_blocking
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind
from tenure.testing import Exploration, explore

ITEMS = ("tea", "milk")
CART: list[str] = []
ORDERS: list[Any] = []


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)


def crash(handler: Callable[[Any], Any], **options: Any) -> Exploration:
    CART.clear()
    return explore(handler, effects={"order": ORDERS}, faults=["crash"], **options)


def assert_lost(result: Exploration, variable: str) -> None:
    assert result.never == ["order"], result
    assert f'"add" changes the variable {variable}.' in str(result)


def assert_held(result: Exploration, variable: str) -> None:
    assert result.held == ["add"], result
    assert f"{variable} lacks the call's change" in str(result)


def assert_clean(result: Exploration) -> None:
    result.assert_ok()
    assert "variable" not in str(result)


@tenure.step
def add(item: str) -> None:
    CART.append(item)


@tenure.effect(key=lambda _: "only", varies="content")
def order(content: object) -> None:
    ORDERS.append(content)


def shop(run: tenure.SyncRun) -> None:
    for item in ITEMS:
        add(item)
    order(f"{time.strftime('%Y-%m-%d')}: {sorted(set(CART))}")


def run_agent(tools: list[Callable[[], object]], deps: object = None, prompt: str = "") -> None:
    loop = Loop.start(Framework(), "shop", ["hello"], state={"deps": deps})
    assert loop is not None
    for tool in tools:
        run_blocking(loop.turn(IN_THREAD, str, prompt, built=prompt))
        name = getattr(tool, "func", tool).__name__
        run_blocking(loop.tool(IN_THREAD, 0, name, {}, Kind.EFFECT, tool, str, function=tool))


@pytest.mark.gate
@pytest.mark.parametrize("setup", [None, CART.clear])
def test_global_is_lost_in_a_crash(setup: Any) -> None:
    result = crash(shop, setup=setup)
    assert_lost(result, "CART")
    assert "['milk']" in str(result)
    assert (set(CART), sys.getprofile(), threading.getprofile()) == (set(ITEMS), None, None)


@pytest.mark.gate
@pytest.mark.parametrize("is_checked_in_setup", [False, True])
def test_bookkeeping_stays_intact(is_checked_in_setup: bool) -> None:
    drafts: list[list[str]] = []
    counts: list[int] = []

    def setup() -> None:
        assert not is_checked_in_setup or all(drafts)
        drafts.append([])

    def handler(run: tenure.SyncRun) -> None:
        tenure.step(lambda: drafts[-1].extend(["tea"] * 500), name="draft")()
        counts.append(len(drafts[-1]))
        order("tea")

    result = crash(handler, setup=setup)
    result.assert_ok()
    assert ("variables were not checked" in str(result)) == is_checked_in_setup
    assert len(drafts) > result.scenarios
    assert all(drafts)
    assert all(counts)


@pytest.mark.gate
def test_dict_behind_a_tests_function_gets_only_a_note() -> None:
    rows: dict[str, int] = {}
    fakes = {"save": lambda item: rows.update({item: 1}), "load": lambda: list(rows)}
    application: dict[str, Any] = {"__name__": "shop", "tenure": tenure, "order": order, **fakes}
    source = "def handler(run): tenure.step(lambda: save('tea'), name='add')(); order(load())"
    exec(compile(source, "shop.py", "exec"), application)
    result = crash(application["handler"], setup=rows.clear)
    result.assert_ok()
    assert '"add" changes the variable rows' in str(result)


def test_declared_state_survives_a_crash() -> None:
    assert_clean(crash(shop, state=[CART]))


@pytest.mark.gate
def test_assigned_closure_is_lost() -> None:
    total = 0

    @tenure.step
    async def add(item: str) -> None:
        nonlocal total
        await asyncio.sleep(1)
        total += len(item)

    async def handler(run: tenure.Run) -> None:
        await asyncio.gather(*map(add, ITEMS))
        await asyncio.to_thread(order, total)

    assert_lost(crash(handler), "total")


@pytest.mark.gate
def test_approval_alone_empties_the_handlers_variable() -> None:
    def handler(run: tenure.SyncRun) -> None:
        basket = Basket()
        tenure.step(lambda: basket.items.append(uuid.uuid4().hex), name="add")()
        tenure.effect(lambda: ORDERS.append(basket), name="order", approval=True)()

    result = crash(handler)
    assert_held(result, "basket.items")
    assert "crashes" not in str(result)


@pytest.mark.gate
@pytest.mark.parametrize("is_dependency", [False, True])
def test_tool_needs_the_dependencies_of_its_loop(is_dependency: bool) -> None:
    def handler(run: tenure.SyncRun) -> None:
        basket = Basket()

        def add(item: str) -> None:
            basket.items.append(item)

        tools = [*(functools.partial(add, item) for item in ITEMS), lambda: ORDERS.append(list(basket.items))]
        run_agent(tools, basket if is_dependency else None)

    if is_dependency:
        assert_clean(crash(handler))
    else:
        assert_held(crash(handler), "basket.items")


def test_caches_logs_and_scripts_pass() -> None:
    prices: dict[str, int] = {}
    log: list[str] = []
    script: list[str] = []

    def find_price(item: str) -> int:
        return prices.setdefault(item, len(item))

    @tenure.step
    def draft(item: str) -> str:
        log.append(item)
        return f"{script.pop()} {find_price(item)}"

    def handler(run: tenure.SyncRun) -> int:
        order([*map(draft, ITEMS), find_price("tea"), run.attempt, time.time(), uuid.uuid4().hex])
        return len(log)

    assert_clean(crash(handler, setup=lambda: script.extend("abcdef")))


@pytest.mark.gate
def test_possible_fake_gets_only_a_note() -> None:
    rows: dict[str, int] = {}

    @tenure.effect
    def insert(item: str) -> None:
        rows[item] = 1

    def handler(run: tenure.SyncRun) -> None:
        insert("tea")
        order(list(rows))

    result = crash(handler, setup=rows.clear)
    result.assert_ok()
    assert '"insert" changes the variable rows' in str(result)


@pytest.mark.gate
def test_changed_prompt_is_one_note() -> None:
    result = crash(lambda run: run_agent([lambda: ORDERS.append("tea")], prompt=time.strftime("Today is %Y-%m-%d")))
    result.assert_ok()
    assert str(result).count("its prompt has changed") == 1


def test_changed_argument_is_one_note() -> None:
    @tenure.step
    def fill(basket: Basket, item: str) -> None:
        basket.items.append(item)

    def handler(run: tenure.SyncRun) -> None:
        fill(Basket(), uuid.uuid4().hex)
        order("tea")

    assert str(crash(handler)).count("a replay does not restore") == 1
