"""The simulation sends every type of command."""

from __future__ import annotations

from typing import get_args, get_type_hints

import pytest

from chaos.sim.simulation import simulate
from sidecar.core.commands import Request

OTHER_PROFILES = ("restore", "effects", "jobs-limits", "jobs-deploys", "jobs-cancels", "families")


@pytest.mark.sim
def test_every_command_is_sent_and_accepted() -> None:
    missing = {f"accepted {kind.__name__}" for kind in get_args(get_type_hints(Request)["command"])}
    assert len(missing) > 60
    for seed in range(30):  # any change of the core changes what each seed does
        for profile in ("jobs-budgets", OTHER_PROFILES[seed % len(OTHER_PROFILES)]):
            missing -= simulate(profile, seed).reached.keys()
            if not missing:
                return
    pytest.fail(f"no actor gets to: {sorted(missing)}")
