from __future__ import annotations

import pytest

from chaos.handlers.command import Variant, check, main
from chaos.handlers.in_memory import play_async
from chaos.handlers.mutants import MUTANTS
from tests.chaos.handlers.assertions import CAUGHT

pytestmark = pytest.mark.gate

PLAIN, LOOPS, INPUTS = Variant(), Variant(loops=True), Variant(inputs=True)
SEARCHED_MAX = 2_000
# The search starts at a seed that has caught the mutant before, which only saves time.
FIRST_SEEDS = {
    "forget-caught-errors": (PLAIN, 916),
    "replay-in-any-order": (PLAIN, 28),
    "number-identical-steps-by-arrival": (PLAIN, 1109),
    "let-keys-excuse-lost-steps": (INPUTS, 146),
    "forget-decisions-about-other-arguments": (PLAIN, 111),
    "approve-without-self": (PLAIN, 167),
    "restore-no-state": (LOOPS, 12),
    "let-changed-prompt-take-any-loop": (LOOPS, 355),
    "compare-no-inputs": (INPUTS, 1),
    "ignore-captured-data": (INPUTS, 1),
    "ignore-lost-changes": (INPUTS, 1),
    "ignore-unknown-changes-of-tools": (LOOPS, 18),
    "try-first-choice-after-eviction": (INPUTS, 146),
    "start-fallback-of-unknown-outcome": (INPUTS, 2),
    "succeed-with-unknown-outcome": (INPUTS, 59),
    "skip-private-fields": (INPUTS, 135),
    "skip-credentials": (INPUTS, 22),
    "sample-long-lists": (INPUTS, 7),
    "round-floats": (INPUTS, 63),
    "skip-deep-objects": (INPUTS, 29),
    "compare-only-arguments-of-keys": (INPUTS, 1),
}


def find_seed(mutant: str) -> int | None:
    """Return a seed that violates the property only with the mutant."""
    variant, first = FIRST_SEEDS[mutant]
    for seed in range(first, first + SEARCHED_MAX):
        with MUTANTS[mutant]():
            verdict = check(play_async, variant.draw(seed)).verdict
        if (
            verdict.kind in ("violation", "wrong success")
            and not check(play_async, variant.draw(seed)).verdict.is_finding
        ):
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
    assert "# collects" in example
    assert len(example.splitlines()) <= 15


def test_wrong_success_fails_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    mutant = "compare-no-inputs"
    assert (
        main(["--form", "async", "--inputs", "--seeds", str(find_seed(mutant)), "--mutant", mutant, "--examples", "0"])
        == 1
    )
    assert "1  wrong success" in capsys.readouterr().out
