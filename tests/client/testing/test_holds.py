"""`run` and `explore` meet the holds of production, whether or not the handler belongs to an agent."""

import asyncio
import functools

import httpx2
import pytest
import tenure
from tenure import testing

from tests.client.durable.support import Async, Sync
from tests.client.failing_servers import PATIENCE, Http, serving

sent = []


@pytest.fixture(autouse=True)
def clear():
    sent.clear()


@pytest.fixture(params=[Async, Sync])
def style(request):
    return request.param()


def define(name, **options):
    return tenure.effect(lambda order: sent.append((name, order)), name=name, **{"one_write": True} | options)


ship = define("ship", key="order", scope="job")
refund = define("refund", key="order")
charge = define("charge")
approved = define("approved", key="order", approval=True)
in_stock = tenure.step(lambda: not sent, name="in_stock")


def explore(handler):
    return testing.explore(handler, effects={"request": sent})


async def run_attempts(handler):
    run = functools.partial(testing.run, handler, attempts=3)
    return await (run() if asyncio.iscoroutinefunction(handler) else asyncio.to_thread(run))


def charge_twice(style):
    @style.effect
    def pay(usd):
        sent.append(usd)

    async def handler(run):
        await pay(5)
        await pay(5)

    return style.handler(handler)


def insert_and_notify(style, notify):
    @style.effect
    def book(order):
        sent.append(order)
        notify(order)

    async def handler(run):
        await book(7)

    return style.handler(handler)


@pytest.mark.parametrize("has_agent", [False, True])
async def test_run_holds_two_identical_charges(style, has_agent):
    handler = charge_twice(style)
    if has_agent:
        tenure.Agent("shop").job("orders")(handler)
    ended = await run_attempts(handler)
    assert (ended.state, sent) == ("held", [5])
    assert "give it key=" in ended.error


def test_explore_reports_two_identical_charges(style):
    with pytest.raises(AssertionError, match="give it key="):
        explore(charge_twice(style)).assert_ok()


async def test_run_holds_a_write_before_a_429(style):
    with serving(Http, "429", "200") as server, httpx2.Client(trust_env=False, timeout=PATIENCE) as http:
        ended = await run_attempts(insert_and_notify(style, lambda _: http.post(server.url).raise_for_status()))
    assert (ended.state, ended.in_doubt, sent, server.requests) == ("held", ("book",), [7], 1)


def test_explore_reports_a_write_before_a_429(style):
    notices = []
    handler = insert_and_notify(style, notices.append)
    result = testing.explore(handler, effects={"row": sent, "notice": notices}, faults=["rejection"])
    assert (result.held, result.twice) == (["book"], [])


@pytest.mark.gate
@pytest.mark.parametrize(
    ("body", "advice"),
    [
        (lambda run: refund(7) if sent else ship(7), "likewise any condition"),
        (lambda run: None if sent else [charge(7), ship(7)], "likewise any condition"),
        (lambda run: [ship(each) for each in (7, 8) if ("ship", each) not in sent], "Make the work list a step"),
        (lambda run: [charge(5), charge(5)], "give it key="),
        (lambda run: run.attempt == 1 and approved(7), "a person has approved"),
    ],
)
def test_explore_finds_the_hold_and_its_remedy(body, advice):
    with pytest.raises(AssertionError, match=advice):
        explore(body).assert_ok()


@pytest.mark.gate
def test_explore_finds_a_missing_one_write():
    unmarked = define("unmarked", one_write=False)
    with pytest.raises(AssertionError, match="one_write=True"):
        explore(lambda run: unmarked(7)).assert_ok()


@pytest.mark.gate
def test_explore_passes_after_the_advised_change():
    explore(lambda run: [ship(7) if in_stock() else refund(7), approved(7)]).assert_ok()
