"""Seeded samples of generated handlers with choices that no step records. None depends on real time."""

from __future__ import annotations

import pytest

from chaos.handlers.command import Variant, check
from chaos.handlers.in_memory import play_async
from chaos.handlers.mutants import MUTANTS
from chaos.handlers.trees import Case, Effect, Race, Step
from chaos.handlers.waits import disable_waits
from tests.chaos.handlers.assertions import CAUGHT, assert_guarantee, assert_no_finding

UNRECORDED = Variant(unrecorded=True)


@pytest.mark.gate
def test_no_success_skips_an_effect() -> None:
    for seed in range(20):
        assert_guarantee(UNRECORDED.draw(seed))


@pytest.mark.gate
def test_no_success_depends_on_a_wait() -> None:
    with disable_waits():
        for seed in range(20, 40):
            assert_guarantee(UNRECORDED._replace(no_waits=True).draw(seed))


@pytest.mark.gate
def test_handed_over_loops_keep_the_guarantee() -> None:
    for seed in range(20):
        assert_guarantee(UNRECORDED._replace(loops=True, hand_overs=True).draw(seed))


@pytest.mark.gate
@pytest.mark.parametrize("seed", [47, 80, 130, 162, 171, 234, 323, 961, 978, 1193, 11689522, 940418568])
def test_earlier_finding_stays_fixed(seed: int) -> None:
    assert_guarantee(UNRECORDED.draw(seed))


@pytest.mark.parametrize("cancels", [False, True])
def test_race_is_held_only_without_waits(cancels: bool) -> None:
    race = Race(1, (Step(2),), (Effect(3, keyed=True),), (Effect(4, keyed=True),), cancels=cancels)
    cases = [Case((race,), endings=("kill",), timing=timing) for timing in range(8)]
    assert not any(event.kind == "accepted" for case in cases for event in play_async(case))
    with disable_waits():
        assert any(event.kind == "accepted" for case in cases for event in play_async(case))


@pytest.mark.parametrize("mutant", CAUGHT)
def test_removed_rule_breaks_the_guarantee(mutant: str) -> None:
    seed, reason = CAUGHT[mutant]
    assert_no_finding(play_async, UNRECORDED.draw(seed))
    with MUTANTS[mutant]():
        assert check(play_async, UNRECORDED.draw(seed)).verdict.reason == reason
