"""Changes of budgets and jobs reach the runs that are already active."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, WhenSpent, Window
from sidecar.core.jobs.specification import Decision, Overlap
from sidecar.core.kernel.costs import NOTHING, Cost, Unit
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.results import Rejected
from sidecar.services.translate.budget_views import run_allowance
from tests.core.job_world import WHO, World


def budget(name="lab", amount=5_000, unit=Unit.TOKENS, tenant="t", **spec):
    spec = BudgetSpec(caps=(Cap(unit, Window.MONTH, amount),), **spec) if amount else None
    return c.SetBudget(tenant=tenant, name=name, spec=spec, offsets=((0, 0),), **WHO)


def tokens(amount):
    return Cost(0, amount)


class Running(World):
    """One active run of a job that is estimated at 100 tokens."""

    def __init__(self, *budgets, level=3, **spec):
        super().__init__(level=level, estimated_tokens=100, **spec)
        for each in budgets:
            self.do(each)
        self.trigger()

    @property
    def run(self):
        return self.machine.run(self.row.run)

    @property
    def notices(self):
        events = self.machine.events_from(self.machine.first_revision(), 1_000)
        return sum(event.kind is Kind.RUN_SHARE_CHANGED for event in events)

    def ask(self, spent=0, needed=0, in_use=None, version=None):
        """Report, and confirm the allowance if ``in_use`` is given."""
        version = 0 if in_use is None else version or self.run.change.version
        amounts = {"spent": tokens(spent), "needed": tokens(needed), "in_use": tokens(in_use or 0)}
        return self.do(c.ExtendAllowance(**self.holder, **amounts, share_version=version))

    def use(self, name="lab", tenant="t"):
        """Return the tokens that are spent and reserved."""
        budgets = self.machine.budgets
        return budgets.table[tenant, name].accounts[-1].spent.tokens, budgets.reserved((tenant, name)).tokens


def test_new_budget_counts_later_costs_and_stops_run():
    world = Running()
    world.ask(spent=52_000)
    world.do(budget(all_jobs=True))
    assert (world.notices, world.run.allowance, world.use()) == (1, tokens(52_000), (0, 100))
    assert not world.ask(spent=53_000, needed=57_000, in_use=53_000).refused_by
    assert world.ask(spent=57_000, needed=58_000, in_use=57_000).refused_by == "lab"
    world.do(c.CompleteRun(**world.holder, spent=tokens(57_000)))
    assert (world.use(), world.row.cost) == ((5_000, 0), tokens(57_000))


RAISE = c.RaiseBudget(tenant="t", name="lab", by=tokens(4_500), for_ms=10_000, **WHO)
WIDE = budget()
NARROW = budget(amount=500)
OTHER = budget("other", 500)
STRICTER = {
    "a lower cap": ([WIDE], lambda world: world.do(NARROW)),
    "a file": ([WIDE], lambda world: world.do(c.ApplyFile(tenant="t", budgets=(NARROW,), **WHO))),
    "a new parent": ([WIDE, OTHER], lambda world: world.do(budget(parent="other"))),
    "all_jobs": ([WIDE, OTHER], lambda world: world.do(budget("other", 500, all_jobs=True))),
    "a fleet budget of the same name": ([WIDE], lambda world: world.do(budget(amount=500, tenant=""))),
    "another budget of the job": ([WIDE, OTHER], lambda world: world.define(budget="other")),
    "a raise that ends": ([NARROW, RAISE], lambda world: world.wait(10_000)),
    "a withdrawn raise": (
        [NARROW, RAISE],
        lambda world: world.do(c.RaiseBudget(tenant="t", name="lab", by=NOTHING, for_ms=1_000, **WHO)),
    ),
}


@pytest.mark.gate
@pytest.mark.parametrize("change", STRICTER)
def test_stricter_budget_withdraws_earlier_allowance(change):
    budgets, make_change = STRICTER[change]
    world = Running(*budgets, budget="lab")
    world.ask(needed=4_000)
    make_change(world)
    assert (world.notices, world.run.allowance, world.run.change.unconfirmed) == (1, NOTHING, True)
    assert world.ask(needed=501, in_use=0).refused_by
    assert world.ask(needed=500, in_use=0).granted == world.run.share.granted == tokens(500)
    assert not world.run.change.unconfirmed


def test_a_rollback_of_the_job_brings_its_budget_back():
    world = Running(budget(amount=50), budget="lab")
    world.define()
    world.ask(spent=10)
    world.do(c.RollbackJob(tenant="t", name="j", to_revision=1, **WHO))
    assert world.ask(spent=10, needed=61, in_use=10).refused_by == "lab"


def test_budget_raise_expiry_schedules_a_deadline():
    world = Running(NARROW, RAISE, budget="lab")
    assert world.machine.next_deadline_ms() == world.now_ms - 1 + RAISE.for_ms


def test_new_cost_unit_leaves_other_allowances_intact():
    world = Running(WIDE, budget="lab")
    world.ask(needed=4_000)
    world.do(budget("money", 1_000, Unit.USD_MICROS, all_jobs=True, default_estimate=Cost(30)))
    share = run_allowance(world.machine, world.run)
    assert (share.HasField("usd_micros"), share.usd_micros, share.tokens) == (True, 0, 4_000)
    assert share.reserved.usd_micros == 30


def test_budget_added_during_run_reserves_at_most_remaining_job_cap():
    world = Running(max_tokens=1_000)
    world.ask(spent=970)
    world.do(budget(all_jobs=True))
    world.leave()
    assert world.use() == (30, 0)


def test_budget_change_does_not_affect_run_whose_allowance_still_fits():
    world = Running(WIDE, budget="lab")
    world.ask(needed=4_000)
    for each in (budget(amount=4_000), budget(amount=9_000, owner="bob"), OTHER, RAISE):
        world.do(each)
    world.define(budget="lab", description="new")
    assert (world.notices, world.run.allowance) == (0, tokens(4_000))


def test_approved_overspend_survives_change_to_another_budget():
    world = Running(budget(amount=50, when_spent=WhenSpent.ASK), budget="lab")
    world.do(c.DecideApproval(tenant="t", approval=world.row.question.approval, decision=Decision.APPROVE, actor="a"))
    world.do(budget("other", all_jobs=True))
    assert world.ask(needed=100, in_use=0).granted == tokens(100)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("confirmation", "charged"),
    [(None, 4_000), ({}, 4_000), ({"in_use": 700, "version": 9}, 4_000), ({"in_use": 700}, 700)],
    ids=["silent", "older client", "another version", "confirmed"],
)
def test_a_lost_run_is_charged_what_it_could_have_spent(confirmation, charged):
    world = Running(WIDE, budget="lab")
    world.ask(needed=4_000)
    world.do(NARROW)
    if confirmation is not None:
        world.ask(spent=200, **confirmation)
        assert world.run.allowance == tokens(200)
    world.leave()
    assert world.use() == (charged, 0)


def test_old_client_is_not_blocked_by_its_own_reservation():
    world = Running(WIDE, budget="lab")
    world.ask(needed=4_000)
    world.do(NARROW)
    assert world.ask(needed=300).granted == world.run.allowance == tokens(300)
    assert world.use() == (0, 4_000)


def test_a_budget_that_is_removed_and_created_again_starts_empty():
    world = Running(budget(all_jobs=True))
    world.ask(spent=1_000, needed=3_000)
    world.do(budget(amount=0))
    assert world.machine.budgets.reserved(("t", "lab")) == NOTHING
    assert not run_allowance(world.machine, world.run).HasField("tokens")
    world.ask(spent=1_500, in_use=1_500)
    world.do(budget(amount=600, all_jobs=True))
    assert (world.notices, world.run.allowance) == (2, tokens(1_500))
    world.do(c.CompleteRun(**world.holder, spent=tokens(1_900)))
    assert world.use() == (400, 0)


def test_budget_removed_from_job_is_still_charged_for_earlier_spending():
    world = Running(NARROW, budget="lab")
    world.ask(needed=500)
    world.define()
    assert not world.ask(spent=450, needed=9_000, in_use=450).refused_by
    world.do(c.CompleteRun(**world.holder, spent=tokens(9_000)))
    assert world.use() == (450, 0)


@pytest.mark.parametrize("deleted", [False, True])
def test_run_keeps_budget_if_job_is_deleted_or_names_missing_one(deleted):
    world = Running(WIDE, budget="lab")
    world.ask(needed=4_000)
    holder = world.holder
    world.delete() if deleted else world.define(budget="typo")
    world.do(NARROW)
    assert world.do(c.ExtendAllowance(**holder, needed=tokens(501), share_version=1)).refused_by == "lab"


def test_new_budget_applies_to_active_run_only_from_level_3():
    world = Running(level=2)
    world.do(budget(all_jobs=True))
    assert (world.notices, world.run.share.budgets) == (0, ())
    world.upgrade()
    assert (world.notices, world.run.share.budgets, world.run.allowance) == (1, (("t", "lab"),), NOTHING)


@dataclass
class Holder:
    """A client whose notifications and replies may be late or lost. It spends all that it reserves."""

    run: str
    confirms: bool
    version: int = 0
    allowed: float = 0
    spent: int = 0

    def receive(self, share):
        if share.version >= self.version:
            self.version = share.version
            self.allowed = share.tokens if share.HasField("tokens") else float("inf")


STEPS = st.one_of(
    st.tuples(st.just("cap"), st.sampled_from(["lab", "other"]), st.sampled_from([0, 300, 1_000, 5_000])),
    st.tuples(st.sampled_from(["spend", "ask", "ask"]), st.integers(0, 2), st.integers(0, 1_500)),
    st.tuples(st.just("receive"), st.integers(0, 2), st.integers(0, 5)),
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(STEPS, min_size=8, max_size=25))
def test_reservations_cover_allowances_and_stay_under_cap(steps):
    world = World(estimated_tokens=100, budget="base", overlap=Overlap.ALLOW, concurrent_max=3)
    world.do(budget("base", 10**6))
    world.do(c.ServeJobs(tenant="t", session=world.session, jobs=("j",), slots=3, plain_keys=True))
    for _ in range(3):
        world.trigger()
    machine = world.machine
    runs = machine.session_runs(world.session)
    holders = [Holder(run.run, confirms=bool(number), allowed=100) for number, run in enumerate(runs)]
    sent = {run.run: [] for run in runs}
    charged = {}

    def report(holder, more):
        row = machine.run(holder.run)
        confirmation = {"share_version": holder.version, "in_use": tokens(holder.spent)} if holder.confirms else {}
        amounts = {"spent": tokens(holder.spent), "needed": tokens(holder.spent + more)}
        for name in charged:
            charged[name] += holder.spent - row.share.spent.tokens
        ask = c.ExtendAllowance(
            tenant="t", session=row.session, run=row.run, token=row.token, **amounts, **confirmation
        )
        assert not isinstance(world.do(ask), Rejected)

    for what, subject, amount in steps:
        if what == "cap":
            world.do(budget(subject, amount, all_jobs=True))
            charged.setdefault(subject, 0) if amount else charged.pop(subject, None)
        elif what == "ask":
            report(holders[subject], amount)
        elif what == "spend":
            holder = holders[subject]
            holder.spent = max(holder.spent, min(holder.spent + amount, holder.allowed))
        elif messages := sent[holders[subject].run]:
            holders[subject].receive(messages[max(0, len(messages) - 1 - amount)])
        rows = [machine.run(holder.run) for holder in holders]
        for holder, row in zip(holders, rows, strict=True):
            sent[row.run].append(run_allowance(machine, row))
            assert max(holder.spent, holder.allowed) <= row.share.granted.tokens
        for name, spent in charged.items():
            row = machine.budgets.table["t", name]
            assert row.accounts[-1].spent.tokens == spent
            assert machine.budgets.reserved(row.key).tokens == sum(each.share.held.tokens for each in rows)
            unspent = sum((each.allowance - each.share.spent).tokens for each in rows)
            assert unspent <= max(0, row.spec.caps[0].amount - spent)
