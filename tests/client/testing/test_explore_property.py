"""`explore` compares with undisturbed runs that got the same answers, lists notices, and runs the next occurrence."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress
from datetime import date
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from tenure.testing import explore

from tests.client.testing.backends import JOB

pytestmark = pytest.mark.gate

# After these errors a call may have happened, so a correct handler does not fall back.
UNCLEAR = (TimeoutError, ValueError, tenure.TenureError)


@tenure.resource
class Shop:
    def __init__(self) -> None:
        self.effects: dict[str, list[Any]] = {"card": [], "invoice": [], "receipt": []}

    def effect(self, name: str, **options: Any) -> Any:
        entries = self.effects[name]

        def act(item: object, detail: object = "") -> None:
            entries.append((item, detail))

        return tenure.effect(act, name=name, one_write=True, **options)


@pytest.fixture
def shop() -> Shop:
    return Shop()


def try_both(first: Any, second: Any, *arguments: object, unclear: Any = UNCLEAR) -> str:
    try:
        first(*arguments)
    except unclear:
        raise
    except Exception:  # noqa: BLE001  the fallback under test
        second(*arguments)
        return "second"
    return "first"


@pytest.mark.parametrize(("key", "interruptions"), [(None, 1), ("item", 2)])
def test_fallback_after_rejection_passes(shop: Shop, key: str | None, interruptions: int) -> None:
    card, invoice, receipt = (shop.effect(name, key=key) for name in shop.effects)

    def handler(run: tenure.SyncRun) -> None:
        for order in (7, 8):
            receipt(order, try_both(card, invoice, order))

    explore(handler, effects=shop.effects, interruptions=interruptions, limit=200).assert_ok()


def test_fallback_models_in_concurrent_tasks_pass() -> None:
    effects: dict[str, list[str]] = {"model": [], "refund": [], "voucher": []}

    @tenure.step
    async def decide(model: str, customer: str) -> str:
        effects["model"].append(model)
        return "refund" if model == "large" else "voucher"

    @tenure.effect(one_write=True)
    async def grant(what: str, customer: str) -> None:
        effects[what].append(customer)

    async def serve(customer: str) -> None:
        try:
            decision = await decide("large", customer)
        except Exception:  # noqa: BLE001  a step is safe to replace after any error
            decision = await decide("small", customer)
        await grant(decision, customer)

    async def handler(run: tenure.Run) -> None:
        await asyncio.gather(serve("ann"), serve("bob"))

    explore(handler, effects=effects, may_repeat=["model"], limit=200).assert_ok()


def test_work_lost_only_in_a_fallback_fails(shop: Shop) -> None:
    card, invoice, receipt = map(shop.effect, shop.effects)

    def handler(run: tenure.SyncRun) -> None:
        if not run.last_checkpoint and try_both(card, invoice, 7) == "second":
            run.checkpoint("invoiced")
            receipt(7)

    assert explore(handler, effects=shop.effects).never == ["receipt"]


def test_skipping_rejected_work_is_no_fallback(shop: Shop) -> None:
    card, _, receipt = map(shop.effect, shop.effects)

    def handler(run: tenure.SyncRun) -> None:
        receipt(7, try_both(card, lambda order: None, 7))

    assert explore(handler, effects=shop.effects, faults=["rejection"]).never == ["card"]


@pytest.mark.parametrize("in_doubt", ["raise", "lookup"])
@pytest.mark.parametrize("is_flagged", [False, True])
def test_fallback_after_timeout_is_stopped(shop: Shop, in_doubt: str, is_flagged: bool) -> None:
    def look_up(item: object, detail: object = "") -> bool | None:
        return (item, detail) in shop.effects["card"] or None

    card = shop.effect("card", in_doubt=look_up if in_doubt == "lookup" else in_doubt)
    invoice = shop.effect("invoice")

    def flagged(run: tenure.SyncRun) -> None:
        if try_both(card, lambda order: None, 7, unclear=()) == "second":
            invoice(7)

    handler = flagged if is_flagged else lambda run: try_both(card, invoice, 7, unclear=())
    explore(handler, effects=shop.effects).assert_ok()


def test_fallback_inside_one_effect_fails(shop: Shop) -> None:
    card, invoice, _ = (each.append for each in shop.effects.values())
    collect = tenure.effect(lambda order: try_both(card, invoice, order, unclear=()), name="collect")
    result = explore(lambda run: collect(7), effects=shop.effects)
    assert result.twice == ["invoice"]
    assert "only after a clear rejection" in str(result)


def test_swallowed_timeout_loses_no_item(shop: Shop) -> None:
    card, _, receipt = map(shop.effect, shop.effects)

    def handler(run: tenure.SyncRun) -> None:
        for order in (7, 8):
            with suppress(TimeoutError):
                card(order)
                receipt(order)

    explore(handler, effects=shop.effects).assert_ok()


@pytest.mark.parametrize("in_step", [False, True])
def test_fallback_before_repeated_failures_passes(shop: Shop, in_step: bool) -> None:
    card, invoice, _ = map(shop.effect, shop.effects)

    def collect(order: int) -> str:
        return try_both(card, invoice, order)

    pay = tenure.step(collect) if in_step else collect

    def handler(run: tenure.SyncRun) -> None:
        pay(7)
        if run.attempt < 3:
            raise RuntimeError("the warehouse is closed")

    explore(handler, effects=shop.effects, faults=["rejection"], attempts=9).assert_ok()


def test_merged_charges_are_held(shop: Shop) -> None:
    card = shop.effect("card")
    with pytest.raises(AssertionError, match=r"(?s)fails without any interruption.*10.*was called again"):
        explore(lambda run: [card("ann", usd) for usd in (10, 25, 10)], effects=shop.effects)


@pytest.mark.parametrize(("varies", "held"), [((), ["receipt"]), ("detail", [])])
def test_reworded_keyed_effect_needs_varies(shop: Shop, varies: Any, held: list[str]) -> None:
    receipt = shop.effect("receipt", key="item", varies=varies)
    result = explore(lambda run: [receipt(order, uuid.uuid4().hex) for order in (7, 8)], effects=shop.effects)
    assert (result.held, len(result.problems), result.notes) == (held, len(held), ())


@pytest.mark.parametrize("options", [{}, {"approval": True}], ids=str)
@pytest.mark.parametrize("skips", [(), (tenure.RecordInProgress,)], ids=["fails", "skips"])
@pytest.mark.parametrize("scope", [{}, {"scope": "job"}], ids=str)
def test_draining_a_list_needs_job_scope(shop: Shop, scope: Any, skips: Any, options: Any) -> None:
    pay = shop.effect("card", key="item", **scope, **options)
    mark_paid = shop.effect("receipt", key="item", **scope)

    @tenure.step
    def unpaid() -> list[str]:
        return [each for each in "ab" if (each, "") not in shop.effects["receipt"]]

    def handler(run: tenure.SyncRun) -> None:
        for invoice in unpaid():
            with suppress(*skips):
                pay(invoice)
                mark_paid(invoice)

    result = explore(handler, effects=shop.effects)
    assert result.twice == ([] if scope else ["card", "receipt"]), result
    assert all('scope="job"' in problem.hint for problem in result.problems), result


@pytest.mark.parametrize("text", [str, date.today, uuid.uuid4])
def test_daily_job_may_repeat_its_effects(shop: Shop, text: Any) -> None:
    receipt = shop.effect("receipt", key="item", varies="detail")
    explore(lambda run: [receipt(to, str(text())) for to in ("ann", "bob")], effects=shop.effects).assert_ok()


def test_daily_job_with_new_arguments_passes(shop: Shop) -> None:
    receipt = shop.effect("receipt")
    write = tenure.step(lambda to: uuid.uuid4().hex, name="write")
    explore(lambda run: [receipt(to, write(to)) for to in ("ann", "bob")], effects=shop.effects).assert_ok()


@pytest.mark.parametrize("declines", [0, 1, 99])
def test_second_card_after_a_decline_passes(declines: int) -> None:
    charges: list[str] = []
    declined: list[str] = []

    @tenure.effect(key=lambda order, card: (order, card), one_write=True)
    def charge(order: int, card: str) -> None:
        if card == "visa" and len(declined) < declines:
            declined.append(card)
            raise tenure.NotDone("declined")
        charges.append(card)

    def handler(run: tenure.SyncRun) -> None:
        try:
            charge(7, "visa")
        except tenure.NotDone:
            charge(7, "amex")

    result = explore(handler, effects={"charge": charges}, state=[declined])
    result.assert_ok()


def test_fake_that_declines_once_is_another_answer(shop: Shop) -> None:
    answers = ["declined"]
    invoice = shop.effect("invoice", key="item")

    @tenure.effect(one_write=True)
    def card(order: int) -> None:
        if answers:
            raise tenure.NotDone(answers.pop())
        shop.effects["card"].append(order)

    def handler(run: tenure.SyncRun) -> None:
        try:
            card(7)
        except tenure.NotDone:
            invoice(7)

    explore(handler, effects=shop.effects, state=[answers]).assert_ok()


def test_trigger_payload_is_not_sent_again(shop: Shop) -> None:
    card = shop.effect("card")
    paid: set[int] = set()
    is_paid = tenure.step(lambda order: order in paid, name="is_paid")

    def handler(run: tenure.SyncRun) -> None:
        if not is_paid(run.json()):
            card(run.json())
            paid.add(run.json())

    explore(handler, effects=shop.effects, state=[paid], payload=7).assert_ok()


def test_fake_for_one_occurrence_gets_a_note() -> None:
    send = Mock(side_effect=[None, *[tenure.Permanent("no more answers")] * 3])
    result = explore(lambda run: tenure.effect(send, name="email", one_write=True)("ann"), effects={"email": send})
    result.assert_ok()
    assert "next occurrence fails" in str(result)


def test_at_most_once_job_is_not_repeated(shop: Shop) -> None:
    @tenure.Agent("shop").job("test", **JOB, delivery="at_most_once")
    def handler(run: tenure.SyncRun) -> None:
        shop.effects["card"].append(7)

    explore(handler, effects=shop.effects).assert_ok()
