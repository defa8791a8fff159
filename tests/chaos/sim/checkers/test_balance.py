"""The profile ``families`` disturbs rebalances in each way, and its checkers catch each mutant."""

from __future__ import annotations

import pytest

from chaos.sim import hunt
from chaos.sim.mutants import MUTANTS
from chaos.sim.simulation import simulate

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if "families" in mutant.profiles])
def test_family_mutant_is_caught(name: str) -> None:
    assert hunt.hunt(name).kind in MUTANTS[name].breaks


def test_offers_end_in_every_way() -> None:
    missing = {"offer during the faults", "offer after the faults", "offer dropped", "vacancy judged"}
    missing |= {f"offer ended: {cause}" for cause in ("released", "operator", "session_closed", "session_expired")}
    missing |= {"accepted CancelWaits", "checkpoint delivered", "checkpoint rejected: CHECKPOINTS_FULL"}
    for seed in range(30):
        outcome = simulate("families", seed)
        assert not outcome.violations
        missing -= outcome.reached.keys()
        if not missing:
            return
    pytest.fail(f"no seed reaches: {sorted(missing)}")
