"""The profile ``final-answers`` reaches the situations without which a clean run would prove nothing."""

from __future__ import annotations

import pytest

from chaos.sim.simulation import simulate
from chaos.tries.cases import CASES


@pytest.mark.sim
def test_each_case_gets_late_tries() -> None:
    wanted = {"late try after an election", "late try at a restarted voter"}
    wanted.update(f"{what}: {case}" for what in ("late try", "late tries see an effect") for case in CASES)
    for seed in range(10, 30):
        outcome = simulate("final-answers", seed)
        assert not outcome.violations, f"seed {seed}"
        wanted -= set(outcome.reached)
        if not wanted:
            return
    pytest.fail(f"never reached: {sorted(wanted)}")
