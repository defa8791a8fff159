from __future__ import annotations

from itertools import product
from random import Random
from typing import get_args

import pytest
from msgspec.structs import replace

from chaos.handlers.command import Variant
from chaos.handlers.generator import generate
from chaos.handlers.trees import (
    CHOSEN_BY_CAMPAIGN,
    Call,
    Carrier,
    Case,
    Data,
    Each,
    Effect,
    Fault,
    Mode,
    Node,
    Refund,
    Shape,
    Step,
    Tool,
    Turn,
    list_defaults,
    walk,
)


@pytest.mark.gate
def test_every_construct_and_fault_is_drawn() -> None:
    cases = [
        Variant(loops, hand_overs=True, unrecorded=True, caught=seed % 2 == 0, inputs=seed % 3 == 0).draw(seed)
        for seed in range(300)
        for loops in (False, True)
    ]
    drawn: list[Data] = [*cases, *(node for case in cases for node in walk(case.body))]
    for kind in (Case, Turn, Tool, *get_args(Node)):
        for name, default in list_defaults(kind):
            if name in CHOSEN_BY_CAMPAIGN:
                continue
            assert any(getattr(each, name) != default for each in drawn if type(each) is kind), (kind, name)
    assert {each.mode for each in drawn if isinstance(each, Each)} == set(get_args(Mode))
    assert {fault for each in drawn if isinstance(each, Call) for fault in each.faults} == set(get_args(Fault)) - {""}


@pytest.mark.gate
def test_every_shape_changes_in_every_kind_of_call() -> None:
    cases = [Variant(inputs=True).draw(seed) for seed in range(1_000)]
    drawn: set[tuple[str, str, str]] = set()
    for call in walk(node for case in cases for node in (*case.refunds, *case.body)):
        if isinstance(call, Step | Effect | Refund) and call.flips:
            drawn.add((type(call).__name__, call.carrier, call.shape))
        elif isinstance(call, Effect) and len(call.amounts) > 1:
            drawn.add(("approval", "self" if call.is_method else "argument", call.shape))
    calls = [
        *product(("Step", "Effect", "Refund"), get_args(Carrier)[1:]),
        *product(["approval"], ("self", "argument")),
    ]
    assert drawn == {(*call, shape) for call in calls for shape in get_args(Shape)}


def test_hand_overs_leave_the_tree_of_a_seed() -> None:
    for seed in range(20):
        assert replace(generate(Random(seed), with_hand_overs=True), stops=()) == generate(Random(seed))
