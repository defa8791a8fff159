from __future__ import annotations

from random import Random

import pytest

from chaos.handlers.command import check, main
from chaos.handlers.generator import generate
from chaos.handlers.in_memory import play_async
from chaos.handlers.mutants import MUTANTS
from tests.chaos.handlers.assertions import CAUGHT

pytestmark = pytest.mark.gate

SEEDS = 2_000
# The search starts at a seed that has caught the mutant before, which only saves time.
FIRST_SEEDS = {
    "forget-caught-errors": 853,
    "replay-in-any-order": 28,
    "number-identical-steps-by-arrival": 595,
    "let-keys-excuse-lost-steps": 109,
    "forget-decisions-about-other-arguments": 111,
    "approve-without-self": 167,
    "restore-no-state": 1,
    "let-changed-prompt-take-any-loop": 1222,
}
NEED_LOOPS = ("restore-no-state", "let-changed-prompt-take-any-loop")


def find_seed(mutant: str) -> int | None:
    """Return a seed that violates the property only with the mutant."""
    for seed in range(FIRST_SEEDS[mutant], SEEDS):
        case = generate(Random(seed), with_loops=mutant in NEED_LOOPS)
        with MUTANTS[mutant]():
            verdict = check(play_async, case).verdict
        if verdict.kind == "violation" and check(play_async, case).verdict.kind in ("right", "precaution"):
            return seed
    return None


@pytest.mark.parametrize("mutant", [each for each in MUTANTS if each not in CAUGHT])
def test_removed_rule_causes_a_violation(mutant: str) -> None:
    assert find_seed(mutant) is not None


def test_violation_shrinks_to_a_few_lines(capsys: pytest.CaptureFixture[str]) -> None:
    mutant = "forget-caught-errors"
    arguments = ["--form", "async", "--seeds", str(find_seed(mutant))]
    assert main([*arguments, "--mutant", mutant]) == 1
    example = capsys.readouterr().out.partition(" ".join(arguments))[2]
    assert "except as v:" in example
    assert len(example.splitlines()) <= 15
