"""The commands for budgets and the costs of runs."""

from __future__ import annotations

from itertools import pairwise
from typing import Annotated, Self

from msgspec.structs import replace

from sidecar.core.extensions.budgets import windows
from sidecar.core.extensions.budgets.specification import BudgetSpec
from sidecar.core.extensions.budgets.windows import UTC, Offsets
from sidecar.core.jobs.runs.commands import HolderCommand
from sidecar.core.kernel import field_bounds as bounds
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.cost_texts import costs_problem
from sidecar.core.kernel.costs import NOTHING, Causes, Cost
from sidecar.core.kernel.field_bounds import Actor, Bound, Name, ReasonText, SessionId, Tenant
from sidecar.core.kernel.levels import Feature, Since


class SetBudget(Command, frozen=True, tag=93):
    """Create or change a budget, or remove it if ``spec`` is None."""

    LEVEL = Feature.BUDGETS
    REQUIRED = ("name", "actor")

    tenant: Tenant
    name: Name
    spec: BudgetSpec | None
    actor: Actor
    reason: ReasonText = ""
    source: Name = ""
    # The UTC offsets of the budget's time zone, as computed by the proposing sidecar. A retry may have other offsets
    # and still counts as the same request.
    offsets: Offsets = UTC

    def normalized(self) -> Self:
        return replace(self, offsets=())

    def problem(self) -> str | None:
        spec = self.spec
        if spec is None:
            return None
        distinct_caps = dict.fromkeys((cap.unit, cap.window) for cap in spec.caps)
        if not spec.caps or len(distinct_caps) < len(spec.caps):
            return "caps must be at least one, and at most one for each unit and window"
        if problem := _offsets_problem(self.offsets):
            return problem

        texts = tuple((name, 0, bounds.URL_BYTES_MAX) for name in ("zone", "parent", "owner", "runbook_url", "notify"))
        amounts = (Cost(cap.amount) for cap in spec.caps)
        return bounds.texts_problem(spec, "", texts) or costs_problem(spec.default_estimate, *amounts)


class RaiseBudget(Command, frozen=True, tag=94):
    LEVEL = Feature.BUDGETS
    REQUIRED = ("name", "actor", "reason")

    tenant: Tenant
    name: Name
    by: Cost
    for_ms: Annotated[int, Bound(bounds.RAISE_MIN_MS, bounds.RAISE_MAX_MS)]
    actor: Actor
    reason: ReasonText

    def problem(self) -> str | None:
        return costs_problem(self.by)


class ExtendAllowance(HolderCommand, frozen=True, tag=95):
    """Report a run's spending and request a larger budget allowance.

    All amounts are totals for the run, not increments.
    """

    LEVEL = Feature.BUDGETS

    spent: Cost = NOTHING
    needed: Cost = NOTHING
    wanted: Cost = NOTHING
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    # The version of the allowance that the holder obeys, and its spending plus its open reservations (coverage.py).
    share_version: Annotated[int, Bound(0, bounds.COUNT_MAX), Since(Feature.LIVE_BUDGETS)] = 0
    in_use: Annotated[Cost, Since(Feature.LIVE_BUDGETS)] = NOTHING
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()

    def problem(self) -> str | None:
        return costs_problem(self.spent, self.needed, self.wanted, self.in_use, self.in_doubt, causes=self.causes)


class SettleRun(Command, frozen=True, tag=96):
    """Report the actual cost of an ended run. ``session`` is empty if an operator reports it."""

    LEVEL = Feature.BUDGETS

    tenant: Tenant
    run: Name
    spent: Cost
    session: SessionId = ""
    actor: Actor = ""
    reason: ReasonText = ""
    # The part of ``spent`` that may not have been billed.
    in_doubt: Annotated[Cost, Since(Feature.COST_LEDGER)] = NOTHING
    # An operator's exact totals, which replace ``spent`` if either is set. None leaves that unit unchanged.
    usd_micros: Annotated[int | None, Since(Feature.COST_LEDGER)] = None
    tokens: Annotated[int | None, Since(Feature.COST_LEDGER)] = None
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()

    def problem(self) -> str | None:
        is_from_agent = bool(self.session)
        has_exact_totals = self.usd_micros is not None or self.tokens is not None
        if is_from_agent and has_exact_totals:
            return "only an operator can set exact totals"
        exact = Cost(self.usd_micros or 0, self.tokens or 0)
        if problem := costs_problem(self.spent, self.in_doubt, exact, causes=self.causes):
            return problem
        return bounds.operator_problem(self.session, self.actor, self.reason)


def _offsets_problem(offsets: Offsets) -> str | None:
    # Each offset is a pair: the UTC time from which it applies, and how far the budget's zone is ahead of UTC.
    has_valid_count = 1 <= len(offsets) <= windows.OFFSETS_MAX
    is_ascending = all(from_ms < next_ms for (from_ms, _), (next_ms, _) in pairwise(offsets))
    if not has_valid_count or not is_ascending:
        return f"offsets must be 1 to {windows.OFFSETS_MAX}, in order"
    for from_ms, ahead_ms in offsets:
        has_valid_start = 0 <= from_ms <= bounds.WALL_MAX_MS
        if not has_valid_start or abs(ahead_ms) >= windows.DAY_MS:
            return "each offset must be less than a day"
    return None
