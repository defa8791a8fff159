"""The profile ``late-tries``."""

from __future__ import annotations

import pytest

from chaos.sim import hunt
from chaos.sim.simulation import simulate

pytestmark = pytest.mark.sim


def test_late_try_mutant_is_caught() -> None:
    assert hunt.hunt("let-a-late-try-undo").kind == "grant-undone"


def test_late_tries_undo_no_grant() -> None:
    outcomes = [simulate("late-tries", seed) for seed in range(3)]
    assert not [violation for each in outcomes for violation in each.violations]
    for route in ("unary", "stream"):
        assert any(f"late try after a grant: {route}" in each.reached for each in outcomes)
