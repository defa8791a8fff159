"""The profile ``checkpoints`` reaches the risky writes, and its checker catches each mutant."""

from __future__ import annotations

import pytest

from chaos.sim import hunt
from chaos.sim.mutants import MUTANTS
from chaos.sim.simulation import simulate

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if "checkpoints" in mutant.profiles])
def test_checkpoint_mutant_is_caught(name: str) -> None:
    assert hunt.hunt(name).kind in MUTANTS[name].breaks


def test_pollers_reach_late_and_stale_writes() -> None:
    missing = {"checkpoint delivered", "checkpoint retired", "term reported as expired"}
    missing |= {f"checkpoint rejected: {why}" for why in ("CHECKPOINT_SUPERSEDED", "TOKEN_STALE", "ELECTION_NOT_FOUND")}
    for seed in range(30):
        outcome = simulate("checkpoints", seed)
        assert not outcome.violations
        missing -= outcome.reached.keys()
        if not missing:
            return
    pytest.fail(f"no seed reaches: {sorted(missing)}")
