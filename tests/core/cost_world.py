"""A state machine with budgets and several tenants, for directed tests of costs."""

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.costs import MICROS, Cost, Unit
from tests.core.job_world import WHO, World

HOUR_MS = 3_600_000


def usd(dollars, tokens=0):
    return Cost(dollars * MICROS, tokens)


class CostWorld(World):
    """Each tenant has a job ``j`` with an estimate of $1. Runs are claimed by sessions that outlast a window."""

    def __init__(self, level=3, **spec):
        super().__init__(level=level)
        self.leave()
        for tenant in "abc":
            self.job(tenant, **spec)

    def job(self, tenant, **spec):
        spec = {"estimated_cost_micros": MICROS, "timeout_ms": 24 * HOUR_MS, **spec}
        job = JobSpec(owner="a", runbook_url="https://a.example", schedule=Schedule(kind=ScheduleKind.MANUAL), **spec)
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant=tenant, name="j", spec=job),), actor="ann"))

    def budget(self, tenant, amount, window=Window.MONTH, unit=Unit.USD_MICROS, **spec):
        cap = Cap(unit, window, amount * MICROS if unit is Unit.USD_MICROS else amount)
        spec = BudgetSpec(caps=(cap,), **{"all_jobs": True, **spec})
        self.do(c.SetBudget(tenant=tenant, name=tenant or "all", spec=spec, actor="ann"))

    def start(self, tenant="a", trigger=True, job="j"):
        """Start a run and return the fields that identify its holder, or None if the run must wait."""
        session = self.do(c.OpenSession(tenant=tenant, suffix="x", ttl_ms=HOUR_MS)).session
        if trigger:
            self.created = self.do(c.TriggerJob(tenant=tenant, name=job, **WHO))
        claimed = self.do(c.ClaimRun(tenant=tenant, session=session, jobs=(job,)))
        run = self.machine.run(claimed.run)
        return run and {"tenant": tenant, "session": run.session, "run": run.run, "token": run.token}

    def spend(self, cost, tenant="a"):
        holder = self.start(tenant)
        self.do(c.CompleteRun(**holder, spent=cost))
        return holder["run"]

    def lose(self, holder):
        self.do(c.CloseSession(tenant=holder["tenant"], session=holder["session"]))

    def next_hour(self, *holders):
        """Move into the next hour, and keep the sessions of ``holders`` alive."""
        for _ in range(2):
            self.wait(HOUR_MS // 2)
            self.do(c.RenewSessions(sessions=tuple(each["session"] for each in holders)))

    def correct(self, run, dollars=None, tokens=None, tenant="a", by=None):
        micros = None if dollars is None else dollars * MICROS
        return self.do(c.SettleRun(tenant=tenant, run=run, spent=Cost(), usd_micros=micros, tokens=tokens, **WHO), by)

    def account(self, tenant="a", window=Window.MONTH):
        return self.machine.budgets.table[tenant, tenant or "all"].accounts[window - 1]

    def left(self, tenant):
        """Return what the fleet's budget has left for a tenant."""
        return self.machine.budgets.table["", "all"].seen_by(tenant).remaining()

    @property
    def costs(self):
        return self.machine.estimates.history(("a", "j"))

    @property
    def row(self):
        return self.machine.occurrence("a", "j", self.created.due_ms, self.created.sequence)
