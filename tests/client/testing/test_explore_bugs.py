"""`explore` finds the bug that was planted in each of several ordinary handlers, and passes the correct version."""

from __future__ import annotations

import asyncio
import sqlite3
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure.testing import Exploration, explore
from tenure.testing._explore.scenario import FAULTS

CUSTOMERS = ["ann", "bob", "cy"]


def write(customer: str) -> str:
    """Stand in for a model, which never writes the same text twice."""
    return f"Dear {customer}, {uuid.uuid4()}"


def kinds(result: Exploration) -> dict[str, list[str]]:
    found = {"twice": result.twice, "never": result.never, "partially": result.partially}
    assert bool(result) == (not any(found.values())), result
    return {kind: names for kind, names in found.items() if names}


def version(bug: str, **found: list[str]) -> Any:
    return pytest.param(bug, found, id=bug or "correct")


@pytest.mark.parametrize(
    ("bug", "found"),
    [
        version(""),
        version("model text in the key", twice=["email"]),
        version("checkpoint instead of once", twice=["email"]),
        version("checkpoint before the email", never=["email"]),
    ],
)
@pytest.mark.gate
def test_explore_finds_newsletter_bugs(bug: str, found: dict[str, list[str]]) -> None:
    outbox: list[tuple[str, str]] = []

    def send(to: str, text: str) -> None:
        outbox.append((to, text))

    def newsletter(run: tenure.SyncRun) -> None:
        done = int(run.last_checkpoint or 0)
        for number, customer in enumerate(CUSTOMERS[done:], done + 1):
            if bug == "checkpoint before the email":
                run.checkpoint(number)
            text = write(customer) if bug == "model text in the key" else run.step("write", write, customer)
            if bug == "checkpoint instead of once":
                send(customer, text)
            else:
                run.once("email", (customer, text), send)
            run.checkpoint(number)

    assert kinds(explore(newsletter, effects={"email": outbox})) == found


@pytest.mark.parametrize(("bug", "found"), [version(""), version("two effects in one once", partially=["bill"])])
@pytest.mark.gate
def test_explore_finds_payment_and_receipt_bugs(bug: str, found: dict[str, list[str]]) -> None:
    charge = AsyncMock(side_effect=lambda customer, cents: uuid.uuid4().hex)
    receipt = AsyncMock(return_value=None)

    async def bill(customer: str) -> None:
        await receipt(customer, await charge(customer, cents=500))

    async def pay(customer: str) -> Any:
        return await charge(customer, cents=500)

    async def confirm(customer: str, payment: str) -> None:
        await receipt(customer, payment)

    async def billing(run: tenure.Run) -> None:
        for customer in CUSTOMERS:
            if bug:
                await run.once("bill", customer, bill)
            else:
                payment = await run.once("charge", customer, pay)
                await run.once("receipt", (customer, payment), confirm)

    assert kinds(explore(billing, effects={"charge": charge, "receipt": receipt})) == found


@pytest.mark.parametrize(("bug", "found"), [version(""), version("retries inside once", twice=["ticket"])])
@pytest.mark.gate
def test_explore_finds_concurrent_tool_bugs(bug: str, found: dict[str, list[str]]) -> None:
    tickets: list[dict[str, str]] = []

    async def post(host: str, text: str) -> None:
        await asyncio.sleep(len(host))
        tickets.append({"text": text, "host": host})
        await asyncio.sleep(1)

    @tenure.once(key=lambda host, text: host)
    async def open_ticket(host: str, text: str) -> None:
        if bug:
            with suppress(TimeoutError):
                return await post(host, text)
        return await post(host, text)

    async def investigate(run: tenure.Run, host: str) -> None:
        await run.step("read logs", asyncio.sleep, 30, key=host)
        await open_ticket(host, write(host))

    async def triage(run: tenure.Run) -> None:
        async with asyncio.TaskGroup() as group:
            for host in ("db", "web", "dns"):
                group.create_task(investigate(run, host))

    assert kinds(explore(triage, effects={"ticket": tickets})) == found


@pytest.mark.gate
@pytest.mark.parametrize(("bug", "found"), [version(""), version("swallows every error", never=["reminder"])])
def test_explore_finds_swallowed_error_bugs(bug: str, found: dict[str, list[str]]) -> None:
    send = Mock(return_value=None)
    tolerated = (Exception,) if bug else (TimeoutError, tenure.RecordUnknown)

    def remind(run: tenure.SyncRun) -> None:
        for customer in CUSTOMERS:
            with suppress(*tolerated):
                run.once("remind", customer, lambda to: send(to, write(to)))

    assert kinds(explore(remind, effects={"reminder": send})) == found


@pytest.fixture
def bank() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE payouts (seller)")
        yield database


@pytest.mark.parametrize(
    ("bug", "found"),
    [version(""), version("repeats in doubt", twice=["payout"]), version("finds any payout", never=["payout"])],
)
@pytest.mark.gate
def test_explore_finds_payout_lookup_bugs(bank: sqlite3.Connection, bug: str, found: dict[str, list[str]]) -> None:
    def payouts() -> list[tuple[str]]:
        return bank.execute("SELECT seller FROM payouts ORDER BY seller DESC").fetchall()

    def transfer(seller: str) -> bool:
        bank.execute("INSERT INTO payouts VALUES (?)", (seller,))
        return True

    def look_up(seller: str) -> bool | None:
        return (bool(payouts()) if bug else (seller,) in payouts()) or None

    def pay_sellers(run: tenure.SyncRun) -> None:
        for seller in CUSTOMERS:
            run.once("payout", seller, transfer, in_doubt="repeat" if bug == "repeats in doubt" else look_up)

    result = explore(pay_sellers, effects={"payout": payouts}, setup=lambda: bank.execute("DELETE FROM payouts"))
    assert kinds(result) == found


@pytest.mark.parametrize(("bug", "found"), [version(""), version("removes the order first", never=["parcel"])])
@pytest.mark.gate
def test_explore_finds_order_queue_bugs(bug: str, found: dict[str, list[str]]) -> None:
    orders = {1: "lamp", 2: "desk"}
    parcels: list[str] = []

    def ship(item: str) -> None:
        parcels.append(item)

    async def fulfill(run: tenure.Run) -> None:
        for number, item in list(orders.items()):
            if bug:
                del orders[number]
            await run.once("ship", item, ship, key=str(number))
            orders.pop(number, None)

    faults = set(FAULTS) - {"next_occurrence"}  # `run.once` has no job scope
    assert kinds(explore(fulfill, effects={"parcel": parcels}, state=[orders], faults=faults)) == found
