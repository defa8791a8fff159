"""``tenure budget settle --not-billed``: remove the unconfirmed costs of many runs, and keep their confirmed costs.

A run's ``in_doubt`` is its unconfirmed cost. Its ``lost_wall_ms`` is the time at which it ended, or 0 if it is active.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from sidecar.cli.jobs.budget_changes import fetch_budgets
from sidecar.cli.terminal import calls
from sidecar.cli.terminal.batches import Batch, JobRequest
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.job_helpers import format_cost, format_unconfirmed, format_utc
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, budget_pb2, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.kernel.costs import Unit
from sidecar.text.money import format_amount


@dataclass(frozen=True)
class Filters:
    """The runs to settle. The tenant of ``jobs`` is empty for all tenants, and an empty value selects everything."""

    jobs: Selection
    budget: str  # TENANT/NAME
    causes: frozenset[str]
    since_ms: int
    until_ms: int

    def matches(self, run: budget_pb2.UnsettledRun) -> bool:
        if not self.jobs.matches(run.job):
            return False
        if self.budget and self.budget not in run.budgets:
            return False
        if self.causes and self.causes.isdisjoint(_codes(run)):
            return False
        ended_ms = run.lost_wall_ms
        if not ended_ms:
            return True  # Still active: the preview lists it, and ``obstacle`` keeps it from being settled.
        if self.until_ms and ended_ms > self.until_ms:
            return False
        return ended_ms >= self.since_ms

    def obstacle(self, run: budget_pb2.UnsettledRun) -> str:
        """Return why a matching run must be left unchanged, or "" if it can be settled."""
        if not run.lost_wall_ms:
            return "still active. Repeat the command when they have ended"
        # A run has one unconfirmed amount for all its causes. A call with a cause outside --cause may have been billed.
        if self.causes and not _codes(run).issubset(self.causes):
            return "there are other causes too. Add those to --cause, or settle each run with its real total"
        return ""


def parse_causes(text: str) -> frozenset[str]:
    codes = frozenset(each.strip() for each in text.split(",")) if text else frozenset()
    for code in codes:
        if not unconfirmed.is_code(code):
            todo = f"write an HTTP status as http_500, or one of: {', '.join(unconfirmed.CODES)}"
            raise UsageError(f"--cause: {code!r} is not a cause", todo=todo)
    return codes


async def settle_all(
    target: Target, channel: Channel, filters: Filters, actor: str, reason: str, *, dry_run: bool, yes: bool
) -> None:
    """Preview the matching runs, ask for confirmation, and set the cost of each to its confirmed part."""
    listed = await _fetch(target, channel, filters.jobs.tenant)
    runs = sorted(filter(filters.matches, listed.values()), key=lambda run: run.lost_wall_ms)
    # In this batch, an item's ``job`` is the id of a run.
    items = [
        JobRequest(run.run_id, _request(run, actor, reason), unchanged=filters.obstacle(run), note=_describe(run))
        for run in runs
    ]
    batch = Batch(target, channel, filters.jobs, "settle", items, dry_run, noun="run")

    budgets = (await fetch_budgets(target, channel, filters.jobs.tenant)).values()
    selected = (each for each in budgets if filters.budget in ("", f"{each.tenant}/{each.name}"))
    warnings = list(_describe_unlisted(selected, listed.values()))
    batch.preview(*_summarize([listed[item.job] for item in batch.active]))
    batch.confirm(yes=yes)

    if not dry_run:
        # While the user decided, the agent of a lost run may have reported its real cost.
        current = listed if yes else await _fetch(target, channel, filters.jobs.tenant)
        for item in batch.active:
            if current.get(item.job) != listed[item.job]:
                item.unchanged = "their costs have changed since the preview. Repeat the command"
        await batch.send()

    left = sum(bool(item.unchanged) for item in items)
    removed = _total(listed[item.job] for item in batch.active)
    details = [f"{left} left unchanged"] if left else []
    batch.report("settled", *details, *warnings, removed=calls.as_dict(removed), warnings=warnings)


async def _fetch(target: Target, channel: Channel, tenant: str) -> dict[str, budget_pb2.UnsettledRun]:
    runs = await calls.fetch_all(target, budget_pb2.ListUnsettledRunsRequest(tenant=tenant), "runs", channel)
    return {run.run_id: run for run in runs}


def _request(run: budget_pb2.UnsettledRun, actor: str, reason: str) -> budget_pb2.SettleRunRequest:
    exact = budget_pb2.ExactCost(usd_micros=run.reported.usd_micros, tokens=run.reported.tokens)
    return budget_pb2.SettleRunRequest(
        tenant=run.tenant, run_id=run.run_id, exact=exact, actor=actor, reason=reason, request_id=calls.new_request_id()
    )


def _codes(run: budget_pb2.UnsettledRun) -> set[str]:
    return {each.code for each in run.in_doubt.causes} or {unconfirmed.UNKNOWN}


def _describe(run: budget_pb2.UnsettledRun) -> str:
    return f" of {run.tenant}/{run.job}: {format_unconfirmed(run.in_doubt)}"


def _total(runs: Iterable[budget_pb2.UnsettledRun]) -> job_pb2.Cost:
    """Add up the unconfirmed costs of the runs, with their causes. The sums are capped to fit 64-bit fields."""
    costs = [run.in_doubt for run in runs]
    causes = unconfirmed.combine((each.code, each.count) for cost in costs for each in cost.causes)
    return job_pb2.Cost(
        usd_micros=min(sum(each.usd_micros for each in costs), 2**62),
        tokens=min(sum(each.tokens for each in costs), 2**62),
        causes=[job_pb2.CostCause(code=code, count=n, text=unconfirmed.describe_cause(code, n)) for code, n in causes],
    )


def _summarize(runs: Sequence[budget_pb2.UnsettledRun]) -> Iterator[str]:
    if runs:
        first, last = (format_utc(each.lost_wall_ms) for each in (runs[0], runs[-1]))
        yield f"In total, {format_unconfirmed(_total(runs))}. The runs ended from {first} to {last}."
        yield f"Settling removes {format_cost(_total(runs))}. Confirmed costs stay."


def _describe_unlisted(budgets: Iterable[budget_pb2.Budget], runs: Iterable[budget_pb2.UnsettledRun]) -> Iterator[str]:
    """Yield a warning for each cap that holds more unconfirmed cost than the listed runs have."""
    by_budget: dict[str, list[budget_pb2.UnsettledRun]] = {}
    for run in runs:
        for name in run.budgets:
            by_budget.setdefault(name, []).append(run)

    for budget in budgets:
        charged = by_budget.get(f"{budget.tenant}/{budget.name}", ())
        for use in budget.uses:
            total = _total(run for run in charged if _is_in_window(run, use.starts_wall_ms))
            listed_amount = getattr(total, Unit(use.cap.unit).name.lower())
            unlisted_amount = use.in_doubt - listed_amount
            if unlisted_amount > 0:
                yield _format_unlisted_warning(budget, format_amount(use.cap.unit, unlisted_amount))


def _is_in_window(run: budget_pb2.UnsettledRun, window_start_ms: int) -> bool:
    has_ended = run.lost_wall_ms > 0
    return not has_ended or run.lost_wall_ms >= window_start_ms


def _format_unlisted_warning(budget: budget_pb2.Budget, amount: str) -> str:
    is_fleet_budget = not budget.tenant
    if is_fleet_budget:
        cause = "its runs need an operator of all tenants and --all-tenants, or have left the history"
    else:
        cause = "its runs have left the history"
    return (
        f"warning: {amount} stays unconfirmed in budget {budget.name}, because {cause}. "
        "If that blocks work, raise the budget."
    )
