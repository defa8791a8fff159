"""Handlers with changing inputs, lost changes and unknown outcomes, and the faults that such handlers have found."""

from __future__ import annotations

from typing import get_args

import pytest

from chaos.handlers.command import Play, Variant, check
from chaos.handlers.generator import follow_rules
from chaos.handlers.in_memory import play_async, play_sync
from chaos.handlers.trees import (
    Agent,
    Carrier,
    Case,
    Each,
    Effect,
    Fallback,
    Nested,
    Refund,
    Retry,
    Shape,
    Step,
    Tool,
    Turn,
)
from tests.chaos.handlers.assertions import assert_guarantee

CHARGE = Effect(1, faults=("time_out",), has_lookup=True)
IN_DOUBT = Effect(1, faults=("time_out",))
DECLINED = Effect(2, faults=("reject",), has_lookup=True)
BILL = Effect(3, verb="mail", takes_value=True)


def catch_all(call: Effect | Nested, *other: Effect) -> Fallback:
    return Fallback((call,), other, catches_all=True)


def call_tool(call: Step | Effect, *, is_decorated: bool = False) -> Agent:
    return Agent(7, (Turn(8, tools=(Tool(call, is_decorated, writes_after=True),)), Turn(9)))


# Each has the sites that the receivers get in the end, and the holds on the way.
CASES = {
    "new wording": (Case((Effect(1, keyed=True, reworded=True),), ("fail",)), "1", ""),
    "own retry around a fallback": (Case((Retry((catch_all(CHARGE, BILL),), catches_all=True),)), "1", ""),
    "own retry of a doubt": (Case((Retry((catch_all(IN_DOUBT, BILL),), catches_all=True),)), "1", ""),
    "effect that catches a doubt": (Case((Nested(4, (catch_all(IN_DOUBT),), is_effect=True),)), "1", ""),
    "replayed error around a timeout": (
        Case((catch_all(Nested(4, (CHARGE,))), Effect(5, has_lookup=True)), shares_lines=True),
        "5 1",
        "",
    ),
    "rejection after a timeout stays": (
        Case((catch_all(CHARGE), Fallback((DECLINED,), (BILL,), is_flagged=True)), shares_lines=True),
        "3 1",
        "",
    ),
    "batch that counts a stopped effect as its failure": (
        Case((Each((catch_all(Effect(1, ("lose",), has_lookup=True)), BILL), collects=True, catches_all=True),)),
        "1a 1b 3b 3a",
        "",
    ),
    "settled tool": (Case((call_tool(Effect(1, faults=("lose",))),)), "1", ""),
    "looked-up tool": (Case((call_tool(Effect(1, ("lose",), has_lookup=True), is_decorated=True),)), "1", "state"),
    "tool that runs again": (Case((call_tool(Step(1, faults=("unstorable",))),), ("fail",)), "", "state"),
    "fallback inside an effect, and then an eviction": (
        Case(
            (Nested(4, (Fallback((DECLINED,), (BILL,), raises_again=True),), is_effect=True),), ("fail",), losses=(0,)
        ),
        "3 2",
        "path",
    ),
}


def summarize(play: Play, case: Case) -> tuple[str, str]:
    result = check(play, follow_rules(case))
    assert not result.verdict.is_finding, str(result)
    assert result.events[-1].kind == "succeeded", str(result)
    received = " ".join(each.site for each in result.events if each.kind == "received")
    return received, " ".join(each.function for each in result.events if each.kind == "accepted")


@pytest.mark.parametrize("play", [play_async, play_sync])
@pytest.mark.parametrize("name", CASES)
def test_handler_ends_right(play: Play, name: str) -> None:
    assert summarize(play, CASES[name][0]) == CASES[name][1:]


@pytest.mark.parametrize("play", [play_async, play_sync])
@pytest.mark.parametrize("is_allowed", [True, False])
def test_second_identical_call_arrives_only_if_allowed(play: Play, is_allowed: bool) -> None:
    body = (Retry((Effect(1), Step(2, faults=("reject",)))),)
    result = check(play, Case(body, ("fail",), answers_narrowly=is_allowed))
    assert not result.verdict.is_finding and result.events[-1].kind == "succeeded", str(result)
    assert sum(each.kind == "received" for each in result.events) == 1 + is_allowed, str(result)


def test_flagged_fallback_does_not_start_in_new_tasks() -> None:
    case = Case((catch_all(CHARGE), Each((BILL,), mode="gather", count=1)))
    assert summarize(play_async, case) == ("1 3a", "")


@pytest.mark.parametrize("play", [play_async, play_sync])
@pytest.mark.parametrize("carrier", get_args(Carrier)[1:])
def test_refund_of_another_amount_is_rejected(play: Play, carrier: Carrier) -> None:
    refunds = tuple(Refund(label, carrier, (2, 3), shape) for label, shape in enumerate(get_args(Shape)))
    answers = [each.answer for each in play(Case(endings=("fail",) * 2, refunds=refunds)) if each.kind == "requested"]
    assert answers == [each for each in ("1", "mismatch", "1") for _ in refunds]


@pytest.mark.gate
def test_drawn_handlers_keep_the_guarantee() -> None:
    for seed in range(20):
        assert_guarantee(Variant(inputs=True).draw(seed))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("variant", "seed"),
    [
        (Variant(caught=True), 90273838),  # a skipped fallback, and then an eviction
        (Variant(caught=True), 554664032),  # a retry loop that catches everything
        (Variant(caught=True), 30974),  # one key for two customers
        (Variant(unrecorded=True), 11689442),  # an eviction after an answer
    ],
    ids=str,
)
def test_earlier_finding_stays_fixed(variant: Variant, seed: int) -> None:
    assert_guarantee(variant.draw(seed))
