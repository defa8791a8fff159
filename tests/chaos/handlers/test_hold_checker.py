"""The checker of holds on histories that are written out, so that no engine takes part."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.handlers.hold_checker import ASKED_TWICE, MERGED, UNCALLED, UNREACHED, judge
from chaos.handlers.rule_checker import FALLBACK, LOST_CHANGE, OTHER_INPUTS, UNKNOWN
from chaos.handlers.trees import Case, Condition, Effect, Fallback, Nested, Race, Retry, Return, Step
from tests.chaos.handlers.test_checker import PAYMENTS, STATEMENTS, parse

SIDES = Case((Condition(1, (Effect(2),), (Effect(3),)),))
RACE = Case((Race(1, body=(Effect(2),), other=(Effect(3),)),))
GUARD = Case((Return(1), Effect(2), Effect(3)))
INNER_GUARD = Case((Nested(4, (Return(1), Effect(2))),))
APPROVAL = Case((Return(1), Effect(2, amounts=(240,))))
REPEAT = Case((Retry((Effect(1),)),))
PRICE = Case((Condition(1, gives_value=True), *(Effect(each, keyed=True, takes_value=True) for each in (2, 3))))
STATEMENT = Case((Step(1, carrier="self", flips=(2,)),))
TOTAL = Case((Step(1, carrier="self", tallies=True),))
BILL = Case((Fallback((Effect(1),), (Effect(2),), catches_all=True),))

FLIPPED = "chose condition 1 =yes; received pay 2 | chose condition 1 =no"
SECOND = "called pay 3; received pay 3"
PAID = "chose return 1 =no; called pay 2; received pay 2"
LEFT = "chose return 1 =yes"
STORED = "computed outer_step 4 | saw outer_step 4; succeeded"
TWICE = "called pay 1; received pay 1 =ok1; saw pay 1 =ok1; called pay 1"
ALLOWED = f"{TWICE}; accepted merge a; allowed pay 1"
SAW_FIRST = "called pay 1; saw pay 1 =ok1"
AGAIN = "called pay 1; received pay 1 =ok"
REPRICED = (
    "chose condition 1 =no; received pay_keyed 2 no =ok1 | chose condition 1 =yes; "
    "called pay_keyed 2 yes; saw pay_keyed 2 yes =ok1; called pay_keyed 3 yes; received pay_keyed 3 yes"
)
FOR_ANN = "called ask 1; answered ask 1 =ok1"
FOR_BOB = "called ask 1; saw ask 1 =ok1"
TIMED_OUT = "called pay 1; answered pay 1 =time_out1; saw pay 1 =time_out1; called pay 2"

HISTORIES = {
    "both sides": (SIDES, f"{FLIPPED}; {SECOND}; succeeded =notice", UNREACHED),
    "both sides, accepted": (SIDES, f"{FLIPPED}; accepted path a | {SECOND}; succeeded", "right"),
    "only a merge accepted": (SIDES, f"{FLIPPED}; accepted merge a | {SECOND}; succeeded", UNREACHED),
    "skipped after the answer": (SIDES, f"{FLIPPED}; accepted path a | {SECOND} | succeeded", UNREACHED),
    "same question": (
        SIDES,
        f"{FLIPPED}; accepted effect a | {SECOND}; ended; accepted path a | succeeded",
        ASKED_TWICE,
    ),
    "nothing new": (SIDES, f"{FLIPPED}; accepted path a | accepted path b | succeeded", ASKED_TWICE),
    "held too late": (
        RACE,
        f"chose race 1 =yes; received pay 2 | chose race 1 =no; {SECOND}; accepted path a | failed",
        "limit",
    ),
    "another loop's turn before a hold": (
        STATEMENTS,
        "answered model 2a =ok1; finished agent 1a | shrunk; saw model 2b =ok1; accepted path a | succeeded",
        "violation",
    ),
    "early return": (GUARD, f"{PAID} | {LEFT}; succeeded", UNREACHED),
    "half done": (GUARD, f"{PAID} | {LEFT}; accepted path a | succeeded", "right"),
    "all done": (GUARD, f"{PAID}; {SECOND} | {LEFT}; accepted path a | succeeded", "precaution"),
    "held for nothing": (PAYMENTS, "received pay 1 | accepted path a | succeeded", "needless hold"),
    "inside a replayed step": (INNER_GUARD, f"{PAID}; {STORED}", "right"),
    "left out of a replayed step": (INNER_GUARD, f"{PAID} | {LEFT}; {STORED}", UNREACHED),
    "approved in vain": (APPROVAL, f"approved pay_asks 2 | {LEFT}; succeeded", UNCALLED),
    "approved twice": (APPROVAL, "approved pay_asks 2 | approved pay_asks 2 | failed", ASKED_TWICE),
    "merged": (REPEAT, f"{TWICE}; saw pay 1 =ok1; succeeded", MERGED),
    "merge accepted": (REPEAT, f"{TWICE}; accepted merge a | called pay 1; succeeded", "precaution"),
    "second call allowed": (REPEAT, f"{ALLOWED} | {SAW_FIRST}; {AGAIN}2; saw pay 1 =ok2; succeeded", "right"),
    "allowed call merged": (REPEAT, f"{ALLOWED} | {SAW_FIRST}; {SAW_FIRST}; succeeded", MERGED),
    "allowed call made twice": (REPEAT, f"{ALLOWED} | {AGAIN}2 | {AGAIN}3; failed", "an effect arrived twice"),
    "merged call made": (REPEAT, f"{TWICE}; accepted merge a | {AGAIN}2; failed", "an effect arrived twice"),
    "two prices": (PRICE, f"{REPRICED}; succeeded =notice", "wrong success"),
    "two prices in silence": (PRICE, f"{REPRICED}; succeeded", "wrong success"),
    "Ann's for Bob": (STATEMENT, f"{FOR_ANN} | {FOR_BOB}; succeeded", OTHER_INPUTS),
    "Ann's for Bob, accepted": (
        STATEMENT,
        f"{FOR_ANN} | called ask 1; accepted inputs | {FOR_BOB}; succeeded",
        "precaution",
    ),
    "only a path accepted": (STATEMENT, f"{FOR_ANN} | accepted path a | {FOR_BOB}; succeeded", OTHER_INPUTS),
    "held for Bob": (STATEMENT, f"{FOR_ANN} | called ask 1; declined inputs; held", "right"),
    "held for the same inputs": (PAYMENTS, "received pay 1 | accepted inputs | failed", "needless hold"),
    "Ann's from the release": (
        replace(STATEMENT, released_until=1),
        f"{FOR_ANN} | {FOR_BOB}; succeeded",
        "the release's",
    ),
    "Ann's before the release": (
        replace(STATEMENT, released_after=2, released_until=100),
        f"{FOR_ANN} | {FOR_BOB} | succeeded",
        "wrong success",
    ),
    "short total": (TOTAL, f"{FOR_ANN} | {FOR_BOB}; lacked ask 1 =ok1; succeeded", LOST_CHANGE),
    "bill after a timeout": (BILL, f"{TIMED_OUT}; instead pay 2 =except-time_out1; received pay 2; failed", FALLBACK),
    "flagged bill": (BILL, f"{TIMED_OUT}; instead pay 2 =flag-time_out1; received pay 2; failed", FALLBACK),
    "stopped bill": (BILL, f"{TIMED_OUT}; instead pay 2 =flag-time_out1; saw pay 2 =time_out1; failed", "right"),
    "swallowed timeout": (BILL, f"{TIMED_OUT}; succeeded", UNKNOWN),
}


@pytest.mark.parametrize(("case", "history", "kind_or_reason"), HISTORIES.values(), ids=HISTORIES)
def test_history_gets_its_verdict(case: Case, history: str, kind_or_reason: str) -> None:
    assert kind_or_reason in judge(case, parse(history))
