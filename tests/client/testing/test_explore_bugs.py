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

CUSTOMERS = ["ann", "bob", "cy"]


def write(customer: str) -> str:
    """Stand in for a model, which never writes the same text twice."""
    return f"Dear {customer}, {uuid.uuid4()}"


def kinds(result: Exploration) -> dict[str, list[str]]:
    found = {"twice": result.twice, "never": result.never, "partially": result.partially, "held": result.held}
    assert bool(result) == (not any(found.values())), result
    return {kind: names for kind, names in found.items() if names}


def version(bug: str, **found: list[str]) -> Any:
    return pytest.param(bug, found, id=bug or "correct")


@pytest.mark.parametrize(
    ("bug", "found"),
    [
        version(""),
        version("model text in the key", held=["email"]),
        version("checkpoint instead of an effect", twice=["email"]),
        version("checkpoint before the email", never=["email"], held=["email"]),
    ],
)
@pytest.mark.gate
def test_explore_finds_newsletter_bugs(bug: str, found: dict[str, list[str]]) -> None:
    outbox: list[tuple[str, str]] = []

    def send(to: str, text: str) -> None:
        outbox.append((to, text))

    draft = tenure.step(write)
    email = tenure.effect(send, name="email", one_write=True)

    def newsletter(run: tenure.SyncRun) -> None:
        done = int(run.last_checkpoint or 0)
        for number, customer in enumerate(CUSTOMERS[done:], done + 1):
            if bug == "checkpoint before the email":
                run.checkpoint(number)
            text = write(customer) if bug == "model text in the key" else draft(customer)
            if bug == "checkpoint instead of an effect":
                send(customer, text)
            else:
                email(customer, text)
            run.checkpoint(number)

    assert kinds(explore(newsletter, effects={"email": outbox})) == found


@pytest.mark.parametrize(("bug", "found"), [version(""), version("two writes in one effect", partially=["bill"])])
@pytest.mark.gate
def test_explore_finds_payment_and_receipt_bugs(bug: str, found: dict[str, list[str]]) -> None:
    charge = AsyncMock(side_effect=lambda customer, cents: uuid.uuid4().hex)
    receipt = AsyncMock(return_value=None)

    @tenure.effect(one_write=True)
    async def bill(customer: str) -> None:
        await receipt(customer, await charge(customer, cents=500))

    @tenure.effect(one_write=True)
    async def pay(customer: str) -> Any:
        return await charge(customer, cents=500)

    @tenure.effect(one_write=True)
    async def confirm(customer: str, payment: str) -> None:
        await receipt(customer, payment)

    async def billing(run: tenure.Run) -> None:
        for customer in CUSTOMERS:
            if bug:
                await bill(customer)
            else:
                payment = await pay(customer)
                await confirm(customer, payment)

    assert kinds(explore(billing, effects={"charge": charge, "receipt": receipt})) == found


@pytest.mark.parametrize(("bug", "found"), [version(""), version("retries inside an effect", twice=["ticket"])])
@pytest.mark.gate
def test_explore_finds_concurrent_tool_bugs(bug: str, found: dict[str, list[str]]) -> None:
    tickets: list[dict[str, str]] = []

    async def post(host: str, text: str) -> None:
        await asyncio.sleep(len(host))
        tickets.append({"text": text, "host": host})
        await asyncio.sleep(1)

    @tenure.effect(key="host", varies="text", one_write=True)
    async def open_ticket(host: str, text: str) -> None:
        if bug:
            with suppress(TimeoutError):
                return await post(host, text)
        return await post(host, text)

    @tenure.step
    async def read_logs(host: str) -> None:
        await asyncio.sleep(30)

    async def investigate(host: str) -> None:
        await read_logs(host)
        await open_ticket(host, write(host))

    async def triage(run: tenure.Run) -> None:
        async with asyncio.TaskGroup() as group:
            for host in ("db", "web", "dns"):
                group.create_task(investigate(host))

    assert kinds(explore(triage, effects={"ticket": tickets})) == found


@pytest.mark.gate
@pytest.mark.parametrize(("bug", "found"), [version(""), version("swallows every error", never=["reminder"])])
def test_explore_finds_swallowed_error_bugs(bug: str, found: dict[str, list[str]]) -> None:
    send = Mock(return_value=None)
    tolerated = (Exception,) if bug else (TimeoutError, tenure.RecordUnknown)

    @tenure.effect(one_write=True)
    def send_reminder(to: str) -> None:
        send(to, write(to))

    def remind(run: tenure.SyncRun) -> None:
        for customer in CUSTOMERS:
            with suppress(*tolerated):
                send_reminder(customer)

    assert kinds(explore(remind, effects={"reminder": send})) == found


@pytest.fixture
def bank() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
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

    pay = tenure.effect(transfer, one_write=True, in_doubt="repeat" if bug == "repeats in doubt" else look_up)

    def pay_sellers(run: tenure.SyncRun) -> None:
        for seller in CUSTOMERS:
            pay(seller)

    result = explore(pay_sellers, effects={"payout": payouts}, setup=lambda: bank.execute("DELETE FROM payouts"))
    assert kinds(result) == found


@pytest.mark.parametrize(
    ("bug", "found"), [version(""), version("removes the order first", never=["parcel"], held=["ship"])]
)
@pytest.mark.gate
def test_explore_finds_order_queue_bugs(bug: str, found: dict[str, list[str]]) -> None:
    orders = {1: "lamp", 2: "desk"}
    parcels: list[str] = []

    @tenure.step
    async def list_orders() -> list[tuple[int, str]]:
        return list(orders.items())

    @tenure.effect(key="number", scope="job", one_write=True)
    async def ship(number: int, item: str) -> None:
        parcels.append(item)

    async def fulfill(run: tenure.Run) -> None:
        for number, item in list(orders.items()) if bug else await list_orders():
            if bug:
                orders.pop(number, None)
            await ship(number, item)
            orders.pop(number, None)

    assert kinds(explore(fulfill, effects={"parcel": parcels}, state=[orders])) == found
