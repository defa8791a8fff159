"""The profiles with sick workers reach each rule that their checker knows."""

import pytest

from chaos.sim.actors.operators import TENANT, Operator
from chaos.sim.checkers.sick_workers import SINGLE
from chaos.sim.simulation import simulate

WANTED = {
    "workers-sick": {
        "dying replica named",
        "failing replica held back: evidence against the handler",
        "failing replica held back: evidence against the replica",
        "failing replica held back: its failures are recent",
        "failing replica named",
        "failing replica released without evidence",
        "failing replica tried again",
        "failing replica tried another handler",
        "stuck replica named",
    },
    "workers-busy": {"failing replica held back: a last retry"},
}


@pytest.mark.sim
@pytest.mark.parametrize("profile", WANTED)
def test_profile_reaches_each_rule(profile: str) -> None:
    reach(profile, set(WANTED[profile]))


@pytest.mark.sim
def test_single_attempts_are_held_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hardly any seed reaches this rule while work is spread over all jobs."""
    monkeypatch.setattr(Operator, "_pick_job", lambda self: (TENANT, SINGLE))
    reach("workers-sick", {"failing replica held back: a single attempt"})


def reach(profile: str, wanted: set[str]) -> None:
    for seed in range(60):  # A change to the core changes what each seed reaches.
        outcome = simulate(profile, seed)
        assert outcome.violations == []
        wanted -= set(outcome.reached)
        if not wanted:
            return
    pytest.fail(f"60 seeds never came to: {wanted}")
