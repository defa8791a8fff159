"""The portions of a run's cost that each budget window holds.

Rules
  * A window holds only part of a run's cost if the run was active when the window began, or when the budget started to
    cover it. Portions are counted as the run is charged, so that a correction frees no more than a window holds.
  * A correction first removes the unconfirmed cost. Below that, a window keeps its portion up to the corrected total,
    because nobody knows which of the run's reports was wrong.
  * An increase counts in the windows in which the run ended.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Annotated

import msgspec

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.kernel.costs import NOTHING, Causes, Cost
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Table


class Booked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    spent: Cost = NOTHING
    in_doubt: Cost = NOTHING  # the unconfirmed part of ``spent``
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()

    @property
    def certain(self) -> Cost:
        return self.spent - self.in_doubt


def total(costs: Iterable[Booked]) -> Booked:
    spent = NOTHING
    in_doubt = NOTHING
    causes = list[tuple[str, int]]()
    for each in costs:
        spent = spent + each.spent
        in_doubt = in_doubt + each.in_doubt
        causes += each.causes
    return Booked(spent, in_doubt, unconfirmed.combine(causes) if causes else ())


class Portion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    budget: Key
    window: Window
    booked: Booked


PORTIONS = Table(32, list[tuple[str, Portion]], since=Feature.COST_LEDGER, in_full_from=Feature.COST_CAUSES)


class Portions:
    """The amounts that active runs have been charged in the current windows of their budgets."""

    def __init__(self, rows: Iterable[tuple[str, Portion]]) -> None:
        self._of_run: dict[str, dict[tuple[Key, Window], Booked]] = {}
        for run, row in rows:
            self._of_run.setdefault(run, {})[row.budget, row.window] = row.booked

    def rows(self) -> list[tuple[str, Portion]]:
        rows = []
        for run, portions in self._of_run.items():
            for (budget, window), booked in portions.items():
                rows.append((run, Portion(budget, window, booked)))
        return rows

    def add(self, run: str, budget: Key, booked: Booked) -> None:
        portions = self._of_run.setdefault(run, {})
        for window in Window:
            old = portions.get((budget, window))
            portions[budget, window] = booked if old is None else total((old, booked))

    def close(self, ended: Container[tuple[Key, Window]]) -> None:
        """Drop the portions of the windows that have ended."""
        for run, portions in list(self._of_run.items()):
            for window in [each for each in portions if each in ended]:
                del portions[window]
            if not portions:
                del self._of_run[run]

    def take(self, run: str) -> dict[tuple[Key, Window], Booked]:
        """Remove and return the portions of a run that has ended."""
        return self._of_run.pop(run, {})


def corrected_portion(portion: Booked, original: Booked, current: Booked) -> Booked:
    """Return what a window holds of a run whose cost was corrected from ``original`` to ``current``.

    ``portion`` is the window's part of ``original``. The result does not depend on earlier corrections, so a mistaken
    correction can be undone exactly.
    """
    # The corrected total covers the certain cost first, then the unconfirmed cost. Any rest is an increase.
    kept_certain = portion.certain.at_most(current.spent)
    left_for_unconfirmed = current.spent - original.certain
    kept_unconfirmed = portion.in_doubt.at_most(left_for_unconfirmed)
    increase = current.spent - original.spent  # Like every difference of costs, it is never negative.
    spent = kept_certain + kept_unconfirmed + increase

    # The cost that is still unconfirmed is attributed to the other windows first.
    doubt_elsewhere = original.in_doubt - portion.in_doubt
    in_doubt = (current.in_doubt - doubt_elsewhere).at_most(spent)
    if not in_doubt:
        return Booked(spent, in_doubt)

    # The window keeps its own causes, unless the correction has stated others.
    keeps_causes = bool(portion.causes) and current.causes == original.causes
    return Booked(spent, in_doubt, portion.causes if keeps_causes else current.causes)
