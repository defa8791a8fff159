"""The checker for budgets and approvals.

It keeps its own accounts, using only commands and events, and compares them with the state machine after each log
entry. It covers both units (money and model tokens), all time windows and all parent budgets. It assumes that only a
job's own budget, never a parent, triggers an approval request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from chaos.sim.checkers.repeats import Repeats
from chaos.sim.world.invariants import Checkers
from sidecar.core import commands as c
from sidecar.core import results
from sidecar.core.costs import NOTHING, BudgetSpec, Cost, Unit, Window
from sidecar.core.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.core.specification import Decision, Delivery, JobSpec, Required

TEAM, RECENT_RUNS = "team", 8
WINDOW_NAMES = {Window.HOUR: "%Y%m%d%H", Window.DAY: "%Y%m%d", Window.MONTH: "%Y%m"}
Key = tuple[str, str]


@dataclass
class WindowAccount:
    name: str  # identifies the hour, day or month, such as "20261226"
    spent: Cost = NOTHING
    in_doubt: dict[str, Cost] = field(default_factory=dict)  # provisional charges, by run


@dataclass
class BudgetModel:
    spec: BudgetSpec
    offset_ms: int
    accounts: dict[Window, WindowAccount] = field(default_factory=dict)
    raised: Cost = NOTHING
    raised_until_ms: int = 0


@dataclass
class Reservation:
    budgets: tuple[Key, ...]
    granted: Cost
    reported: Cost = NOTHING


@dataclass
class JobCosts:
    spec: JobSpec
    unapproved: bool = False
    recent: list[Cost] = field(default_factory=list)


@dataclass
class ApprovalState:
    question: Event | None = None
    approved: bool = False
    may_exceed: bool = False
    needed: Cost = NOTHING
    asked_for: Cost = NOTHING


class BudgetChecker:
    def __init__(self, checkers: Checkers) -> None:
        self._violation, self._reach = checkers.violation, checkers.world.reach
        self._budgets: dict[Key, BudgetModel] = {}
        self._jobs: dict[Key, JobCosts] = {}
        self._due: dict[tuple[str, str, int, int], ApprovalState] = {}
        self._held: dict[str, Reservation] = {}
        self._lost: dict[str, Reservation] = {}
        self._undelivered: set[str] = set()
        self._repeats = Repeats()
        self._level = 1

    def on_apply(
        self,
        host: str,
        wall_ms: int,
        request: c.Request,
        result: results.Result,
        events: Sequence[Event],
        specs: Mapping[Key, JobSpec],
    ) -> None:
        """Check one applied request. ``specs`` holds the job definitions as they are after the request.

        Events are processed in the state machine's order, in which runs start last.
        """
        self._follow_clock(wall_ms)
        command = None if isinstance(result, results.Refused) or self._repeats.record(request.key) else request.command
        for event in events:
            if event.kind is Kind.RUN_ENDED:
                self._on_run_ended(event, command)
        self._on_command(host, wall_ms, command, result)
        for event in events:
            if event.kind is Kind.JOB_APPLIED:
                self._on_job_applied(event, specs[event.tenant, event.subject])
            elif event.kind is Kind.APPROVAL_ASKED:
                self._on_approval_requested(event)
            elif event.kind is Kind.APPROVAL_DECIDED:
                self._on_approval_decided(host, event, command)
            elif event.kind is Kind.RUN_ASSIGNED:
                self._on_run_started(
                    host, event, claimed=isinstance(result, results.RunClaimed) and result.run == event.run
                )

    def _follow_clock(self, wall_ms: int) -> None:
        for budget in self._budgets.values():
            local = datetime.fromtimestamp((wall_ms + budget.offset_ms) // 1_000, UTC)
            for window, form in WINDOW_NAMES.items():
                window_account = WindowAccount(local.strftime(form))
                if window_account.name > budget.accounts.setdefault(window, window_account).name:
                    self._reach(f"new {window.name.lower()} of a budget")
                    budget.accounts[window] = window_account
            if wall_ms >= budget.raised_until_ms:
                budget.raised = NOTHING

    def _accounts_of(self, held: Reservation) -> list[WindowAccount]:
        return [window_account for key in held.budgets for window_account in self._budgets[key].accounts.values()]

    def _covering(self, tenant: str, name: str) -> tuple[Key, ...]:
        """Return the keys of a budget and all its ancestors. Parents are always fleet budgets (tenant "")."""
        return ((tenant, name), *self._covering("", self._budgets[tenant, name].spec.parent)) if name else ()

    def _on_command(self, host: str, wall_ms: int, command: c.Command | None, result: results.Result) -> None:
        if isinstance(command, c.SetBudget) and (spec := command.spec):
            self._budgets.setdefault(
                (command.tenant, command.name), BudgetModel(spec, command.offsets[0][1])
            ).spec = spec
            self._follow_clock(wall_ms)
        elif isinstance(command, c.SetLevel):
            self._level = max(self._level, command.level)
        elif isinstance(command, c.RaiseBudget):
            budget = self._budgets[command.tenant, command.name]
            budget.raised, budget.raised_until_ms = command.by, wall_ms + command.for_ms
        elif isinstance(command, c.DeliverRun):
            self._undelivered.discard(command.run)
        elif isinstance(command, c.ExtendShare) and isinstance(result, results.ShareExtended):
            held = self._held[command.run]
            self._report(held, command.spent)
            self._check_fits(host, command.run, held.budgets, result.granted - held.granted)
            held.granted = result.granted
            self._reach("share refused" if result.refused_by else "share extended")
        elif isinstance(command, c.SettleRun):
            self._reach("lost run settled")
            held = self._lost.pop(command.run)
            for window_account in self._accounts_of(held):
                if command.run in window_account.in_doubt:
                    window_account.spent = (
                        window_account.spent
                        - window_account.in_doubt.pop(command.run)
                        + (command.spent - held.reported)
                    )

    # ---- approvals -----------------------------------------------------------------------------------------------

    def _approval_state(self, event: Event) -> ApprovalState:
        return self._due.setdefault((event.tenant, event.subject, event.due_ms, event.sequence), ApprovalState())

    def _on_job_applied(self, event: Event, spec: JobSpec) -> None:
        key = (event.tenant, event.subject)
        job = self._jobs[key] = JobCosts(spec) if event.cause == "created" else self._jobs[key]
        guarded = job.spec.approval is not None and job.spec.approval.required is not Required.OVER_BUDGET
        job.spec, job.unapproved = spec, event.cause == "changed" and (job.unapproved or guarded)
        self._due = {name: due for name, due in self._due.items() if name[:2] != key}

    def _on_approval_requested(self, event: Event) -> None:
        self._reach(f"approval asked: {event.cause}")
        self._approval_state(event).question = event
        if event.cause == "budget":
            self._approval_state(event).asked_for = self._estimate_cost(event)

    def _on_approval_decided(self, host: str, event: Event, command: c.Command | None) -> None:
        due, approved = self._approval_state(event), event.cause == "approved"
        question, due.question = due.question, None
        self._reach(f"{event.cause} by {'a person' if event.actor else 'default'}")
        if question is None:
            self._violation("unapproved", host, f"{event.subject} is {event.cause}, and no question was open")
            return
        decision = (command.approval, command.decision) if isinstance(command, c.DecideApproval) else None
        if approved and (event.actor or question.cause == "budget") and decision != (question.reason, Decision.APPROVE):
            self._violation("unapproved", host, f"{question.reason} is approved, and the request was {command}")
        due.approved, due.may_exceed = approved, approved and question.cause == "budget"
        if approved and question.cause == "change":
            self._jobs[event.tenant, event.subject].unapproved = False

    # ---- runs ----------------------------------------------------------------------------------------------------

    def _on_run_started(self, host: str, event: Event, *, claimed: bool) -> None:
        job, due = self._jobs[event.tenant, event.subject], self._approval_state(event)
        always = job.spec.approval is not None and job.spec.approval.required is Required.ALWAYS
        if job.unapproved or (always and not due.approved):
            self._violation("unapproved", host, f"{event.run} of {event.subject} starts without an approval")
        budgets = self._covering(event.tenant, job.spec.budget)
        need = due.asked_for if due.may_exceed else self._estimate_cost(event)
        self._check_fits(host, event.run, budgets[1:] if due.may_exceed else budgets, need)
        self._held[event.run], due.may_exceed, due.needed = Reservation(budgets, need), False, NOTHING
        if job.spec.delivery is Delivery.AT_MOST_ONCE and not claimed:
            self._undelivered.add(event.run)

    def _estimate_cost(self, event: Event) -> Cost:
        job, amounts = self._jobs[event.tenant, event.subject], []
        caps = [cap for key in self._covering(event.tenant, job.spec.budget) for cap in self._budgets[key].spec.caps]
        for unit, stated in zip(Unit, (job.spec.estimated_cost_micros, job.spec.estimated_tokens), strict=True):
            cap_amounts, total = (
                [cap.amount for cap in caps if cap.unit is unit],
                sum(each.of(unit) for each in job.recent),
            )
            amounts.append(
                max(int(bool(cap_amounts)), min([total // len(job.recent), *cap_amounts]) if job.recent else stated)
            )
        return Cost(*amounts).at_least(self._approval_state(event).needed) if caps else NOTHING

    def _check_fits(self, host: str, run: str, budgets: Sequence[Key], more: Cost) -> None:
        for key in budgets:
            budget = self._budgets[key]
            for cap in budget.spec.caps:
                used = (budget.accounts[cap.window].spent + self._total_reserved(key)).of(cap.unit)
                if more.of(cap.unit) > max(0, cap.amount + budget.raised.of(cap.unit) - used):
                    self._violation("over-budget", host, f"{run} gets {more} of {key}, which has used {used} of {cap}")

    def _total_reserved(self, key: Key) -> Cost:
        return sum((held.granted - held.reported for held in self._held.values() if key in held.budgets), NOTHING)

    def _report(self, held: Reservation, total: Cost) -> None:
        for window_account in self._accounts_of(held):
            window_account.spent += total - held.reported
        held.reported, held.granted = held.reported.at_least(total), held.granted.at_least(total)

    def _on_run_ended(self, event: Event, command: c.Command | None) -> None:
        held = self._held.pop(event.run)
        if isinstance(command, c.CompleteRun | c.FailRun | c.AcknowledgeInterrupt) and command.run == event.run:
            default_cost = NOTHING if event.cause == "not_now" else held.granted
            if command.spent is None and default_cost and self._level >= 3:
                self._charge_in_doubt(event.run, held)
            else:
                self._report(held, default_cost if command.spent is None else command.spent)
            job = self._jobs[event.tenant, event.subject]
            if event.cause == "succeeded" and command.spent is not None:
                job.recent = [*job.recent, held.reported][-RECENT_RUNS:]
            if event.cause == "not_now" and isinstance(command, c.FailRun):
                self._approval_state(event).needed = command.needed
        elif event.run not in self._undelivered:
            if held.budgets:
                self._reach("share of a lost run in doubt")
            self._charge_in_doubt(event.run, held)

    def _charge_in_doubt(self, run: str, held: Reservation) -> None:
        self._lost[run] = held
        for window_account in self._accounts_of(held):
            window_account.spent += held.granted - held.reported
            window_account.in_doubt[run] = held.granted - held.reported

    def compare(self, host: str, machine: Machine) -> None:
        for key, budget in self._budgets.items():
            if (reserved := machine.budgets.reserved(key)) != self._total_reserved(key):
                self._violation(
                    "reservation", host, f"{key} has {reserved} reserved, runs hold {self._total_reserved(key)}"
                )
            for account in machine.budgets.table[key].accounts:
                window_account = budget.accounts[account.window]
                if (account.spent, account.in_doubt) != (
                    window_account.spent,
                    sum(window_account.in_doubt.values(), NOTHING),
                ):
                    self._violation("spent", host, f"{key} has {account}, the history says {window_account}")
