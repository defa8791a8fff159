"""Builds API messages for budgets and costs from this node's state.

``opened`` is the state's revision when a cap's current window began.
A run with a later revision counts in the window.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Iterator
from functools import partial

from tenure.v1 import budget_pb2, job_pb2

from sidecar.core.extensions.budgets import overruns
from sidecar.core.extensions.budgets.budgets import Budget, Shortage, Spender
from sidecar.core.extensions.budgets.run_caps import OPTIONS
from sidecar.core.extensions.budgets.run_costs import RunCost
from sidecar.core.extensions.budgets.specification import Cap
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.specification import JobSpec
from sidecar.core.kernel.cost_texts import format_amount
from sidecar.core.kernel.costs import NOTHING, SUM_MAX, UNCAPPED, Cost, Unit
from sidecar.core.kernel.ordering import Key
from sidecar.core.machine import Machine
from sidecar.services.translate.budget_specs import budget_message, cap_message, cost_message
from sidecar.services.translate.unconfirmed_costs import (
    booked_by,
    cause_messages,
    unconfirmed_message,
    unconfirmed_of_job,
    unsettled_message,
)

UNSETTLED_SHOWN_MAX = 20
SPENDERS_SHOWN_MAX = 10
RUNS_SHOWN_PER_CAP = 5
UNCONFIRMED_SHOWN_MAX = 20
# A job gets a warning once this many consecutive runs have reported no cost.
UNREPORTED_MIN = 3
UNIT_NAMES = {Unit.USD_MICROS: "money", Unit.TOKENS: "tokens"}


def keys_after(machine: Machine, tenants: Iterable[str], name: str = "", after: Key = ("", "")) -> Iterator[Key]:
    """Yield the sorted keys of the budgets of the fleet and of the given tenants. Name "" means all names."""
    for tenant in sorted({"", *tenants}):
        if name:
            if (tenant, name) > after and (tenant, name) in machine.budgets.table:
                yield tenant, name
        elif tenant >= after[0]:
            yield from machine.budgets.order.after(tenant, "", after[1] if tenant == after[0] else "")


def budgets(
    machine: Machine, keys: Iterable[Key], tenants: Collection[str], wall_ms: int, *, details: bool = False
) -> list[budget_pb2.Budget]:
    """Return those of the budgets that still exist, with the runs and jobs of the given tenants.

    ``details`` adds the revisions and the most expensive runs.
    """
    unsettled_runs = (run for tenant in tenants for run in machine.run_costs.unsettled.get(tenant, {}).values())
    unsettled_by_budget = _by_budget(unsettled_runs)
    found = []
    for row in machine.budgets.rows(keys):
        current = row.at(wall_ms, machine.revision)  # with the windows that apply at ``wall_ms``
        unsettled = unsettled_by_budget.get(row.key, ())
        budget = _budget(machine, current, tenants, unsettled)
        if details:
            budget.costliest_runs.extend(_costliest_runs(machine, current, tenants, unsettled))
            for each in row.revisions:
                facts = {"actor": each.actor, "reason": each.reason, "wall_ms": each.wall_ms}
                budget.revisions.add(revision=each.revision, spec=budget_message(each.spec), **facts)
        found.append(budget)
    return found


def hide_targets(found: Iterable[budget_pb2.Budget]) -> None:
    """Remove ``notify`` from the budgets, because a tenant must not read the fleet's webhook URLs."""
    for budget in found:
        for spec in (budget.spec, *(each.spec for each in budget.revisions)):
            spec.ClearField("notify")


def add_shortages(found: Iterable[budget_pb2.Budget], shortages: Iterable[Shortage]) -> None:
    """Extend each ``shortfall`` to blocked work that is not in its budget's queue yet, so that a raise covers it."""
    uses = {
        (each.tenant, each.name, int(use.cap.unit), int(use.cap.window)): use for each in found for use in each.uses
    }
    for row, cap, need, reserved in shortages:
        if use := uses.get((*row.key, cap.unit, cap.window)):
            missing = row.account(cap).spent.of(cap.unit) + reserved.of(cap.unit) + need - row.most(cap)
            use.shortfall = min(max(use.shortfall, missing), SUM_MAX)


def _by_budget(runs: Iterable[RunCost]) -> dict[Key, list[RunCost]]:
    found: dict[Key, list[RunCost]] = {}
    for run in runs:
        for key in run.charge.budgets:
            found.setdefault(key, []).append(run)
    return found


def _costliest_runs(
    machine: Machine, row: Budget, tenants: Collection[str], unsettled: Collection[RunCost]
) -> Iterator[budget_pb2.BudgetRun]:
    """Yield the runs that cost the most in each cap's current window. A run appears only once."""
    found: dict[str, RunCost] = {}
    for cap in row.spec.caps:
        opened = row.account(cap).opened
        runs = list(unsettled)
        spenders = [row.tenant] if row.tenant else tenants  # A fleet budget has runs of all tenants.
        for tenant in spenders:
            runs += _costliest_candidates(machine, row, cap, tenant)
        in_window = (run for run in runs if run.revision > opened)
        for run in heapq.nlargest(RUNS_SHOWN_PER_CAP, in_window, key=partial(_spent_in_window, row, cap)):
            if _spent_in_window(row, cap, run):
                found[run.run] = run

    for run in found.values():
        tenant, job = run.occurrence[:2]
        yield budget_pb2.BudgetRun(
            tenant=tenant,
            job=job,
            run_id=run.run,
            spent=cost_message(run.booked.spent),
            in_doubt=unconfirmed_message([run.booked]),
            ended_wall_ms=run.wall_ms,
        )


def _spent_in_window(row: Budget, cap: Cap, run: RunCost) -> int:
    """Return the part of a run's cost that counts toward ``cap`` in the window in which the run ended."""
    return run.held_by(row.key, cap.window).spent.of(cap.unit)


def is_used_up(row: Budget) -> bool:
    """Return whether spending alone has reached a cap. Overruns count only against their own tenants."""
    return not all(map(row.seen_by("").remaining_under, row.spec.caps))


def urgency(machine: Machine, row: Budget) -> tuple[bool, float]:
    """Return a sort key: whether the budget blocks work, and the used fraction of its fullest cap."""
    reserved = machine.budgets.reserved(row.key)
    used = max(1 - row.seen_by("").remaining_under(cap, reserved) / max(1, row.most(cap)) for cap in row.spec.caps)
    return is_used_up(row) or machine.count_budget_waiters(row.key) > 0, used


def _costliest_candidates(machine: Machine, row: Budget, cap: Cap, tenant: str) -> Iterator[RunCost]:
    """Yield the tenant's runs that may be among the costliest of a cap's window, highest total cost first.

    An expensive run may have spent most of its cost in an earlier window. So stop only after RUNS_SHOWN_PER_CAP runs
    whose entire cost is in this window.
    """
    entire_runs = 0
    for run in machine.run_costs.by_cost(row.key, tenant, cap.unit, row.account(cap).opened):
        yield run
        if _spent_in_window(row, cap, run) >= run.booked.spent.of(cap.unit):
            entire_runs += 1
        if entire_runs == RUNS_SHOWN_PER_CAP:
            return


def _budget(machine: Machine, row: Budget, tenants: Collection[str], unsettled: Iterable[RunCost]) -> budget_pb2.Budget:
    """Build a budget's message, with the latest unsettled runs of its current windows, and its top spenders."""
    opened = min(row.account(cap).opened for cap in row.spec.caps)  # the start of the oldest current window
    counted = [each for each in unsettled if each.revision > opened]
    latest_unsettled = heapq.nlargest(UNSETTLED_SHOWN_MAX, counted, key=lambda each: each.revision)
    return budget_pb2.Budget(
        tenant=row.tenant,
        name=row.name,
        spec=budget_message(row.spec),
        uses=[_use(machine, row, cap, tenants) for cap in row.spec.caps],
        source=row.source,
        raised_until_wall_ms=row.raised.until_wall_ms,
        raised_by=row.raised.actor,
        raised_reason=row.raised.reason,
        waiting=machine.count_budget_waiters(row.key),
        skipped_total=row.skipped,
        unsettled=map(unsettled_message, latest_unsettled),
        unsettled_total=len(counted),
        spenders=[_spender(machine, row, each) for each in _top_spenders(machine, row, tenants)],
    )


def _top_spenders(machine: Machine, row: Budget, tenants: Collection[str]) -> list[Spender]:
    """Return the jobs of ``tenants`` that have spent the most in the current window of the budget's first cap."""
    first_cap = row.spec.caps[0]
    if not row.account(first_cap).spent:
        return []
    visible = []
    for spender in machine.budgets.spenders[row.key].values():
        tenant, _ = spender.job
        if tenant in tenants:
            visible.append(spender)
    return heapq.nlargest(SPENDERS_SHOWN_MAX, visible, key=lambda each: each.spent.of(first_cap.unit))


def _spender(machine: Machine, row: Budget, spender: Spender) -> budget_pb2.BudgetSpender:
    """Build a job's spending in the window of the budget's first cap, with its runs' unconfirmed costs."""
    first = row.spec.caps[0]
    tenant, job = spender.job
    costs = []
    for ended in machine.run_costs.unconfirmed_of_job(spender.job):
        if row.key in ended.charge.budgets and ended.revision > row.account(first).opened:
            costs.append(ended.held_by(row.key, first.window))
    for active in machine.runs_of_job(tenant, job):
        if row.key in active.share.budgets:
            costs.append(booked_by(active))
    return budget_pb2.BudgetSpender(
        tenant=tenant, job=job, spent=cost_message(spender.spent), in_doubt=unconfirmed_message(costs)
    )


def _shortfall(machine: Machine, row: Budget, cap: Cap, tenants: Collection[str]) -> int:
    """Return how much the cap must be raised for all waiting occurrences of ``tenants`` to start."""
    needs = [(tenant, need, count) for tenant, need, count in machine.list_budget_needs(row.key) if tenant in tenants]
    needed = sum(need.of(cap.unit) * count for _, need, count in needs)
    if not needed:
        return 0
    waiting_tenants = {tenant for tenant, _, _ in needs}
    # An overrun counts only against its own tenant. The raise must suffice for the tenant with the least left.
    spent = max(row.account(cap).seen_by(tenant).spent.of(cap.unit) for tenant in waiting_tenants)
    missing = spent + machine.budgets.reserved(row.key).of(cap.unit) + needed - row.most(cap)
    return min(max(0, missing), SUM_MAX)


def _use(machine: Machine, row: Budget, cap: Cap, tenants: Collection[str]) -> budget_pb2.BudgetUse:
    """Build the usage of one cap in its current window. Only the overruns of ``tenants`` are listed by name."""
    reserved = machine.budgets.reserved(row.key)
    account = row.account(cap)
    seen = ((amount.of(cap.unit), tenant) for tenant, amount in account.overruns if tenant in tenants)
    return budget_pb2.BudgetUse(
        cap=cap_message(cap),
        raised=row.raised.by.of(cap.unit),
        spent=account.spent.of(cap.unit),
        in_doubt=account.in_doubt.of(cap.unit),
        causes=cause_messages(account.causes) if account.in_doubt.of(cap.unit) else (),
        reserved=reserved.of(cap.unit),
        left=row.seen_by("").remaining_under(cap, reserved),  # without any tenant's overruns
        shortfall=_shortfall(machine, row, cap, tenants),
        overrun=overruns.total(account.overruns).of(cap.unit),
        overruns=[
            budget_pb2.TenantOverrun(tenant=tenant, amount=amount)
            for amount, tenant in heapq.nlargest(SPENDERS_SHOWN_MAX, seen)
            if amount
        ],
        starts_wall_ms=account.start_ms,
        ends_wall_ms=account.end_ms,
    )


def allowance(machine: Machine, keys: Collection[Key], granted: Cost, cap: Cost) -> job_pb2.Share | None:
    """Build the message for a run's allowance, which is the total that the run may spend.

    A unit (money or model tokens) is included if one of the run's budgets, or the job's own ``cap``, limits that unit.
    """
    if not keys and cap == UNCAPPED:
        return None
    units = {each.unit for row in machine.budgets.rows(keys) for each in row.spec.caps}
    units.update(unit for unit in Unit if cap.of(unit) < UNCAPPED.of(unit))
    return job_pb2.Share(
        usd_micros=granted.usd_micros if Unit.USD_MICROS in units else None,
        tokens=granted.tokens if Unit.TOKENS in units else None,
    )


def run_allowance(machine: Machine, run: Run) -> job_pb2.Share | None:
    """Build the message for a run's current allowance. Return None if nothing limits the run or has limited it."""
    message = allowance(machine, run.share.budgets, run.allowance, run.share.cap)
    if message is not None:
        _add_fallback(message, _fallback(machine, run), run)
        message.free = machine.estimates.is_free((run.tenant, run.job))
    budgets_have_changed = run.change.version > 0
    if budgets_have_changed:
        # The holder must learn of the change, even if the change has removed the run's last budget.
        message = message or job_pb2.Share()
        message.MergeFrom(job_pb2.Share(version=run.change.version, reserved=cost_message(run.share.granted)))
    return message


def _add_fallback(message: job_pb2.Share, fallback: Cost, run: Run) -> None:
    if not fallback:
        return
    message.MergeFrom(job_pb2.Share(fallback=cost_message(fallback)))
    if not run.share.granted:
        # Allow 0 of both units. The run must then ask the cluster before its first paid call, whichever unit it needs.
        message.usd_micros = 0
        message.tokens = 0


def _fallback(machine: Machine, run: Run) -> Cost:
    """Return the cost that the run should assume if it cannot tell what it has spent.

    The result covers only the units (money or model tokens) that a budget limits and the run has not reserved.
    """
    if machine.estimates.is_free((run.tenant, run.job)):
        return NOTHING
    return machine.estimates.fallback(run.share.budgets, run.share.granted).at_most(run.share.cap)


def add_unconfirmed(machine: Machine, found: Iterable[budget_pb2.Budget], tenants: Collection[str]) -> None:
    """List in each budget the runs of ``tenants`` that may not know yet that their allowance was withdrawn."""
    by_key = {(budget.tenant, budget.name): budget for budget in found}
    for run in machine.unconfirmed_runs():
        if run.tenant not in tenants:
            continue
        for key in run.share.budgets:
            if budget := by_key.get(key):
                budget.unconfirmed_total += 1
                if len(budget.unconfirmed) < UNCONFIRMED_SHOWN_MAX:
                    budget.unconfirmed.add(tenant=run.tenant, job=run.job, run_id=run.run)


def job_cost(machine: Machine, job: Job) -> job_pb2.JobCost | None:
    """Build a job's cost summary, or return None if it has neither costs nor a budget."""
    key = (job.tenant, job.name)
    active = machine.cost_of_active_runs(job.tenant, job.name)
    if key not in machine.estimates.costs and not active and not machine.budgets.covering(job.tenant, job.spec.budget):
        return None
    known = machine.estimates.history(key)
    estimate = machine.spending.estimate(job)
    return job_pb2.JobCost(
        total=cost_message(known.total + active),
        last=cost_message(known.last),
        in_doubt=unconfirmed_of_job(machine, key),
        estimate=cost_message(estimate.granted),
        unreported=known.unreported,
        budgets=[name for _, name in estimate.budgets],
    )


def missing(budget: str) -> str:
    return f"budget: there is no budget {budget}; the job does not run until that budget exists"


def warnings(machine: Machine, tenant: str, name: str, spec: JobSpec) -> Iterator[str]:
    """Yield warnings about a job whose budget is missing, or whose caps and estimates do not fit its reported costs."""
    if spec.budget and not machine.budgets.keys_for_name(tenant, spec.budget):
        yield missing(spec.budget)
    rows = machine.budgets.rows(machine.budgets.covering(tenant, spec.budget))
    known = machine.estimates.history((tenant, name))
    # The units that are missing from the job's costs, if it has reported any.
    never_reported = [unit for unit in Unit if not known.total.of(unit)] if known.total else []
    for unit, option in OPTIONS.items():
        has_own_cap = getattr(spec, option)
        if has_own_cap and unit in never_reported:
            yield f"{option}: its runs never report {UNIT_NAMES[unit]}, so this cap does not limit them"
    if not rows:
        return

    if spec.free and known.despite_free:
        yield "free: its last run had a cost, so the next one waits if a budget is exhausted; remove free"
    elif not spec.free and known.unreported >= UNREPORTED_MIN:
        charged = machine.estimates.next_run((tenant, name), spec)
        effect = "each was charged its estimate" if charged else "they are not charged"
        yield (
            f"budget: its last {known.unreported} runs reported no cost, so {effect}; "
            "report the cost with run.spend() or run.reserve(), or set free if it has none"
        )

    stated = Cost(spec.estimated_cost_micros, spec.estimated_tokens)
    for row in rows:
        for cap in row.spec.caps:
            most = format_amount(cap.unit, cap.amount)
            what = UNIT_NAMES[cap.unit]
            # The stated estimate matters only until the job has reported costs.
            if not known.recent and stated.of(cap.unit) > cap.amount:
                yield f"budget: its estimate is more than the {most} of {row.name}; lower it, or raise the budget"
            elif cap.unit in never_reported:
                yield f"budget: its runs never report {what}, so they do not count toward the {most} of {row.name}"
