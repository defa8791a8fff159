"""The profiles of sealed rows reach the paths that matter, and catch their mutants."""

from __future__ import annotations

import pytest

from chaos.sim import hunt
from chaos.sim.mutants import MUTANTS
from chaos.sim.simulation import simulate

SITUATIONS = {
    "sealed": {
        "apply waits for a read",
        "apply waits for the writer",
        "backup with rows verified",
        "copy continues for a newer snapshot",
        "copy installed",
        "ended rows purged",
        "key reused after its expiry",
        "killed inside database: after append",
        "listing from the database",
        "log kept for an absent member",
        "lookup from the database",
        "purge waits for a loan",
        "removed rows purged",
        "rows beyond the state discarded",
        "stored key changed by an operator",
        "stored key repeated",
    },
    "sealed-damage": {
        "copy continues from another leader",
        "copy loses a row",
        "damage healed",
        "damaged leader",
        "leftover database deleted",
        "lost row found",
        "scrub passed",
        "start on a database that is marked as damaged",
    },
    "sealed-restore": {"sealed rows restored", "stored key repeated"},
    "sealed-upgrade": {"migration", "lookup from the database"},
}


@pytest.mark.sim
@pytest.mark.parametrize("profile", SITUATIONS)
def test_profile_reaches_its_situations(profile: str) -> None:
    missing = set(SITUATIONS[profile])
    for seed in range(40):  # Any change of the product changes what each seed does.
        outcome = simulate(profile, seed)
        assert outcome.violations == [], f"seed {seed}"
        missing -= outcome.reached.keys()
        if not missing:
            break
    assert not missing


@pytest.mark.sim
@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if mutant.profiles == ("sealed",)])
def test_mutant_of_sealed_rows_is_caught(name: str) -> None:
    assert hunt.hunt(name).kind
