"""The simulator's linearizability checker accepts correct histories and detects mutants."""

from __future__ import annotations

import pytest

from chaos.sim.mutants import apply_mutant
from chaos.sim.simulation import Part, simulate


@pytest.mark.gate
def test_history_is_linearizable_under_faults() -> None:
    outcome = simulate("stubborn", 2)
    assert not outcome.violations
    assert outcome.reached["answers put into one order"] == 1


@pytest.mark.sim
@pytest.mark.parametrize("name", ["let-two-hold-one-lease", "evict-records-in-progress", "renew-for-too-short"])
def test_linearizability_checker_detects_mutants_without_other_checkers(name: str) -> None:
    part = Part(until=frozenset({"no-order"}))
    with apply_mutant(name):
        found = (each.kind for seed in range(8) for each in simulate("core", seed, part=part).violations)
        assert "no-order" in found
