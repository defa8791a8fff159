"""The figures of a phase that kept the guarantee, with every value close to its limit."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from chaos.live.overload.figures import Calls, Figures, Flood, Leader

CALM = Calls(callers=64, confirmed=500, per_s=100)
EXCESS = Calls(callers=2_400, confirmed=1_300, per_s=81, rejected={"Overloaded (OVERLOADED)": 4_000})
FLOOD = Flood(calm=CALM, excess=EXCESS, cpu=0.7, stored=1_800)
PASSED = Figures(
    phase="triggers",
    load="a flood",
    sessions=20,
    sessions_lost=0,
    runs_expected=16,
    runs_started=16,
    runs_restarted=0,
    leader=Leader(writes=1_000, pause_s=5),
    calm_after_s=15,
    unrest="a relay moved",
    relay_moves=3,
    cpu_before=0.9,
    cpu_after=0.5,
    outage_s=7.5,
    flood=FLOOD,
)


def with_flood(**changes: Any) -> Figures:
    return replace(PASSED, flood=replace(FLOOD, **changes))
