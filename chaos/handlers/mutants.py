"""Mutants of the Python engine. Each removes one rule of replay, and the generator must notice that."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

from tenure._base.credentials import is_credential
from tenure._durable import decisions, definitions
from tenure._durable.approvals import Approval
from tenure._durable.call_fingerprints import CallFingerprint
from tenure._durable.facts import Facts, enclosing_ids
from tenure._durable.inputs import Inputs
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.order import Order
from tenure._durable.restoring import call_changes
from tenure._durable.restoring.call_changes import CallChanges
from tenure._durable.unfinished_calls import UnfinishedCalls
from tenure._inspection.identity.input_values import Reader
from tenure._models.loops.numbering import Seat
from tenure.v1.dedup_pb2 import Record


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
    return mock.patch.object(Approval, "_read_inputs", lambda *_: ({}, ""))


def restore_no_state() -> AbstractContextManager[object]:
    return mock.patch.object(CallChanges, "restore", lambda _: "")


def let_changed_prompt_take_any_loop() -> AbstractContextManager[object]:
    return mock.patch.object(Seat, "has_same_input", lambda *_: True)


def compare_no_inputs() -> AbstractContextManager[object]:
    return mock.patch.object(CallChanges, "list_other_inputs", lambda *_: [])


def ignore_captured_data() -> AbstractContextManager[object]:
    return mock.patch.object(definitions, "list_captured", lambda _: {})


def ignore_lost_changes() -> AbstractContextManager[object]:
    return mock.patch.object(Inputs, "list_changes", lambda *_: [])


def ignore_unknown_changes_of_tools() -> AbstractContextManager[object]:
    return mock.patch.object(call_changes, "hold_unless_accepted", mock.AsyncMock())


def try_first_choice_after_eviction() -> AbstractContextManager[object]:
    original = decisions._is_after_try

    def is_after_try(facts: Facts, record: Record, last_try: Record) -> bool:
        return original(facts, record, last_try) or not facts.tried_again.isdisjoint(enclosing_ids(record))

    return mock.patch.object(decisions, "_is_after_try", is_after_try)


def start_fallback_of_unknown_outcome() -> AbstractContextManager[object]:
    return mock.patch.object(UnfinishedCalls, "admit", lambda *_, **__: None)


def succeed_with_unknown_outcome() -> AbstractContextManager[object]:
    return mock.patch.object(UnfinishedCalls, "find_error", lambda _: None)


# ---- the parts of an input that a copy could leave out ---------------------------------------------------------------


def _change_copies(change: Callable[[Any, str], object]) -> AbstractContextManager[object]:
    """``change`` gets the copy of each value that is no plain scalar, and its name."""
    read = Reader.read
    return mock.patch.object(Reader, "read", lambda reader, value, name: change(read(reader, value, name), name))


def _skip_fields(is_skipped: Callable[[str], bool]) -> AbstractContextManager[object]:
    return _change_copies(
        lambda copy, _: {name: copy[name] for name in copy if not is_skipped(name)} if type(copy) is dict else copy
    )


def skip_private_fields() -> AbstractContextManager[object]:
    return _skip_fields(lambda name: name.startswith("_"))


def skip_credentials() -> AbstractContextManager[object]:
    return _skip_fields(is_credential)


def sample_long_lists() -> AbstractContextManager[object]:
    return _change_copies(lambda copy, _: [len(copy), *copy[:300], copy[-1:]] if type(copy) is list else copy)


def round_floats() -> AbstractContextManager[object]:
    return _change_copies(lambda copy, _: round(copy, 4) if type(copy) is float else copy)


def skip_deep_objects() -> AbstractContextManager[object]:
    return _change_copies(lambda copy, name: None if name.count(".") > 6 else copy)


def compare_only_arguments_of_keys() -> AbstractContextManager[object]:
    return mock.patch.object(
        CallFingerprint, "_find_difference", lambda own, stored: "" if own._has_payload(stored[:32]) else "with others"
    )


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
        compare_no_inputs,
        ignore_captured_data,
        ignore_lost_changes,
        ignore_unknown_changes_of_tools,
        try_first_choice_after_eviction,
        start_fallback_of_unknown_outcome,
        succeed_with_unknown_outcome,
        skip_private_fields,
        skip_credentials,
        sample_long_lists,
        round_floats,
        skip_deep_objects,
        compare_only_arguments_of_keys,
        let_any_return_succeed,
        drop_approved_effects,
        merge_without_asking,
        ask_again_about_held_attempt,
    )
}
