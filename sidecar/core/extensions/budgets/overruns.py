"""Overruns: the amounts that tenants have spent from a fleet budget beyond their own caps.

Rules
  * A cost is an overrun if no run had reserved it, and a budget of the tenant that covers the run could not hold it. A
    reserved amount was admitted by the fleet budget, so it counts for everybody. That includes the allowance of a lost
    run, and an amount that an approver has allowed.
  * If the tenant caps only one unit, the same fraction of the other unit is an overrun too.
  * An overrun counts as spent, but only against its own tenant. It stays until the fleet budget's window ends, even if
    the tenant's own window ends earlier or its cap is raised. So a tenant cannot overrun anew in each of its windows.
  * Lowering the cost of any of the tenant's runs lowers its overrun first.
"""

from __future__ import annotations

from collections.abc import Mapping

from sidecar.core.kernel.costs import NOTHING, Cost, Unit

# Each tenant's overrun in one budget window, sorted by tenant.
Overruns = tuple[tuple[str, Cost], ...]


def overrun_in(amount: Cost, reserved: Cost, left: Mapping[Unit, int]) -> Cost:
    """Return the part of ``amount`` that is neither ``reserved`` nor within the tenant's own caps.

    ``left`` has the amount that these caps have left, for each capped unit.
    """
    over = {}
    for unit, most in left.items():
        # A reserved amount is never an overrun, even if the tenant's own cap cannot hold it.
        admitted = max(most, reserved.of(unit))
        over[unit] = max(0, amount.of(unit) - admitted)

    usd_micros = _overrun_in_unit(Unit.USD_MICROS, amount, over)
    tokens = _overrun_in_unit(Unit.TOKENS, amount, over)
    return Cost(usd_micros, tokens).at_most(amount - reserved)


def _overrun_in_unit(unit: Unit, amount: Cost, capped_overruns: Mapping[Unit, int]) -> int:
    if unit in capped_overruns:
        return capped_overruns[unit]
    # The tenant does not cap this unit, so it follows the capped one. For example, if a third of the money is an
    # overrun, a third of the model tokens is too.
    largest = 0
    for capped_unit, overrun in capped_overruns.items():
        if overrun:
            largest = max(largest, amount.of(unit) * overrun // amount.of(capped_unit))
    return largest


def total(overruns: Overruns) -> Cost:
    return sum((amount for _, amount in overruns), NOTHING)


def of_tenant(overruns: Overruns, tenant: str) -> Cost:
    return dict(overruns).get(tenant, NOTHING)


def with_amount(overruns: Overruns, tenant: str, amount: Cost) -> Overruns:
    """Return the overruns with the tenant's set to ``amount``. A tenant without an overrun has no entry."""
    amounts = dict(overruns)
    amounts[tenant] = amount
    return tuple((name, each) for name, each in sorted(amounts.items()) if each)


def merged(overruns: Overruns, others: Overruns) -> Overruns:
    for tenant, amount in others:
        overruns = with_amount(overruns, tenant, of_tenant(overruns, tenant) + amount)
    return overruns
