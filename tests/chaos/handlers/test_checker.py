"""The checker on histories that are written out, so that no engine takes part."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.handlers.checker import judge
from chaos.handlers.events import Event
from chaos.handlers.trees import Agent, Case, Each, Effect, Fallback, Step, Tool, Turn

PAYMENTS = Case((Effect(1), Effect(2)))
FALLBACK = Case((Fallback((Effect(1),), (Effect(2),)),))
PASSWORDS = Case((Each((Step(1, identical=True), Effect(2, takes_value=True)), mode="gather"),))
RANKS = Case((Each(other=(Effect(1, takes_value=True),), mode="as_completed"),))
APPROVAL = Case((Effect(1, keyed=True, amounts=(240, 95, 9000)),))
CART = Case((Agent(1, (Turn(2, tools=(Tool(Effect(3), writes_before=True),)),)), Effect(4, takes_value=True)))
STATEMENTS = Case((Each((Agent(1, (Turn(2),)),)),))

ADDED = "answered model 2 =ok1; received pay 3; killed"
FULL = "read agent 1 in3+in3+1 =full; received pay 4 ok1+ok1+full; succeeded"
EMPTY = "read agent 1 0 =empty; received pay 4 ok1+ok1+empty; succeeded"
TAKEN = "saw model 2b =ok1; noticed =prompt; succeeded"
FELL_BACK = "answered pay 1 =reject1; saw pay 1 =reject1; received pay 2; ended =own"
NO_PROGRESS = f"{FELL_BACK} | saw pay 1 =reject1; ended =own"
SAMPLED = "answered sample 1a =ok1; answered sample 1b =ok2"
SWAPPED = "saw sample 1a =ok2; saw sample 1b =ok1"

HISTORIES = {
    "complete": (PAYMENTS, "received pay 1; killed | received pay 2; succeeded", "right"),
    "twice": (PAYMENTS, "received pay 1 | received pay 1; received pay 2; succeeded", "violation"),
    "missing": (PAYMENTS, "received pay 1; succeeded", "violation"),
    "partial failure": (PAYMENTS, "received pay 1; failed", "right"),
    "stuck": (PAYMENTS, "received pay 1; stuck", "no recovery"),
    "held for nothing": (PAYMENTS, "received pay 1 | held", "needless hold"),
    "held after a loss": (PAYMENTS, "received pay 1; evicted | held", "right"),
    "doubt about a rejection": (PAYMENTS, "answered pay 1 =reject1; settled pay 1 | failed", "needless hold"),
    "doubt about a timeout": (PAYMENTS, "answered pay 1 =time_out1; settled pay 1 | failed", "right"),
    "fallback": (FALLBACK, f"{FELL_BACK} | succeeded", "right"),
    "fallback without an error": (FALLBACK, "received pay 2; succeeded", "violation"),
    "both cards at once": (FALLBACK, f"{FELL_BACK} | received pay 1; held", "violation"),
    "both cards, held": (FALLBACK, f"{NO_PROGRESS} | received pay 1; held", "limit"),
    "both cards, named": (FALLBACK, f"{NO_PROGRESS} | received pay 1; succeeded =notice", "limit"),
    "both cards, silent": (FALLBACK, f"{NO_PROGRESS} | received pay 1; succeeded", "violation"),
    "unseen swap": (PASSWORDS, f"{SAMPLED} | {SWAPPED}; received pay 2a ok2; received pay 2b ok1; succeeded", "right"),
    "shared password": (
        PASSWORDS,
        f"{SAMPLED}; received pay 2a ok1 | {SWAPPED}; received pay 2b ok1; held",
        "violation",
    ),
    "any order": (RANKS, "received pay 1b rank1+; received pay 1a rank2+; succeeded", "right"),
    "two winners": (RANKS, "received pay 1b rank1+ | received pay 1a rank1+; succeeded", "violation"),
    "full cart": (CART, f"{ADDED} | {FULL}", "right"),
    "empty cart": (CART, f"{ADDED} | noticed =state; {EMPTY}", "violation"),
    "settled tool, silent": (CART, f"{ADDED}; settled pay 3 | {EMPTY}", "violation"),
    "settled tool, named": (CART, f"{ADDED}; settled pay 3 | noticed =state; {EMPTY}", "right"),
    "turn of a finished loop": (STATEMENTS, f"answered model 2a =ok1; finished agent 1a | {TAKEN}", "violation"),
    "turn of an unfinished loop": (STATEMENTS, f"answered model 2a =ok1 | {TAKEN}", "limit"),
    "nobody asked": (APPROVAL, "withheld", "needless hold"),
    "lower after a rejection": (APPROVAL, "denied pay_keyed_asks 1 | received pay_keyed_asks 1; failed", "violation"),
    "higher than approved": (
        APPROVAL,
        "approved pay_keyed_asks 1 | killed | received pay_keyed_asks 1; failed",
        "violation",
    ),
}


def parse(history: str) -> list[Event]:
    events = []
    for attempt, line in enumerate(history.split(" | "), 1):
        for text in line.split("; "):
            call, _, answer = text.partition(" =")
            words: list[Any] = [*call.split(), "", "", ""][:4]
            events.append(Event(attempt, *[*words, answer]))
    return events


@pytest.mark.parametrize(("case", "history", "kind"), HISTORIES.values(), ids=HISTORIES)
def test_history_gets_its_verdict(case: Case, history: str, kind: str) -> None:
    assert judge(case, parse(history)).kind == kind
