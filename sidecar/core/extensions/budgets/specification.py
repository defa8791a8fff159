"""The definition of a budget. These structs are written to the log and to snapshots."""

from __future__ import annotations

from enum import IntEnum, unique
from typing import Annotated

import msgspec

from sidecar.core.kernel.costs import NOTHING, Cost, Unit
from sidecar.core.kernel.levels import Feature, Since


@unique
class Window(IntEnum):
    HOUR = 1
    DAY = 2
    MONTH = 3


@unique
class WhenSpent(IntEnum):
    """The policy for a job whose budget is exhausted.

    If several of the job's budgets are exhausted, the policy with the lowest number applies.
    """

    SKIP = 1
    WAIT = 2
    ASK = 3


class Cap(msgspec.Struct, frozen=True, array_like=True):
    unit: Unit
    window: Window
    amount: int


class BudgetSpec(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    caps: tuple[Cap, ...]
    zone: str = "UTC"
    parent: str = ""
    all_jobs: bool = False
    when_spent: WhenSpent = WhenSpent.WAIT
    default_estimate: Cost = NOTHING
    owner: str = ""
    runbook_url: str = ""
    # The webhook URL or job that is asked to approve overspending.
    notify: Annotated[str, Since(Feature.STRICT_APPROVALS)] = ""
