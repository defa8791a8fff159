"""A tool may carry its customer, and its stored result answers no other. What else it captures causes no hold."""

import asyncio
import collections
import dataclasses
import functools
import logging
import re
import uuid

import httpx
import openai
import pytest
import tenure
from tenure import testing

from tests.recipes.loops.jobs import fail_first
from tests.recipes.loops.spec import AgentSpec

SERVED = collections.defaultdict(list)  # the customers of each case
MARKS = {
    "plain": lambda function: function,
    "step": functools.partial(tenure.step, name="orders"),
    "effect": functools.partial(tenure.effect, name="orders"),
}


def in_closure(customer, mark):
    def orders(case: str, note: str) -> str:
        """List the orders."""
        return list_orders(customer, case, note)

    return mark(orders)


@functools.cache
def define_account(mark):
    @tenure.data
    class Account:
        def __init__(self, customer):
            self.customer = customer

        @mark
        def orders(self, case: str, note: str) -> str:
            """List the orders."""
            return list_orders(self.customer, case, note)

    return Account


def in_method(customer, mark):
    return define_account(mark)(customer).orders


def list_orders(customer, case: str, note: str) -> str:
    SERVED[case].append(customer)
    return f"orders of {customer}"


def in_partial(customer, mark):
    tool = functools.partial(list_orders, customer)
    tool.__name__ = tool.__qualname__ = "orders"
    tool.__doc__ = "List the orders."
    tool.__annotations__ = {"case": str, "note": str, "return": str}
    return mark(tool)


WAYS = {"closure": in_closure, "method": in_method, "partial": in_partial}


def serve_twice(framework, case, make_tool, *, is_sync=False, **options):
    """Fail after a loop, and replay it. ``make_tool`` gets the attempt's number."""

    def prepare(run):
        return AgentSpec(case.base_url, [make_tool(run.attempt)], **options), "List my orders."

    async def handler(run):
        answer = await framework.run(*prepare(run))
        fail_first(run)
        return answer

    def sync_handler(run):
        answer = framework.run_sync(*prepare(run))
        fail_first(run)
        return answer

    return asyncio.to_thread(testing.run, sync_handler, attempts=2) if is_sync else testing.run(handler, attempts=2)


@pytest.mark.parametrize("second", ["ann", "bob"])
@pytest.mark.parametrize("is_prebuilt", [False, True], ids=["in the run", "before the run"])
@pytest.mark.parametrize("mark", MARKS)
@pytest.mark.parametrize("way", WAYS)
async def test_changed_customer_is_held(framework, world, way, mark, is_prebuilt, second):
    case = world.case("orders")
    served = SERVED[case.name]

    def make(customer):
        return WAYS[way](customer, MARKS[mark])

    tools = {each: make(each) for each in ("ann", "bob") if is_prebuilt}
    find = tools.get if is_prebuilt else make
    ended = await serve_twice(framework, case, lambda attempt: find("ann" if attempt == 1 else second))
    assert (ended.state, served, case.turns) == ("succeeded" if second == "ann" else "held", ["ann"], [1, 2]), ended
    assert second == "ann" or "has a stored outcome for another value" in ended.error


@pytest.mark.parametrize("mark", MARKS)
async def test_changed_customer_is_held_in_a_thread(framework, world, mark):
    case = world.case("orders")
    served = SERVED[case.name]
    ended = await serve_twice(framework, case, lambda attempt: in_closure(attempt, MARKS[mark]), is_sync=True)
    assert (ended.state, served) == ("held", [1])


@pytest.mark.parametrize("way", WAYS)
async def test_advice_for_a_plain_tool_works(framework, world, way):
    def play(**options):
        return serve_twice(framework, world.case("orders"), lambda at: WAYS[way](at, MARKS["plain"]), **options)

    (varies,) = re.findall(r'pass varies="(.*?)" to the adapter', (await play()).error)
    assert (await play(varies=varies)).state == "succeeded"


@dataclasses.dataclass
class Cart:
    items: list = dataclasses.field(default_factory=list)


@pytest.mark.parametrize("mark", MARKS)
async def test_state_and_clients_cause_no_hold(framework, world, mark):
    case = world.case("orders", "orders")
    transport = httpx.MockTransport(lambda _: httpx.Response(200, headers={"set-cookie": f"a={uuid.uuid4()}"}))

    async def handler(run):
        cart, log = Cart(), logging.getLogger("shop")
        model = openai.OpenAI(api_key=uuid.uuid4().hex, base_url=case.base_url)
        with httpx.Client(transport=transport) as http:

            def orders(case: str, note: str) -> str:
                """List the orders."""
                log.info("%s %s %s", http.get("http://shop.test"), model.chat, run.attempt)
                cart.items.append(note)
                return "listed"

            await framework.run(AgentSpec(case.base_url, [MARKS[mark](orders)]), "List my orders.", {"cart": cart})
        fail_first(run)
        return len(cart.items)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, ended.result, case.turns) == ("succeeded", b"2", [1, 2, 3]), ended.error


@pytest.mark.parametrize("mark", ["plain", "step"])
async def test_captured_sub_agent_causes_no_hold(framework, world, mark):
    outer, inner = world.case("orders"), world.case()

    async def handler(run):
        ask = framework.sub_agent(AgentSpec(inner.base_url, name="expert"))

        async def orders(case: str, note: str) -> str:
            """Ask the expert."""
            return await ask(note)

        await framework.run(AgentSpec(outer.base_url, [MARKS[mark](orders)]), "List my orders.")
        fail_first(run)

    ended = await testing.run(handler, attempts=2)
    assert (ended.state, outer.turns, inner.turns) == ("succeeded", [1, 2], [1]), ended.error
