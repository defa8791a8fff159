"""The cap on the cost of one occurrence, which a job sets with ``max_cost_micros`` and ``max_tokens``.

Rules
  * All attempts of an occurrence share one cap, so deferrals and retries do not multiply it. That includes a retry by
    command. The unreported allowance of a lost attempt counts too, until its real cost is known.
  * An attempt may spend what the earlier ones have left of the cap. That amount is fixed when the attempt starts, and
    its allowance is never extended beyond it. The cap needs no budget.
  * Waiting cannot help an occurrence that has reached its cap. It fails if an attempt is deferred after the cap denied
    it a larger allowance and still needs more than is left, or if nothing is left for the next attempt. If the last
    attempt was lost, the outcome is unknown instead.
"""

from __future__ import annotations

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.budgets.portions import Booked
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.kernel.cost_texts import format_amount
from sidecar.core.kernel.costs import SUM_MAX, UNCAPPED, Cost, Unit

OPTIONS = {Unit.USD_MICROS: "max_cost_micros", Unit.TOKENS: "max_tokens"}


def cap_of(spec: JobSpec) -> Cost:
    return Cost(spec.max_cost_micros or SUM_MAX, spec.max_tokens or SUM_MAX)


def remaining(spec: JobSpec, row: Occurrence) -> Cost:
    """Return the most that the occurrence's next attempt may spend. A unit without a cap has ``SUM_MAX``."""
    if not (spec.max_cost_micros or spec.max_tokens):
        return UNCAPPED
    left = cap_of(spec) - row.cost - row.lost_allowance
    usd_micros = left.usd_micros if spec.max_cost_micros else SUM_MAX
    tokens = left.tokens if spec.max_tokens else SUM_MAX
    return Cost(usd_micros, tokens)


def exceeded_unit(cap: Cost, needed: Cost) -> Unit | None:
    return next((unit for unit in Unit if needed.of(unit) > cap.of(unit)), None)


def exhausted_unit(spec: JobSpec, row: Occurrence) -> Unit | None:
    """Return a unit in which the occurrence has nothing left of its cap, or None."""
    left = remaining(spec, row)
    if left is UNCAPPED:
        return None
    smallest_cost = Cost(usd_micros=1, tokens=1)
    return exceeded_unit(left, smallest_cost)


def missing_to_start(unit: Unit, spec: JobSpec, row: Occurrence) -> int:
    """Return by how much the occurrence's cost must fall, so that the cap has something left for an attempt."""
    over_cap = row.cost + row.lost_allowance - cap_of(spec)
    return over_cap.of(unit) + 1  # Exactly at the cap, nothing would be left.


def settling_helps(unit: Unit, missing: int, booked: Booked) -> bool:
    """Return whether settling the unconfirmed cost as not billed would free the ``missing`` amount."""
    return bool(booked.causes) and booked.in_doubt.of(unit) >= missing


def describe_refusal(unit: Unit, cap: Cost, needed: Cost, tenant: str, booked: Booked) -> str:
    """Say why an attempt may not spend ``needed``. ``booked`` has the unconfirmed cost of all attempts."""
    most = format_amount(unit, cap.of(unit))
    need = format_amount(unit, needed.of(unit))
    remedy = _remedy(unit, (needed - cap).of(unit), tenant, booked)
    return f"the job's {OPTIONS[unit]} lets this attempt spend {most}, and it needs at least {need}{remedy}"


def describe_exhaustion(unit: Unit, spec: JobSpec, row: Occurrence, booked: Booked) -> str:
    most = format_amount(unit, cap_of(spec).of(unit))
    spent = format_amount(unit, row.cost.of(unit))
    lost = format_amount(unit, row.lost_allowance.of(unit))
    doubt = f", and lost attempts may have spent {lost} more" if row.lost_allowance.of(unit) else ""
    remedy = _remedy(unit, missing_to_start(unit, spec, row), row.tenant, booked)
    return f"the job's {OPTIONS[unit]} is {most}. Earlier attempts have spent {spent}{doubt}{remedy}"


def _remedy(unit: Unit, missing: int, tenant: str, booked: Booked) -> str:
    """Return the end of an error message: settle the unconfirmed cost if that suffices, or else raise the cap."""
    amount = booked.in_doubt.of(unit)
    note = ""
    if amount and booked.causes:
        note = f"; {unconfirmed.describe(format_amount(unit, amount), booked.causes)}"
    if settling_helps(unit, missing, booked):
        return f"{note}. {unconfirmed.advise(tenant, booked.causes)}"
    return f"{note}. Raise {OPTIONS[unit]}, then retry the occurrence"
