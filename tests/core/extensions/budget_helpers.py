"""A command that sets a budget."""

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.kernel.costs import MICROS, Unit
from tests.core.job_world import WHO


def budget(name, dollars=1, tenant="t", **spec):
    caps = (Cap(Unit.USD_MICROS, Window.HOUR, dollars * MICROS),)
    return c.SetBudget(tenant=tenant, name=name, spec=BudgetSpec(caps=caps, **spec), **WHO)
