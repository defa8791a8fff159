"""Assertions on how a generated handler ends, and cases with a known ending."""

from __future__ import annotations

from msgspec.structs import replace

from chaos.handlers.checker import HIDDEN, MIXED
from chaos.handlers.command import Play, check, minimize
from chaos.handlers.hold_checker import ASKED_TWICE, MERGED, UNCALLED, UNREACHED
from chaos.handlers.in_memory import has_tasks, play_async, play_sync
from chaos.handlers.on_call import ATTEMPTS_MAX
from chaos.handlers.trees import Case, Each, Effect, Fallback, Nested, Poll, Step

CARD = Effect(1, faults=("reject",))
SEND = Effect(4, verb="mail", takes_value=True)
BOTH_PATHS = "no undisturbed run sends this, held"
CATCHING_STEP = Nested(2, (Fallback((Effect(1, faults=("lose",)),), catches_all=True),))
SAMPLES = (Fallback((CARD,), (Step(2, identical=True),)), Step(3, identical=True), SEND)
INBOXES = Each((Step(1, faults=("reject",), victim="a", client="opaque"),), collects=True)
FAULTS = {
    "polling": (Case((Fallback((CARD,), (Effect(2),)),), ("defer",) * 2), BOTH_PATHS),
    "failing": (Case((Fallback((CARD,), (Effect(2),)),), ("fail",) * 2, attempts_max=4), BOTH_PATHS),
    "shared line": (Case(SAMPLES, ("defer",) * 2, shares_lines=True), BOTH_PATHS),
    "doubt in a step": (Case((CATCHING_STEP, Poll(), SEND), ("fail",)), HIDDEN),
    "two customers": (Case((INBOXES, SEND)), MIXED),
}

# The mutants that the checker of holds must find, each with a seed that catches it and the checker's reason.
CAUGHT = {
    "let-any-return-succeed": (16, UNREACHED),
    "drop-approved-effects": (70, UNCALLED),
    "merge-without-asking": (86, MERGED),
    "ask-again-about-held-attempt": (91, ASKED_TWICE),
}


def assert_no_finding(play: Play, case: Case) -> None:
    result = check(play, case)
    assert not result.verdict.is_finding, str(minimize(play, result))


def assert_guarantee(case: Case) -> None:
    assert_no_finding(play_async, case)
    if not has_tasks(case):
        assert_no_finding(play_sync, case)


def assert_release_fails(play: Play, name: str) -> None:
    case, reason = FAULTS[name]
    assert check(play, replace(case, released_until=ATTEMPTS_MAX)).verdict == ("violation", reason)


def assert_ends_right(play: Play, name: str, released_attempts: int = 0) -> None:
    result = check(play, replace(FAULTS[name][0], released_until=released_attempts))
    assert result.verdict == ("right", "succeeded"), str(result)
