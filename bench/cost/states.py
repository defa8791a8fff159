"""The dimensions along which the state grows, and the jobs whose calls are measured beside that state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from bench.cost.node import TENANTS, Node
from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs.specification import DAY_MS, ApprovalPolicy, JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.field_bounds import TTL_MAX_MS

WHO: dict[str, Any] = {"actor": "bench", "reason": "measuring"}
HOOK = "https://hooks.example/bench"
BUDGET = "shared"
LIMIT = "shared"
BUDGET_TOKENS = 10**9
STEPS_PER_OCCURRENCE = 10


class Scope(NamedTuple):
    tenant: str
    job: str


GROWN = Scope(TENANTS[0], "grown")
BLOCKED = Scope(TENANTS[0], "blocked")
SCOPES = {"same job": GROWN, "other job": Scope(TENANTS[0], "beside"), "other tenant": Scope(TENANTS[1], "beside")}


def specification(**changes: Any) -> JobSpec:
    """Return a job that uses every extension, and whose history is trimmed from its second run on."""
    fields: dict[str, Any] = {
        "schedule": Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS),
        "budget": BUDGET,
        "estimated_tokens": 10,
        "limits": (LIMIT,),
        "on_failure": HOOK,
        "on_missed": HOOK,
        "expected_within_ms": DAY_MS,
        "history_count": 1,
    }
    return JobSpec(owner="bench", runbook_url="https://runbooks.example/", **fields | changes)


def define(node: Node, scope: Scope, **changes: Any) -> None:
    """Create or change a job, and give it its next due time as the scheduler would."""
    definition = c.JobDefinition(tenant=scope.tenant, name=scope.job, spec=specification(**changes))
    node.apply(c.ApplyJobs(jobs=(definition,), **WHO))
    node.apply(settlement(node, scope))


def settlement(node: Node, scope: Scope, *due_ms: int) -> c.SettleDue:
    job = node.machine.job(*scope)
    now_ms = node.clock.wall_ms()
    assert job is not None
    settled = c.Settlement(
        tenant=job.tenant,
        name=job.name,
        revision=job.revision,
        settled_ms=job.settled_ms,
        through_ms=now_ms,
        next_due_ms=now_ms + DAY_MS,
        due=tuple(map(c.Due, due_ms)),
    )
    return c.SettleDue(settlements=(settled,))


def open_session(node: Node, tenant: str) -> str:
    opened = c.OpenSession(tenant=tenant, suffix="s", ttl_ms=TTL_MAX_MS, connection="c", node="n1")
    session: str = node.apply(opened).session
    return session


def prepare(node: Node) -> None:
    """Create the jobs of ``SCOPES``, with their budgets and limits."""
    budget = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.MONTH, BUDGET_TOKENS),))
    for tenant in TENANTS:
        node.apply(c.SetBudget(tenant=tenant, name=BUDGET, spec=budget, **WHO))
        node.apply(c.SetSharedLimit(tenant=tenant, name=LIMIT, runs_max=100, **WHO))
    for scope in SCOPES.values():
        define(node, scope)


def _trigger(node: Node, scope: Scope = GROWN) -> None:
    node.apply(c.TriggerJob(tenant=scope.tenant, name=scope.job, payload=b"work", **WHO))


def _fail_runs(node: Node, count: int, work: Callable[[dict[str, Any], str], None]) -> None:
    """Run ``count`` triggers that fail for good. ``work`` gets each run's holder and idempotency key."""
    session = open_session(node, GROWN.tenant)
    for _ in range(count):
        _trigger(node)
        node.apply(c.ClaimRun(tenant=GROWN.tenant, session=session, jobs=(GROWN.job,)))
        (run,) = node.machine.session_runs(session)
        holder: dict[str, Any] = {"tenant": run.tenant, "session": session, "run": run.run, "token": run.token}
        work(holder, node.machine.idempotency_key(run))
        node.apply(c.FailRun(**holder, error="broken", retryable=False, spent=Cost(tokens=10)))


def queue_triggers(node: Node, count: int) -> None:
    for _ in range(count):
        _trigger(node)


def hold_occurrences(node: Node, count: int) -> None:
    def leave_in_doubt(holder: dict[str, Any], key: str) -> None:
        about = {"tenant": holder["tenant"], "session": holder["session"], "key": f"{key}-pay"}
        node.apply(c.BeginRecord(**about, owner_loss=c.OwnerLoss.UNKNOWN))
        node.apply(c.FailRecord(**about, attempt=1, retryable=False, in_doubt=True))

    _fail_runs(node, count, leave_in_doubt)
    assert node.machine.jobs(*GROWN, "", 1)[0].unknown == count


def complete_records(node: Node, count: int) -> None:
    session = open_session(node, GROWN.tenant)
    for number in range(count):
        node.apply(c.BeginRecord(tenant=GROWN.tenant, session=session, key=f"grown/{number}"))
        node.apply(c.CompleteRecord(tenant=GROWN.tenant, session=session, key=f"grown/{number}", attempt=1))
    node.write_rows()


def store_steps(node: Node, count: int) -> None:
    def save(holder: dict[str, Any], key: str) -> None:
        for number in range(STEPS_PER_OCCURRENCE):
            node.apply(c.SaveStep(**holder, key=f"{key}-{number}", result=b"answer"))

    _fail_runs(node, count // STEPS_PER_OCCURRENCE, save)


def fail_triggers(node: Node, count: int) -> None:
    """Grow the history with failed triggers, to which no job's ``history_count`` applies."""
    _fail_runs(node, count, lambda holder, key: None)


def add_jobs(node: Node, count: int) -> None:
    """Add jobs with one queued trigger each. The default limit of jobs allows half of the other dimensions' size."""
    for number in range(count // 2):
        scope = GROWN._replace(job=f"many-{number}")
        define(node, scope)
        _trigger(node, scope)


def _queue_blocked(node: Node, count: int, **changes: Any) -> None:
    define(node, BLOCKED, **changes)
    for _ in range(count):
        _trigger(node, BLOCKED)
    check_blocked(node)


def check_blocked(node: Node) -> None:
    """Ask for a run of ``BLOCKED``, so that its triggers wait for their budget. Changing a budget releases them."""
    session = open_session(node, BLOCKED.tenant)
    node.apply(c.ClaimRun(tenant=BLOCKED.tenant, session=session, jobs=(BLOCKED.job,)))
    node.apply(c.CloseSession(tenant=BLOCKED.tenant, session=session))


def queue_for_budget(node: Node, count: int) -> None:
    """Queue triggers of a further job, each of which costs more than is left of the shared budget."""
    _queue_blocked(node, count, estimated_tokens=2 * BUDGET_TOKENS)
    assert node.machine.count_budget_waiters((GROWN.tenant, BUDGET)) == count


def queue_for_approval(node: Node, count: int) -> None:
    _queue_blocked(node, count, approval=ApprovalPolicy())


DIMENSIONS: dict[str, Callable[[Node, int], None]] = {
    "triggers": queue_triggers,
    "holds": hold_occurrences,
    "records": complete_records,
    "steps": store_steps,
    "history": fail_triggers,
    "jobs": add_jobs,
    "budget-waits": queue_for_budget,
    "approvals": queue_for_approval,
}
