"""Mutants of switches, tenants, shared limits and budgets."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.coordination.switches import SWITCHES, Switches
from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.extensions.approvals.approvals import Approvals
from sidecar.core.extensions.budgets import overruns
from sidecar.core.extensions.budgets.budgets import Budget, Budgets
from sidecar.core.extensions.budgets.coverage import Coverage
from sidecar.core.extensions.budgets.spending import Spending
from sidecar.core.jobs.limits import shared_limits
from sidecar.core.jobs.limits.limit_queues import LimitQueues
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.ends import RunEnds
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.kernel.costs import NOTHING
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.snapshot import Stored
from sidecar.services.sessions.run_feed import RunFeed

# ---- switches --------------------------------------------------------------------------------------------------------


@register_mutant("jobs-kill", breaks="not-interrupted")
def kill_without_interrupting() -> Patches:
    """Leave active runs uninterrupted when a kill switch is set."""
    yield RunEnds, "kill", lambda self, key, switch: None


@register_mutant("jobs-kill", breaks="pending-while-off")
def leave_what_waits_under_a_switch() -> Patches:
    """Keep pending occurrences when a switch is set, so that they start after it is cleared."""
    yield Occurrences, "on_switch_set", lambda self, key: None


@register_mutant("jobs-kill", breaks="started-while-off pending-while-off digest")
def forget_switches_in_a_snapshot() -> Patches:
    """Forget all switches when a node restores a snapshot."""
    rows = Stored.rows
    yield Stored, "rows", lambda self, which: [] if which is SWITCHES else rows(self, which)


@register_mutant("jobs-kill", breaks="stale-fence")
def ignore_the_kill_epoch() -> Patches:
    """Accept a fencing token that was issued before a kill switch was set, once that switch has been cleared."""
    yield Switches, "killed_by", lambda self, tenant, kill_epoch: ""


@register_mutant("jobs-cut-off", breaks="acted-after-kill")
def tell_nobody_of_an_interrupt() -> Patches:
    """Record a run's interrupt in the log, but never notify its agent."""
    on_event = RunFeed.on_event
    yield RunFeed, "on_event", lambda self, event: on_event(self, event) if event.kind is Kind.RUN_ASSIGNED else None


# ---- tenants ---------------------------------------------------------------------------------------------------------


@register_mutant("jobs", breaks="rotation")
def start_runs_by_priority_alone() -> Patches:
    """Start runs by priority alone, so that one tenant's urgent jobs starve the other tenants."""
    yield Tenants, "rank", lambda self, tenant: 0


@register_mutant("jobs", breaks="share")
def forget_whose_it_is() -> Patches:
    """Count a tenant's usage only in the cluster's total, so that the tenant's quota is not enforced."""
    add = Usage.add
    yield Usage, "add", lambda self, tenant, change: add(self, "", change)


@register_mutant("jobs-kill", breaks="anothers-switch")
def stop_all_jobs_of_a_name() -> Patches:
    """Apply a job's switch to the jobs with the same name in all tenants."""

    def of_any_tenant(self: Switches, tenant: str, job: str) -> Any:
        found = (rows.get(job) for owner, rows in self._active.items() if not job or owner)
        return next((self.table[switch] for switch in found if switch is not None), None)

    of_scope = Switches.of_scope
    yield Switches, "of_scope", lambda self, *scope: (of_any_tenant if scope[1] else of_scope)(self, *scope)


@register_mutant("jobs-limits", breaks="shared-limit")
def forget_who_uses_a_limit() -> Patches:
    """Free a run's slot in a shared limit as soon as the run has started."""
    yield SharedLimits, "running", lambda self, key: 0


@register_mutant("jobs-limits", breaks="held-limit")
def go_on_after_too_many_requests() -> Patches:
    """Ignore that a shared limit is blocked after an HTTP 429 response, and enforce only its normal maximums."""
    yield shared_limits, "_ramp_admits_ms", lambda row: 0


@register_mutant("jobs-limits", breaks="limit-order")
def serve_requests_by_arrival_alone() -> Patches:
    """Ignore priorities in a limit's queue, so that an urgent request waits behind all earlier requests."""
    yield LimitQueues, "_priority", lambda self, command: 0


@register_mutant("jobs-budgets", breaks="reservation")
def leak_the_share_of_a_lost_run() -> Patches:
    """Keep the budget reservation of a lost run after the run has ended."""
    ended = Spending.on_run_ended

    def keep_reserved(self: Spending, run: Run, end: RunEnd) -> None:
        ended(self, run, end)
        if not end.acknowledged and not run.undelivered:
            self.hold(run.share, 1)

    yield Spending, "on_run_ended", keep_reserved


@register_mutant("jobs-budgets", breaks="reservation")
def reserve_a_share_twice() -> Patches:
    """Keep a run's earlier reservation when the run gets a larger allowance."""
    yield Spending, "_exchange", lambda self, old, new: self.hold(new, 1) or new


@register_mutant("jobs-budgets", breaks="spent")
def forget_what_a_lost_run_spent() -> Patches:
    """Release the allowance of a lost run without charging it to the budget."""
    ended = Spending.on_run_ended
    yield Spending, "on_run_ended", lambda self, run, end: ended(self, replace(run, undelivered=True), end)


@register_mutant("jobs-windows", breaks="spent")
def settle_a_lost_run_in_the_next_window() -> Patches:
    """Settle a lost run in a budget window that started right after the loss, and never held its charge."""
    correct = Budgets.correct
    yield Budgets, "correct", lambda self, keys, job, revision, *costs: correct(self, keys, job, revision + 1, *costs)


@register_mutant("jobs-budgets", breaks="over-budget")
def overlook_reservations() -> Patches:
    """Grant a run the unspent part of a budget, although other runs have reserved that part."""
    left = Budget.remaining_under
    yield Budget, "remaining_under", lambda self, cap, reserved=NOTHING: left(self, cap)


@register_mutant("jobs-budgets", breaks="over-budget")
def keep_an_allowance_above_a_lowered_cap() -> Patches:
    """Let an active run keep its allowance, although its budget can no longer hold it."""
    yield Coverage, "_overcommitted_units", lambda self, row, known: iter(())


@register_mutant("jobs-overruns", breaks="spent")
def count_an_overrun_against_every_tenant() -> Patches:
    """Charge a fleet budget with a tenant's overrun of its own cap as if it were ordinary spending."""
    yield overruns, "overrun_in", lambda *amounts: NOTHING


@register_mutant("jobs-budgets", breaks="unapproved")
def run_a_change_without_approval() -> Patches:
    """Run a changed job definition before it has been approved."""
    review = Approvals.review
    yield Approvals, "review", lambda self, row, job: review(self, row, replace(job, unapproved=None))
