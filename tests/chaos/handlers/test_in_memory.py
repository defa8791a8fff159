"""Seeded samples of generated handlers on the Python engine. None depends on real time."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.handlers.command import Play, check
from chaos.handlers.generator import generate
from chaos.handlers.in_memory import has_tasks, play_async, play_sync
from chaos.handlers.trees import Agent, Case, Effect, Fallback, Turn
from tests.chaos.handlers.assertions import assert_no_finding


@pytest.mark.gate
@settings(max_examples=40)
@given(st.randoms(use_true_random=False).map(generate))
def test_drawn_handlers_end_as_undisturbed(case: Case) -> None:
    result = check(play_async, case)
    # The examples vary with the modules that are loaded, and a rare needless hold is allowed.
    assert result.verdict.kind not in ("violation", "no recovery"), str(result)


@pytest.mark.gate
@pytest.mark.parametrize("first", range(0, 150, 30))
def test_async_handlers_end_as_undisturbed(first: int) -> None:
    for seed in range(first, first + 30):
        assert_no_finding(play_async, generate(Random(seed)))


@pytest.mark.gate
@pytest.mark.parametrize(
    "seed", [356, 680, 707, 834, 1601, 3440, 3550, 7290, 7295, 7719, 9329, 10879, 13286, 19611, 19918]
)
def test_earlier_finding_stays_fixed(seed: int) -> None:
    assert_no_finding(play_async, generate(Random(seed)))


@pytest.mark.gate
def test_sync_handlers_end_as_undisturbed() -> None:
    for seed in range(150, 250):
        case = generate(Random(seed))
        if not has_tasks(case):  # Threads wait in real time, so they run in the simulation lane.
            assert_no_finding(play_sync, case)


@pytest.mark.parametrize("first", range(0, 60, 15))
@pytest.mark.gate
def test_agent_loops_end_as_undisturbed(first: int) -> None:
    for seed in range(first, first + 15):
        case = generate(Random(seed), with_loops=True)
        assert_no_finding(play_async, case)
        if not has_tasks(case):
            assert_no_finding(play_sync, case)


@pytest.mark.gate
@pytest.mark.parametrize("seed", [156, 178, 214, 217, 371, 385, 397, 533, 681, 1513, 1577])
def test_earlier_finding_in_loops_stays_fixed(seed: int) -> None:
    assert_no_finding(play_async, generate(Random(seed), with_loops=True))


@pytest.mark.parametrize("with_loops", [False, True])
@pytest.mark.gate
def test_handed_over_handlers_end_as_undisturbed(with_loops: bool) -> None:
    for seed in range(25):
        case = generate(Random(seed), with_loops=with_loops, with_hand_overs=True)
        assert_no_finding(play_async, case)
        if not has_tasks(case):
            assert_no_finding(play_sync, case)


def test_sub_agent_finds_its_turns_beside_parallel_tools() -> None:
    assert_no_finding(play_async, generate(Random(566), with_loops=True, with_hand_overs=True))


@pytest.mark.gate
def test_seed_repeats_its_history() -> None:
    for seed in range(10):
        assert play_async(generate(Random(seed))) == play_async(generate(Random(seed)))


@pytest.mark.parametrize("play", [play_async, play_sync])
def test_no_fallback_follows_a_held_turn(play: Play) -> None:
    """The replay reaches every earlier effect after the hold, so the recorded path alone would stop nothing."""
    loop = Fallback((Agent(1, (Turn(2, faults=("unstorable",)),)),), catches_all=True)
    events = play(Case((loop, Effect(3), Effect(4, faults=("reject",), takes_value=True))))
    hold = next(each for each in events if each.kind == "accepted")
    assert [each.site for each in events[: events.index(hold)] if each.kind == "received"] == ["3"]
