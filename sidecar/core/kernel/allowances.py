"""The amount that a run may spend from its budgets, and its changes."""

from __future__ import annotations

from typing import Annotated

import msgspec

from sidecar.core.kernel.costs import (
    NOTHING,
    UNCAPPED,
    Causes,
    Cost,
)
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key


class Allowance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The amount that a run may spend from its budgets. The amounts are totals, and ``granted`` includes ``spent``."""

    budgets: tuple[Key, ...] = ()
    granted: Cost = NOTHING
    spent: Cost = NOTHING
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    # The most that the job's own cap lets the run spend, and whether it denied the last extension (run_caps.py).
    cap: Annotated[Cost, Since(Feature.RUN_CAPS)] = UNCAPPED
    cap_reached: Annotated[bool, Since(Feature.RUN_CAPS)] = False
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()  # of ``in_doubt``
    # With ``cap_reached``, whether the cap would have sufficed without the occurrence's unconfirmed cost.
    capped_by_unconfirmed: Annotated[bool, Since(Feature.CAP_CAUSES)] = False

    @property
    def held(self) -> Cost:
        """The unspent part of the allowance, which stays reserved in the budgets."""
        return self.granted - self.spent


NO_ALLOWANCE = Allowance()


class AllowanceChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a run's allowance after its budgets have changed (coverage.py)."""

    version: int = 0
    # The total that the holder may spend, while more stays reserved or a budget is leaving the run. Otherwise None.
    allowed: Cost | None = None
    # True if the allowance was withdrawn, and the holder has sent no request since.
    unconfirmed: bool = False
