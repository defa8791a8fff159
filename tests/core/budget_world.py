"""A state machine with one job under the shared budget "team", for directed tests of costs."""

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.kernel.costs import NOTHING, Cost, Unit
from tests.core.job_world import WHO, World

TEAM = ("t", "team")


class BudgetWorld(World):
    """``caps`` is the daily cap of the budget. A unit with 0 has no cap, and without any there is no budget."""

    def __init__(self, caps=NOTHING, default_estimate=NOTHING, **spec):
        super().__init__(**spec)
        if caps:
            each = tuple(Cap(unit, Window.DAY, caps.of(unit)) for unit in Unit if caps.of(unit))
            budget = BudgetSpec(caps=each, all_jobs=True, default_estimate=default_estimate)
            self.do(c.SetBudget(tenant="t", name="team", spec=budget, offsets=((0, 0),), **WHO))

    @property
    def spent(self) -> Cost:
        return self.machine.budgets.table[TEAM].accounts[Window.DAY - 1].spent

    @property
    def share(self):
        return self.machine.run(self.row.run).share

    def extend(self, needed, spent=NOTHING, wanted=NOTHING):
        return self.do(c.ExtendAllowance(**self.holder, spent=spent, needed=needed, wanted=wanted))

    def succeed(self, spent=None):
        self.do(c.CompleteRun(**self.holder, spent=spent))

    def lose(self):
        self.leave()
        self.session = self.join()
