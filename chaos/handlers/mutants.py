"""Mutants of the Python engine. Each removes one rule of replay, and the generator must notice that."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

from tenure._durable import approvals, decisions
from tenure._durable.facts import Facts
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.order import Order
from tenure._durable.restoring.call_changes import CallChanges
from tenure._models.loops.numbering import Seat


def forget_caught_errors() -> AbstractContextManager[object]:
    return mock.patch.object(decisions, "must_try_again", lambda *_: True)


@contextmanager
def replay_in_any_order() -> Iterator[None]:
    with mock.patch.object(Order, "expect", lambda *_: None), mock.patch.object(Order, "_wait", mock.AsyncMock()):
        yield


def number_identical_steps_by_arrival() -> AbstractContextManager[object]:
    def take_number(journaled: JournaledCall, numbers: Any, step: str) -> int:
        journaled.has_number = True
        return int(numbers.take(step, 0, lambda _: False))

    return mock.patch.object(JournaledCall, "take_number", take_number)


def let_keys_excuse_lost_steps() -> AbstractContextManager[object]:
    return mock.patch.object(decisions, "_follows_loss", lambda *_: False)


def forget_decisions_about_other_arguments() -> AbstractContextManager[object]:
    return mock.patch.object(decisions, "is_from_a_person", lambda _: False)


def approve_without_self() -> AbstractContextManager[object]:
    return mock.patch.object(approvals, "public_attributes", lambda _: {})


def restore_no_state() -> AbstractContextManager[object]:
    return mock.patch.object(CallChanges, "restore", lambda _: "")


def let_changed_prompt_take_any_loop() -> AbstractContextManager[object]:
    return mock.patch.object(Seat, "has_same_input", lambda *_: True)


# ---- the rules that hold_checker.py checks ---------------------------------------------------------------------------


def let_any_return_succeed() -> AbstractContextManager[object]:
    return mock.patch.object(decisions, "_list_path_holds", lambda *_: [])


def drop_approved_effects() -> AbstractContextManager[object]:
    return mock.patch.object(Facts, "list_approved", lambda _: [])


def merge_without_asking() -> AbstractContextManager[object]:
    return mock.patch.object(decisions, "decide_merge", lambda *_, **__: decisions.Decision(decisions.Action.REPLAY))


def ask_again_about_held_attempt() -> AbstractContextManager[object]:
    return mock.patch.object(Facts, "is_accepted", Facts.is_cleared)


MUTANTS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    each.__name__.replace("_", "-"): each
    for each in (
        forget_caught_errors,
        replay_in_any_order,
        number_identical_steps_by_arrival,
        let_keys_excuse_lost_steps,
        forget_decisions_about_other_arguments,
        approve_without_self,
        restore_no_state,
        let_changed_prompt_take_any_loop,
        let_any_return_succeed,
        drop_approved_effects,
        merge_without_asking,
        ask_again_about_held_attempt,
    )
}
