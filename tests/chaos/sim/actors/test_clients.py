"""The real client in the simulator: its runs come to where its bugs live."""

from __future__ import annotations

import pytest

from chaos.sim.simulation import simulate

pytestmark = pytest.mark.sim


SITUATIONS = {
    "client": [
        "client cut off",
        "client killed",
        "client stopped for a while",
        "client's connections forgotten",
        "client's connections reset",
        "client's event loop blocked",
        "lease held by a client",
        "run begun by a client",
    ],
    "client-busy": ["client's handler blocks", "client's handler leaves a task running"],
    "client-freeze": [
        "client frozen after a keepalive",
        "client frozen before a handler starts",
        "client frozen before it reads a run",
        "client frozen before it reads an attach with a run",
        "lease lost by a client",
        "lost run observed at a client",
    ],
    "forwarders": [
        "forwarder closed the agent's side",
        "forwarder closed the sidecar's side",
        "forwarder frozen",
        "forwarder killed",
        "forwarder restarted at once",
        "lease held by a client",
    ],
    "relays": [
        "lease held by a client",
        "relay frozen",
        "relay killed",
        "relay moved to another voter",
        "relay partitioned",
        "relay stopped gracefully",
        "run begun by a client",
        "voter stopped gracefully",
    ],
    "relays-split": ["lease held by a client", "relay's voter replaced by a second cluster"],
}


@pytest.mark.parametrize("profile", list(SITUATIONS))
def test_real_clients_survive_each_fault_of_their_profile(profile: str) -> None:
    wanted = SITUATIONS[profile]
    for seed in range(20):  # any change of the core changes what a seed comes to
        outcome = simulate(profile, seed)
        assert not outcome.violations, (seed, outcome.violations)
        wanted = [what for what in wanted if what not in outcome.reached]
        if not wanted:
            break
    assert wanted == []
