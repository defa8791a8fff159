"""Budgets in the fake sidecar, as `set_budget` defines them: windows follow UTC, and an occurrence waits for funds."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from tenure.testing._fake.checks import check_job_name, conflict, not_found
from tenure.testing._fake.history import History
from tenure.testing._fake.jobs import FakeJobs
from tenure.testing._fake.lifecycle import Report
from tenure.testing._fake.sessions import Session
from tenure.v1 import budget_pb2, job_pb2

_UNITS = {budget_pb2.BUDGET_UNIT_USD_MICROS: "usd_micros", budget_pb2.BUDGET_UNIT_TOKENS: "tokens"}
RECENT_MAX = 8


@dataclass
class _Budget:
    spec: budget_pb2.BudgetSpec
    charges: list[tuple[int, dict[str, int]]] = field(default_factory=list)  # each ended run's wall time and cost


class FakeBudgets(FakeJobs):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._budgets: dict[tuple[str, str], _Budget] = {}  # by tenant and name
        self._costs: dict[str, list[job_pb2.Cost]] = {}  # of each job's successful runs

    async def _call_set_budget(self, request: budget_pb2.SetBudgetRequest, context: Any) -> Any:
        return self._set_budget(None, 0, request)

    async def _call_list_budgets(self, request: budget_pb2.ListBudgetsRequest, context: Any) -> Any:
        return self._list_budgets(None, 0, request)

    def _set_budget(self, session: object, number: int, request: budget_pb2.SetBudgetRequest) -> Any:
        name = request.name
        key = (request.tenant, name)
        check_job_name(name)
        if request.HasField("spec"):
            self._budgets.setdefault(key, _Budget(request.spec)).spec = request.spec
            self._dispatch()
        elif key not in self._budgets:
            raise not_found("BUDGET_NOT_FOUND", f"there is no budget {name}")
        elif any(spec.budget == name and self._is_visible(key[0], "job", job) for job, spec in self.jobs.items()):
            raise conflict("BUDGET_IN_USE", f"a job names budget {name}: change or remove the job first", budget=name)
        else:
            del self._budgets[key]
        return budget_pb2.SetBudgetResponse()

    def _list_budgets(self, session: object, number: int, request: budget_pb2.ListBudgetsRequest) -> Any:
        response = budget_pb2.ListBudgetsResponse()
        for (tenant, name), budget in self._budgets.items():
            if tenant == request.tenant and request.name in ("", name):
                response.budgets.add(tenant=tenant, name=name, spec=budget.spec, uses=self._uses(budget).values())
        return response

    def _budget_of(self, history: History) -> _Budget | None:
        return self._budgets.get((history.run.tenant, history.cap.shared_budget))

    def _uses(self, budget: _Budget, without: History | None = None) -> dict[str, budget_pb2.BudgetUse]:
        """Return the use of each unit's cap. The reservation of ``without`` is not deducted."""
        active = [each for each in self._histories.values() if each is not without and self._budget_of(each) is budget]
        uses = {}
        for cap in budget.spec.caps:
            unit = _UNITS[cap.unit]
            start_ms, end_ms = _window_ms(cap.window, self.wall_ms())
            spent = sum(cost[unit] for at_ms, cost in budget.charges if at_ms >= start_ms)
            left = cap.amount - spent - sum(each.cap.current[unit] for each in active)
            uses[unit] = budget_pb2.BudgetUse(cap=cap, spent=spent, left=max(left, 0), ends_wall_ms=end_ms)
        return uses

    def _reserve_funds(self, history: History) -> bool:
        spec = history.spec
        history.cap.shared_budget = spec.budget
        history.cap.budget = {}
        budget = self._budget_of(history)
        if budget is None:
            return not spec.budget
        recent = self._costs.get(history.run.job, [])[-RECENT_MAX:]
        stated = {"usd_micros": spec.estimated_cost_micros, "tokens": spec.estimated_tokens}
        amounts: dict[str, Any] = {}
        for unit, use in self._uses(budget).items():
            estimate = stated[unit] or use.cap.amount // 100
            if recent:
                estimate = min(sum(getattr(each, unit) for each in recent) // len(recent), use.cap.amount)
            needed = getattr(history.attempts[-1].failure.needed, unit) if history.attempts else 0
            amount = needed if spec.free else max(estimate, needed, 1)
            amounts[unit] = min(amount, history.cap.left.get(unit, amount))
            if amounts[unit] > use.left:
                return False
        history.cap.budget = amounts
        history.cap.count(job_pb2.Cost(**amounts))
        return True

    def _extend_share(self, session: Session, number: int, request: budget_pb2.ExtendShareRequest) -> Any:
        history = self._histories.get(request.run_id)
        if history is not None and (budget := self._budget_of(history)):
            history.cap.budget = {unit: use.left for unit, use in self._uses(budget, without=history).items()}
        return super()._extend_share(session, number, request)

    def _end_run(self, run: job_pb2.Run, report: Report | None) -> None:
        history = self._histories.get(run.run_id)
        if history is not None and (budget := self._budget_of(history)):
            if report is not None and report.HasField("spent"):
                history.cap.count(report.spent, final=True)
                if isinstance(report, job_pb2.CompleteRunRequest):
                    self._costs.setdefault(run.job, []).append(report.spent)
            elif report is not None and _is_free_without_cost(history, report):
                history.cap.count(job_pb2.Cost(), final=True)
            budget.charges.append((self.wall_ms(), dict(history.cap.current)))
        super()._end_run(run, report)

    def advance(self, milliseconds: int) -> None:
        super().advance(milliseconds)
        self._dispatch()  # A new window may have begun.


def _is_free_without_cost(history: History, report: Report) -> bool:
    """Return whether the run has only asked for an approval, or replayed what an earlier attempt has paid for."""
    earlier = (each.report for each in history.attempts if each.report is not None)
    return bool(getattr(report, "actions", ())) or any(each.HasField("spent") for each in earlier)


def _window_ms(window: int, wall_ms: int) -> tuple[int, int]:
    start = datetime.fromtimestamp(wall_ms // 1000, UTC).replace(minute=0, second=0)
    end = start + timedelta(hours=1)
    if window == budget_pb2.BUDGET_WINDOW_DAY:
        start = start.replace(hour=0)
        end = start + timedelta(days=1)
    elif window == budget_pb2.BUDGET_WINDOW_MONTH:
        start = start.replace(day=1, hour=0)
        end = (start + timedelta(days=31)).replace(day=1)
    return int(start.timestamp()) * 1000, int(end.timestamp()) * 1000
