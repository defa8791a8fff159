"""The profiles of lost disks, restores and mixed releases reach the situations that they exist for."""

from __future__ import annotations

import pytest

from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import simulate
from sidecar.core.kernel.levels import LEVEL

WANTED = {
    "wipe-twice": {"a disk is lost twice in a row", "empty node admitted as a voter"},
    "restore": {
        "restored again after the cluster has moved on",
        "started empty in a restored cluster",
        "the last reachable copy is lost",
    },
    "effects": {
        "first restore",
        "second restore",
        "accepted: trigger",
        "accepted: backfill",
        "accepted: retry",
        "backfill: forgotten",
        "backfill: restored",
        "backfill of a restored due time confirmed",
        "retried with nothing since the backup",
        "step evicted",
        "step dropped after its effect",
        "step not stored",
        "step paid again after an eviction",
        "changed handler continues work that has effects",
        "changed call settled as done",
        "changed call settled as not done",
        "doubt settled as done",
        "doubt settled as not done",
        "lookup of charge finds it",
        "lookup of file finds nothing",
        "receiver accepts, and the answer is lost",
        "receiver rejects",
        "effect follows its own first try",
        "effect follows another occurrence's first try",
        "client killed inside an effect",
        "client frozen before an effect starts",
    },
    "wrong-disks": {
        "the disk of a running node is copied",
        "the disk of a stopped node is copied",
        "a disk is rolled back",
        "a disk is mounted late",
        "a replaced disk returns",
        "a copy meets its witness",
        "a copy gives up its vote",
        "snapshot received from a peer",
    },
    "lost-bootstrap": {"the bootstrap node of a grown cluster loses its disk"},
    "members-upgrade": {"member, promote: appended", "the level rises while a host runs the old release"},
    "old-data": {
        *(f"data of {release}" for release in PROFILES["old-data"].releases),
        "the old logs differ",
        "the old snapshots differ",
        "a leader fails during the raise",
        "the handshake rejects an old release",
        f"feature level {LEVEL}",
    },
}


@pytest.mark.sim
@pytest.mark.parametrize("profile", WANTED)
def test_fault_profile_reaches_expected_situations(profile: str) -> None:
    missing = set(WANTED[profile])
    for seed in range(60):  # any change to the product reshuffles the seeds, so stop as soon as possible
        outcome = simulate(profile, seed)
        assert outcome.violations == []
        missing -= outcome.reached.keys()
        if not missing:
            return
    pytest.fail(f"60 seeds never reached: {missing}")
