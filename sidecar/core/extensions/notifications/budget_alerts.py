"""Notifications that a budget has reached 80 % or 100 % of a cap, and that it has capacity again.

Rules
  * Each cap is judged by what is spent in its window. Reservations do not count, because they may be released. Neither
    do the overruns of tenants in a fleet budget, because they limit nobody else.
  * A cap gets one warning at 80 %, and one notification when it is exhausted: at 100 %, or from 80 % on when it blocks
    a run that a whole window has capacity for. A cost that passes both marks causes only the second notification.
  * The alert ends with a recovery when the window ends, the cap is removed or raised enough, or corrections bring the
    spending below 70 %. The gap to 80 % keeps small corrections from causing a series of notifications.
  * The target is the budget's ``notify``, or else the default ``on_missed`` of its tenant or of the fleet. A tenant's
    budget without any of these notifies the ``on_missed`` URLs of the jobs that spent from it last. A fleet budget
    never notifies a tenant's target, because its amounts include those of other tenants.
  * A target job is not notified of a budget that only this job has spent from. Its runs could otherwise cause their own
    triggers in every window.

Terms
  * ``most`` is a cap's amount, including a temporary increase. ``opened`` identifies a window, by the revision at which
    it began.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice, product

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.budgets import unconfirmed
from sidecar.core.extensions.budgets.budgets import Account, Budget, Budgets, Shortage
from sidecar.core.extensions.budgets.specification import Cap, Window
from sidecar.core.extensions.notifications.notifications import (
    BUDGET_EXHAUSTED,
    BUDGET_RECOVERED,
    BUDGET_WARNING,
    Notification,
)
from sidecar.core.extensions.notifications.webhooks import Notifications, is_job
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.cost_texts import format_amount
from sidecar.core.kernel.costs import Unit
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.snapshot import Saved, Table

WARNING_PERCENT = 80
RECOVERY_PERCENT = 70
# The number of latest spenders whose targets are used if a budget has no other target.
SPENDERS_MAX = 16


class Alert(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A warning or an exhaustion that was sent, and has not ended."""

    budget: Key
    cap: Cap  # its amount includes a temporary raise
    opened: int  # identifies the window, see ``Account``
    start_ms: int
    end_ms: int
    exhausted: bool
    targets: tuple[str, ...]


AlertKey = tuple[Key, Unit, Window]

ALERTS = Table(34, list[Alert], since=Feature.ALERTS)


class BudgetAlerts(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._budgets = context.part(Budgets)
        self._notifier = context.part(Notifications)
        self.table = {_key(row.budget, row.cap): row for row in context.stored.rows(ALERTS)}

    def collect_state(self) -> Saved:
        return {ALERTS: list(self.table.values())}

    def next_deadline_ms(self) -> int | None:
        """Return the cluster time at which the next window or temporary raise ends, or None if no alert is open."""
        if not self.table:
            return None
        left_ms = self._budgets.until_wall_ms - self._context.stamp.wall_ms
        return self._context.now_ms + left_ms

    def after_request(self) -> None:
        """Open, escalate or end the alerts of the budgets that have changed in this apply."""
        budgets = self._budgets
        has_changes = budgets.changed or budgets.renewed
        if not has_changes or not self._context.has(Feature.ALERTS):
            return

        # ``renewed`` means that a definition or a window has changed, so any cap may be new or gone.
        keys: Iterable[Key] = budgets.renewed | budgets.changed
        if budgets.renewed and not self._context.has(Feature.MANY_BUDGETS):
            self._end_alerts_of_removed_caps(list(self.table))
            keys = budgets.table
        elif budgets.renewed:
            caps = product(budgets.renewed, Unit, Window)
            self._end_alerts_of_removed_caps([key for key in caps if key in self.table])

        # The view of tenant "" leaves out all tenants' overruns, which limit nobody else.
        for budget in budgets.seen_by("", keys):
            for cap in budget.spec.caps:
                self._judge(budget, cap)

    def _end_alerts_of_removed_caps(self, keys: list[AlertKey]) -> None:
        for key in keys:
            alert = self.table[key]
            budget = self._budgets.table.get(alert.budget)
            has_cap = budget is not None and any(_key(budget.key, cap) == key for cap in budget.spec.caps)
            if not has_cap:
                self._end(alert, spent=0, reason="the cap was removed")

    def on_blocked(self, shortage: Shortage) -> None:
        """Judge a cap that has just stopped a run. It can count as exhausted although a little is left."""
        if not self._context.has(Feature.ALERTS) or not shortage.can_ever_fit:
            return
        # The view of tenant "" leaves out overruns, each of which blocks only the tenant that caused it.
        (budget,) = self._budgets.seen_by("", [shortage.budget.key])
        blocks_without_overruns = shortage.need > budget.remaining_under(shortage.cap)
        if blocks_without_overruns:
            self._judge(budget, shortage.cap, blocks=True)

    def _judge(self, budget: Budget, cap: Cap, *, blocks: bool = False) -> None:
        """End, open or escalate the alert of one cap. ``blocks`` is true if the cap has just stopped a run."""
        account = budget.account(cap)
        most = budget.most(cap)
        key = _key(budget.key, cap)
        spent = account.spent.of(cap.unit)
        alert = self.table.get(key)
        needs_alert = spent > 0 and spent * 100 >= most * WARNING_PERCENT
        if alert is None and not needs_alert:
            return

        effective_cap = replace(cap, amount=most)
        if alert is not None:
            self._update_or_end(alert, effective_cap, account)
        if needs_alert:
            self._open_or_escalate(budget, effective_cap, account, blocks=blocks)

    def _update_or_end(self, before: Alert, cap: Cap, account: Account) -> None:
        """Give an open alert the current cap and window, and end the alert if its cause is gone."""
        spent = account.spent.of(cap.unit)
        alert = replace(before, cap=cap, start_ms=account.start_ms, end_ms=account.end_ms)
        self.table[_key(alert.budget, cap)] = alert
        if why := _why_ended(before, cap.amount, account.opened, spent):
            self._end(alert, spent, f"{_describe(alert, spent)}: {why}{account.describe_unconfirmed(cap.unit)}")

    def _open_or_escalate(self, budget: Budget, cap: Cap, account: Account, *, blocks: bool) -> None:
        """Store and send a cap's alert. An open alert is sent again only when its warning becomes an exhaustion."""
        key = _key(budget.key, cap)
        spent = account.spent.of(cap.unit)
        is_exhausted = blocks or spent >= cap.amount
        earlier = self.table.get(key)
        if earlier is not None:
            has_escalated = is_exhausted and not earlier.exhausted
            if not has_escalated:
                return

        targets = self._targets(budget)
        if not targets:
            return
        # Keep the targets of the warning, so that they also receive the recovery.
        earlier_targets = () if earlier is None else earlier.targets
        alert = Alert(
            budget=budget.key,
            cap=cap,
            opened=account.opened,
            start_ms=account.start_ms,
            end_ms=account.end_ms,
            exhausted=is_exhausted,
            targets=tuple(dict.fromkeys(earlier_targets + targets)),
        )
        self.table[key] = alert

        reason = _describe(alert, spent)
        if blocks and spent < cap.amount:
            reason += ", and the rest is too little for a run"
        if note := account.describe_unconfirmed(cap.unit):
            reason += f"{note}. {unconfirmed.advise(budget.tenant, account.causes)}"
        self._notify(alert, BUDGET_EXHAUSTED if is_exhausted else BUDGET_WARNING, spent, reason)

    def _end(self, alert: Alert, spent: int, reason: str) -> None:
        del self.table[_key(alert.budget, alert.cap)]
        self._notify(alert, BUDGET_RECOVERED, spent, reason)

    def _targets(self, budget: Budget) -> tuple[str, ...]:
        """Return the budget's own target, or else a default one, or else the URLs of its latest spenders."""
        tenant = budget.tenant
        spenders = self._budgets.spenders[budget.key]
        scopes = self._notifier.scopes
        defaults = [scopes[owner].hooks.on_missed for owner in (tenant, "") if owner in scopes]
        for target in (budget.spec.notify, *defaults):
            if not target:
                continue
            if not is_job(target):
                return (target,)
            # A job that is the only spender would trigger itself in every window.
            is_only_spender = len(spenders) == 1 and (tenant, target) in spenders
            # A fleet budget has no tenant in which a job could be triggered.
            if tenant and not is_only_spender:
                return (target,)

        # The amounts of a fleet budget include those of other tenants, so no job's target may receive them.
        if not tenant:
            return ()
        found = (self._jobs.table[job].spec.on_missed for job in islice(reversed(spenders), SPENDERS_MAX))
        return tuple(dict.fromkeys(target for target in found if not is_job(target)))

    def _notify(self, alert: Alert, what: str, spent: int, reason: str) -> None:
        tenant, budget_name = alert.budget
        notification = Notification(
            number=0,
            target="",
            what=what,
            tenant=tenant,
            job="",
            owner="",
            runbook_url="",
            wall_ms=self._context.stamp.wall_ms,
            since_ms=alert.start_ms,
            due_ms=alert.end_ms,
            reason=reason,
            budget=budget_name,
            unit=alert.cap.unit.name.lower(),
            window=alert.cap.window.name.lower(),
            spent=spent,
            cap=alert.cap.amount,
        )
        budget = self._budgets.table.get(alert.budget)
        if budget is not None:
            notification = replace(notification, owner=budget.spec.owner, runbook_url=budget.spec.runbook_url)
        for target in alert.targets:
            self._notifier.add(replace(notification, target=target))


def _key(budget: Key, cap: Cap) -> AlertKey:
    return budget, cap.unit, cap.window


def _why_ended(alert: Alert, cap_amount: int, window_id: int, spent: int) -> str:
    """Return why an alert has ended, given the current cap, window and spending. Return "" if it still applies."""
    if window_id != alert.opened:
        return "a new window has started"
    threshold_percent = 100 if alert.exhausted else WARNING_PERCENT
    is_below_threshold = spent * 100 < cap_amount * threshold_percent
    if cap_amount > alert.cap.amount and is_below_threshold:
        return "the cap was raised"
    if spent * 100 < cap_amount * RECOVERY_PERCENT:
        return "costs were corrected"
    return ""


def _describe(alert: Alert, spent: int) -> str:
    cap = alert.cap
    amounts = f"{format_amount(cap.unit, spent)} of {format_amount(cap.unit, cap.amount)}"
    return f"{amounts} per {cap.window.name.lower()} is spent"
