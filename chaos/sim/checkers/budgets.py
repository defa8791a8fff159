"""The checker for budgets and approvals.

It keeps its own accounts, using only commands and events, and compares them with the state machine after each log
entry. It covers both units (money and model tokens), all time windows and all parent budgets. It assumes that only a
job's own budget, never a parent, triggers an approval request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from chaos.sim.checkers.repeats import Repeats
from chaos.sim.world.invariants import Checkers
from sidecar.core import commands as c
from sidecar.core.extensions.budgets import estimates
from sidecar.core.extensions.budgets.specification import BudgetSpec, Window
from sidecar.core.jobs import occurrence_rows
from sidecar.core.jobs.specification import ApprovalCondition, Decision, Delivery, JobSpec
from sidecar.core.kernel import results
from sidecar.core.kernel.costs import NOTHING, Cost, Unit
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature
from sidecar.core.machine import Machine

TEAM = "team"
WINDOW_NAMES = {Window.HOUR: "%Y%m%d%H", Window.DAY: "%Y%m%d", Window.MONTH: "%Y%m"}
Key = tuple[str, str]


@dataclass
class WindowAccount:
    name: str  # identifies the hour, day or month, such as "20261226"
    spent: Cost = NOTHING
    in_doubt: dict[str, Cost] = field(default_factory=dict)  # provisional charges, by run
    reported: dict[str, Cost] = field(default_factory=dict)  # by run, from level 3 on
    ended: dict[str, Cost] = field(default_factory=dict)  # the present charge of each run that ended in the window
    overruns: dict[str, Cost] = field(default_factory=dict)  # by tenant

    def against(self, tenant: str) -> Cost:
        return self.spent - sum((each for name, each in self.overruns.items() if name != tenant), NOTHING)


@dataclass
class BudgetModel:
    spec: BudgetSpec
    offset_ms: int
    accounts: dict[Window, WindowAccount] = field(default_factory=dict)
    raised: Cost = NOTHING
    raised_until_ms: int = 0


@dataclass
class Reservation:
    start: Event
    budgets: tuple[Key, ...]
    granted: Cost
    reported: Cost = NOTHING
    withdrawn: Cost = NOTHING  # the part of ``granted`` that the holder may no longer spend
    version: int = 0
    pending: bool = False  # a confirmation can still replace the reservation
    corrected: Cost | None = None
    last_budgets: tuple[Key, ...] = ()  # the budgets that covered the run when it ended
    booked: Cost = NOTHING  # the run's cost when it ended, including the part in doubt


@dataclass
class JobCosts:
    spec: JobSpec
    unapproved: bool = False
    recent: dict[int, Cost] = field(default_factory=dict)  # by fencing token, oldest first
    created: int = 0  # a revision


@dataclass
class ApprovalState:
    question: Event | None = None
    approved: bool = False
    may_exceed: bool = False
    needed: Cost = NOTHING
    asked_for: Cost = NOTHING


@dataclass
class LastAttempt:
    run: str = ""
    succeeded: bool = False  # the outcome of the occurrence, which an operator may have set


def _beyond(amount: Cost, reserved: Cost, left: Mapping[Unit, int]) -> Cost:
    """Return the part of an amount that was not reserved and that the tenant's own caps cannot hold."""
    over = [min(amount.of(unit) - left.get(unit, amount.of(unit)), (amount - reserved).of(unit)) for unit in Unit]
    for at, (unit, other) in enumerate(zip(Unit, reversed(Unit), strict=True)):
        if unit not in left and over[1 - at] > 0:
            over[at] = min(amount.of(unit) * over[1 - at] // amount.of(other), (amount - reserved).of(unit))
    return Cost(*(max(0, each) for each in over))


class BudgetChecker:
    def __init__(self, checkers: Checkers) -> None:
        self._violation = checkers.violation
        self._reach = checkers.world.reach
        self._budgets: dict[Key, BudgetModel] = {}
        self._jobs: dict[Key, JobCosts] = {}
        self._due: dict[tuple[str, str, int, int], ApprovalState] = {}
        self._open_actions: Counter[tuple[str, str, int, int]] = Counter()
        self._payloads: dict[tuple[str, str, int, int], bytes] = {}  # of triggers that no operator has sent
        self._last: dict[tuple[str, str, int, int], LastAttempt] = {}
        self._held: dict[str, Reservation] = {}
        self._ended: dict[str, Reservation] = {}
        self._reporting: set[tuple[str, str, int, int]] = set()  # occurrences with an attempt that reported a cost
        self._undelivered: set[str] = set()
        self._repeats = Repeats()
        self._level = 1
        self._deleted: set[Key] = set()
        # The caps, with their raises, that the active runs were last adjusted to.
        self._caps: dict[Key, dict[tuple[Unit, Window], int]] = {}
        self._to_notify: set[str] = set()
        self._asked = ""  # the run whose holder sent the current command

    def on_apply(
        self,
        host: str,
        wall_ms: int,
        request: c.Request[c.Command],
        result: results.Result,
        events: Sequence[Event],
        specs: Mapping[Key, JobSpec],
    ) -> None:
        """Check one applied request. ``specs`` holds the job definitions as they are after the request.

        Events are processed in the state machine's order, in which runs start last.
        """
        self._follow_clock(wall_ms)
        self._cover_active_runs()
        command = None if isinstance(result, results.Rejected) or self._repeats.record(request.key) else request.command
        for event in events:
            if event.kind is Kind.RUN_ENDED:
                self._on_run_ended(event, command)
            elif event.kind in (Kind.OCCURRENCE_ENDED, Kind.OCCURRENCE_RESOLVED):
                self._last_attempt(event).succeeded = event.cause == "succeeded"
        self._on_command(host, wall_ms, command, result, events)
        if isinstance(command, c.TriggerJob) and isinstance(result, results.OccurrenceCreated):
            by_operator = request.by is not None and request.by.role >= Role.OPERATOR
            if command.payload is not None and not by_operator:
                self._payloads[command.tenant, command.name, result.due_ms, result.sequence] = command.payload
        for event in events:
            if event.kind is Kind.JOB_APPLIED:
                self._on_job_applied(event, specs[event.tenant, event.subject])
                self._deleted.discard((event.tenant, event.subject))
            elif event.kind is Kind.JOB_DELETED:
                self._deleted.add((event.tenant, event.subject))
        self._cover_active_runs()
        self._check_notified(host, events)
        for event in events:
            if self._follow_actions(host, event, command):
                continue
            if event.kind is Kind.APPROVAL_ASKED:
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

    def _on_command(
        self, host: str, wall_ms: int, command: c.Command | None, result: results.Result, events: Sequence[Event]
    ) -> None:
        if isinstance(command, c.SetBudget) and (spec := command.spec):
            self._budgets.setdefault(
                (command.tenant, command.name), BudgetModel(spec, command.offsets[0][1])
            ).spec = spec
            self._follow_clock(wall_ms)
        elif isinstance(command, c.SetLevel):
            self._level = max(self._level, command.level)
        elif isinstance(command, c.RaiseBudget):
            budget = self._budgets[command.tenant, command.name]
            budget.raised = command.by
            budget.raised_until_ms = wall_ms + command.for_ms
        elif isinstance(command, c.DeliverRun):
            self._undelivered.discard(command.run)
        elif isinstance(command, c.ExtendAllowance) and isinstance(result, results.AllowanceExtended):
            held = self._held[command.run]
            # A raise may have ended in this entry, just before the command.
            changes = sum(e.kind is Kind.RUN_SHARE_CHANGED and e.run == command.run for e in events)
            version = held.version + changes
            held.pending = held.pending or bool(changes)
            at_risk = command.in_use if held.pending and command.share_version == version else held.granted
            allowed = held.granted - held.withdrawn
            self._report(held, command.spent)
            held.granted = allowed.at_least(held.reported)
            if self._level >= 3:
                held.budgets = self._budgets_due(held)
            self._check_fits(host, held.start, held.budgets, result.granted - held.granted)
            held.granted = result.granted.at_least(at_risk)
            held.withdrawn = held.granted - result.granted
            held.pending = bool(held.withdrawn)
            self._asked = command.run
            self._reach("share refused" if result.refused_by else "share extended")
        elif isinstance(command, c.SettleRun):
            self._reach("lost run settled")
            self._on_settled(self._ended[command.run], command)

    # ---- corrections and overruns --------------------------------------------------------------------------------

    def _on_settled(self, held: Reservation, command: c.SettleRun) -> None:
        """Apply an operator's correction, which in the simulator always sets both units."""
        run = held.start.run
        tenant = held.start.tenant
        known = held.corrected
        before = held.reported if known is None else known
        total = command.spent.at_least(held.reported)
        if self._level >= 3:
            total = Cost(*(command.spent.of(unit) or before.of(unit) for unit in Unit))
        charged = held.booked if known is None else known
        left = self._own_left(held, charged)
        held.corrected = total
        for key in held.budgets:
            for account in self._budgets[key].accounts.values():
                if run not in account.ended:
                    continue
                old = account.ended[run]
                # A budget that had left the run was not charged its allowance, so it gets only an increase beyond it.
                covered = held.reported if key in held.last_budgets else held.booked
                new = account.reported.get(run, NOTHING).at_most(total) + (total - covered)
                account.spent = account.spent - old + new
                account.ended[run] = new
                account.in_doubt.pop(run, None)
                if not key[0] and self._level >= 3:
                    overrun = (
                        account.overruns.get(tenant, NOTHING) - (old - new) + _beyond(total - charged, NOTHING, left)
                    )
                    account.overruns[tenant] = overrun if not left or any(map(overrun.of, left)) else NOTHING
        job = self._jobs.get((tenant, held.start.subject))
        last = self._last_attempt(held.start)
        if self._level < 3 or job is None or job.created > held.start.revision:
            return
        is_recent = len(job.recent) < estimates.RECENT_MAX or held.start.token > next(iter(job.recent))
        if held.start.token in job.recent or (last.succeeded and last.run == run and is_recent):
            job.recent = dict([*(job.recent | {held.start.token: total}).items()][-estimates.RECENT_MAX :])
        if last.run == run:
            due = self._approval_state(held.start)
            lowered = due.needed - (before - total)
            due.needed = lowered.filled_from(due.needed) if self._level >= Feature.EXACT_NEEDS else lowered

    def before_apply(self, command: c.Command, tables: Machine) -> None:
        """Forget what the history has lost. A correction finds an occurrence's last run in its bounded timeline."""
        if not isinstance(command, c.SettleRun) or command.run not in self._ended:
            return
        start = self._ended[command.run].start
        row = tables.occurrence(start.tenant, start.subject, start.due_ms, start.sequence)
        if row is None:
            self._last_attempt(start).run = ""
        elif len(row.steps) >= occurrence_rows.TIMELINE_MAX:
            self._last_attempt(start).run = next((step.run for step in reversed(row.steps) if step.run), "")

    def _last_attempt(self, event: Event) -> LastAttempt:
        return self._last.setdefault((event.tenant, event.subject, event.due_ms, event.sequence), LastAttempt())

    def _own_left(self, held: Reservation, charged: Cost | None = None) -> dict[Unit, int]:
        """Return what the tenant's own caps have left. ``charged`` is the cost of the run, if it has ended."""
        left: dict[Unit, list[int]] = {}
        for budget in (self._budgets[key] for key in held.budgets if key[0]):
            for cap in budget.spec.caps:
                account = budget.accounts[cap.window]
                used = account.spent if charged is None or held.start.run in account.ended else charged
                left.setdefault(cap.unit, []).append(cap.amount + budget.raised.of(cap.unit) - used.of(cap.unit))
        return {unit: max(0, min(amounts)) for unit, amounts in left.items()}

    def _add_overrun(self, held: Reservation, amount: Cost, reserved: Cost) -> None:
        overrun = _beyond(amount, reserved, self._own_left(held)) if self._level >= 3 else NOTHING
        for key in held.budgets if overrun else ():
            for account in () if key[0] else self._budgets[key].accounts.values():
                account.overruns[held.start.tenant] = account.overruns.get(held.start.tenant, NOTHING) + overrun

    # ---- changes that reach active runs --------------------------------------------------------------------------

    def _budgets_due(self, held: Reservation) -> tuple[Key, ...]:
        job = (held.start.tenant, held.start.subject)
        name = self._jobs[job].spec.budget
        if job in self._deleted or (name and (job[0], name) not in self._budgets):
            return tuple(dict.fromkeys(each for key in held.budgets for each in self._covering(*key)))
        return self._covering(job[0], name)

    def _cover_active_runs(self) -> None:
        """Add the active runs to their new budgets, and withdraw the allowances that a change has made too large."""
        old = self._caps
        self._caps = {
            key: {(cap.unit, cap.window): cap.amount + budget.raised.of(cap.unit) for cap in budget.spec.caps}
            for key, budget in self._budgets.items()
        }  # fmt: skip
        if self._level < 3 or not self._budgets:
            return
        before = {run: (held.budgets, held.granted - held.withdrawn) for run, held in self._held.items()}
        new_units = {}
        for run, held in self._held.items():
            capped = {unit for key in held.budgets for unit, _ in old[key]}
            held.budgets = tuple(dict.fromkeys((*self._budgets_due(held), *held.budgets)))
            new_units[run] = {unit for key in held.budgets for unit, _ in self._caps[key]} - capped
            if new_units[run] and (held.start.tenant, held.start.subject) not in self._deleted:
                least = held.reported + self._estimate_job(held.start)
                amounts = (least.of(unit) if unit in new_units[run] else 0 for unit in Unit)
                held.granted = held.granted.at_least(Cost(*amounts))
        for run, held in self._held.items():
            budgets, allowed = before[run]
            units = set(new_units[run])
            for key in held.budgets:
                for (unit, window), most in self._caps[key].items():
                    if key not in budgets or most < old[key].get((unit, window), most + 1):
                        left = max(0, most - self._budgets[key].accounts[window].against(held.start.tenant).of(unit))
                        units |= {unit} if self._total_reserved(key).of(unit) > left else set()
            now = Cost(*((held.reported if unit in units else allowed).of(unit) for unit in Unit))
            held.withdrawn = held.granted - now
            if now != allowed or new_units[run]:
                self._reach("allowance of an active run withdrawn")
                self._to_notify.add(run)

    def _check_notified(self, host: str, events: Sequence[Event]) -> None:
        for event in events:
            if event.kind is Kind.RUN_SHARE_CHANGED and event.run in self._held:
                held = self._held[event.run]
                held.version = held.version + 1
                held.pending = held.pending or event.run != self._asked
            if event.kind in (Kind.RUN_SHARE_CHANGED, Kind.RUN_ENDED):
                self._to_notify.discard(event.run)
        if self._to_notify:
            self._violation("over-budget", host, f"{sorted(self._to_notify)} keep allowances that no longer fit")
        self._to_notify = set()
        self._asked = ""

    # ---- approvals -----------------------------------------------------------------------------------------------

    def _approval_state(self, event: Event) -> ApprovalState:
        return self._due.setdefault((event.tenant, event.subject, event.due_ms, event.sequence), ApprovalState())

    def _on_job_applied(self, event: Event, spec: JobSpec) -> None:
        key = (event.tenant, event.subject)
        job = self._jobs[key] = JobCosts(spec, created=event.revision) if event.cause == "created" else self._jobs[key]
        guarded = job.spec.approval is not None and job.spec.approval.required is not ApprovalCondition.OVER_BUDGET
        job.spec = spec
        job.unapproved = event.cause == "changed" and (job.unapproved or guarded)
        self._due = {name: due for name, due in self._due.items() if name[:2] != key}

    def _follow_actions(self, host: str, event: Event, command: c.Command | None) -> bool:
        """Check an event against the occurrence's open actions. Return whether it asks or decides about one."""
        key = (event.tenant, event.subject, event.due_ms, event.sequence)
        if event.kind is Kind.APPROVAL_ASKED and event.cause == "action":
            self._open_actions[key] += 1
            return True
        if not self._open_actions[key]:
            return False
        if event.kind is Kind.OCCURRENCE_ENDED:
            self._reach("action withdrawn")
            del self._open_actions[key]
        elif event.kind is Kind.RUN_ASSIGNED:
            self._violation("unapproved", host, f"{event.run} of {event.subject} starts with undecided actions")
        elif event.kind is Kind.APPROVAL_DECIDED:
            self._reach(f"action {event.cause} by {'a person' if event.actor else 'default'}")
            self._open_actions[key] -= 1
            if event.cause == "approved" and not (event.actor and isinstance(command, c.DecideApproval)):
                self._violation("unapproved", host, f"an action of {event.subject} is approved by {command}")
        return event.kind is Kind.APPROVAL_DECIDED

    def _on_approval_requested(self, event: Event) -> None:
        self._reach(f"approval asked: {event.cause}")
        self._approval_state(event).question = event
        if event.cause == "budget":
            self._approval_state(event).asked_for = self._estimate_cost(event)

    def _on_approval_decided(self, host: str, event: Event, command: c.Command | None) -> None:
        due = self._approval_state(event)
        approved = event.cause == "approved"
        question = due.question
        due.question = None
        self._reach(f"{event.cause} by {'a person' if event.actor else 'default'}")
        if question is None:
            self._violation("unapproved", host, f"{event.subject} is {event.cause}, and no question was open")
            return
        decision = (command.approval, command.decision) if isinstance(command, c.DecideApproval) else None
        if approved and (event.actor or question.cause == "budget") and decision != (question.reason, Decision.APPROVE):
            self._violation("unapproved", host, f"{question.reason} is approved, and the request was {command}")
        if approved or question.cause != "budget":  # A denied excess leaves the approval of the run for a retry.
            due.approved = approved
        due.may_exceed = approved and question.cause == "budget"
        if approved and question.cause == "change":
            self._jobs[event.tenant, event.subject].unapproved = False

    # ---- runs ----------------------------------------------------------------------------------------------------

    def _on_run_started(self, host: str, event: Event, *, claimed: bool) -> None:
        job = self._jobs[event.tenant, event.subject]
        due = self._approval_state(event)
        always = job.spec.approval is not None and job.spec.approval.required is ApprovalCondition.ALWAYS
        payload = self._payloads.get((event.tenant, event.subject, event.due_ms, event.sequence), job.spec.payload)
        after_change = job.spec.approval is not None and job.spec.approval.required is ApprovalCondition.AFTER_CHANGE
        own_payload = self._level >= 3 and after_change and payload != job.spec.payload
        needs_approval = always or own_payload
        if job.unapproved or (needs_approval and not due.approved):
            self._violation("unapproved", host, f"{event.run} of {event.subject} starts without an approval")
        budgets = self._covering(event.tenant, job.spec.budget)
        need = due.asked_for if due.may_exceed else self._estimate_cost(event)
        self._check_fits(host, event, budgets[1:] if due.may_exceed else budgets, need)
        self._held[event.run] = Reservation(event, budgets, need)
        due.may_exceed = False
        due.needed = NOTHING
        self._last[event.tenant, event.subject, event.due_ms, event.sequence] = LastAttempt(event.run)
        if job.spec.delivery is Delivery.AT_MOST_ONCE and not claimed:
            self._undelivered.add(event.run)

    def _estimate_job(self, event: Event) -> Cost:
        job = self._jobs[event.tenant, event.subject]
        amounts = []
        caps = [cap for key in self._covering(event.tenant, job.spec.budget) for cap in self._budgets[key].spec.caps]
        for unit, stated in zip(Unit, (job.spec.estimated_cost_micros, job.spec.estimated_tokens), strict=True):
            cap_amounts = [cap.amount for cap in caps if cap.unit is unit]
            total = sum(each.of(unit) for each in job.recent.values())
            amounts.append(
                max(int(bool(cap_amounts)), min([total // len(job.recent), *cap_amounts]) if job.recent else stated)
            )
        return Cost(*amounts)

    def _estimate_cost(self, event: Event) -> Cost:
        """Return what a run reserves at its start."""
        if not self._jobs[event.tenant, event.subject].spec.budget:
            return NOTHING
        estimate = self._estimate_job(event)
        needed = self._approval_state(event).needed
        if self._level >= 4:
            estimate = estimate.replacing({unit: 0 for unit in Unit if needed.of(unit)})
        return estimate.at_least(needed)

    def _check_fits(self, host: str, start: Event, budgets: Sequence[Key], more: Cost) -> None:
        for key in budgets:
            budget = self._budgets[key]
            for cap in budget.spec.caps:
                used = (budget.accounts[cap.window].against(start.tenant) + self._total_reserved(key)).of(cap.unit)
                if more.of(cap.unit) > max(0, cap.amount + budget.raised.of(cap.unit) - used):
                    self._violation(
                        "over-budget", host, f"{start.run} gets {more} of {key}, which has used {used} of {cap}"
                    )

    def _total_reserved(self, key: Key) -> Cost:
        return sum((held.granted - held.reported for held in self._held.values() if key in held.budgets), NOTHING)

    def _report(self, held: Reservation, total: Cost) -> None:
        self._add_overrun(held, total - held.reported, held.granted - held.reported)
        for window_account in self._accounts_of(held):
            window_account.spent += total - held.reported
            if self._level >= 3:
                earlier = window_account.reported.get(held.start.run, NOTHING)
                window_account.reported[held.start.run] = earlier + (total - held.reported)
        held.reported = held.reported.at_least(total)
        held.granted = held.granted.at_least(total)

    def _on_run_ended(self, event: Event, command: c.Command | None) -> None:
        held = self._held.pop(event.run)
        occurrence = (event.tenant, event.subject, event.due_ms, event.sequence)
        if isinstance(command, c.CompleteRun | c.FailRun | c.AcknowledgeInterrupt) and command.run == event.run:
            is_free = occurrence in self._reporting and (event.cause == "succeeded" or self._level >= 5)
            awaits_approval = event.cause == "approval" and self._level >= 5
            reused = (is_free or awaits_approval) and not held.reported
            default_cost = NOTHING if event.cause in ("not_now", "handed_over") or reused else held.granted
            if command.spent is None and default_cost and self._level >= 3:
                self._charge_in_doubt(event.run, held)
            else:
                self._report(held, default_cost if command.spent is None else command.spent)
            job = self._jobs[event.tenant, event.subject]
            if event.cause == "succeeded" and command.spent is not None:
                job.recent = dict([*job.recent.items(), (event.token, held.reported)][-estimates.RECENT_MAX :])
            if event.cause == "not_now" and isinstance(command, c.FailRun):
                self._approval_state(event).needed = command.needed
        elif event.run not in self._undelivered:
            if held.budgets:
                self._reach("share of a lost run in doubt")
            self._charge_in_doubt(event.run, held)
            if self._level >= 5 and occurrence[:2] not in self._deleted and self._jobs[occurrence[:2]].recent:
                self._reporting.add(occurrence)
        self._ended[event.run] = held
        if held.reported and self._level >= 3:
            self._reporting.add(occurrence)
        held.last_budgets = held.budgets
        held.booked = held.booked.at_least(held.reported)
        # A correction also reaches the budgets that left the run after they were charged.
        for key, budget in self._budgets.items():
            if key not in held.budgets and any(each.reported.get(event.run) for each in budget.accounts.values()):
                held.budgets += (key,)
        for account in self._accounts_of(held):
            doubt = account.in_doubt.get(event.run, NOTHING)
            account.ended[event.run] = account.reported.get(event.run, NOTHING) + doubt

    def _charge_in_doubt(self, run: str, held: Reservation) -> None:
        held.booked = held.granted
        for window_account in self._accounts_of(held):
            window_account.spent += held.granted - held.reported
            window_account.in_doubt[run] = held.granted - held.reported

    def compare(self, host: str, machine: Machine) -> None:
        for key, budget in self._budgets.items():
            if (reserved := machine.budgets.reserved(key)) != self._total_reserved(key):
                self._violation(
                    "reservation", host, f"{key} has {reserved} reserved, runs hold {self._total_reserved(key)}"
                )
            for account in machine.budgets.rows([key])[0].accounts:
                window_account = budget.accounts[account.window]
                if dict(account.overruns) != {name: each for name, each in window_account.overruns.items() if each}:
                    self._violation("spent", host, f"{key} has {account}, the overruns are {window_account.overruns}")
                if (account.spent, account.in_doubt) != (
                    window_account.spent,
                    sum(window_account.in_doubt.values(), NOTHING),
                ):
                    self._violation("spent", host, f"{key} has {account}, the history says {window_account}")
