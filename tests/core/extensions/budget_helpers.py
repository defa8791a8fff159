"""A command that sets a budget, and a measure of work that does not depend on the machine's speed."""

import sys

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.kernel.costs import MICROS, Unit
from tests.core.job_world import WHO


def budget(name, dollars=1, tenant="t", **spec):
    caps = (Cap(Unit.USD_MICROS, Window.HOUR, dollars * MICROS),)
    return c.SetBudget(tenant=tenant, name=name, spec=BudgetSpec(caps=caps, **spec), **WHO)


def count_lines(work):
    lines = 0

    def trace(*_):
        nonlocal lines
        lines += 1
        return trace

    before = sys.gettrace()
    sys.settrace(lambda frame, *_: trace if "sidecar/core" in frame.f_code.co_filename else None)
    try:
        work()
    finally:
        sys.settrace(before)
    return lines
