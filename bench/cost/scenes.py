"""The table of everything that is measured: short sequences of calls, which together use every call and command.

A scene leaves the state as large as it found it, so it can be repeated. ``wind_up`` is the exception.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from bench.cost.node import Node
from bench.cost.states import (
    BUDGET,
    BUDGET_TOKENS,
    HOOK,
    LIMIT,
    WHO,
    Scope,
    check_blocked,
    define,
    open_session,
    settlement,
)
from bench.cost.states import specification as job_specification
from sidecar.core import commands as c
from sidecar.core.jobs.specification import DAY_MS, ApprovalPolicy, Overlap
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL, RELEASES

RUN_WITH_STEP = "a run with a step"
# Longer than the overview and the status keep the results of their scans.
CACHES_MS = 61_000


class Agent:
    """A session that works on one job. ``page_size`` is that of all its listings."""

    def __init__(self, node: Node, scope: Scope, page_size: int) -> None:
        self.node = node
        self.scope = scope
        self.page_size = page_size
        self.tenant, self.job = scope
        self.session = open_session(node, scope.tenant)
        self.call = partial(node.call, tenant=scope.tenant)
        self.operate = partial(self.call, **WHO)
        self.work = partial(self.call, session_id=self.session)
        self.list = partial(self.call, page_size=page_size)

    def unique(self, name: str) -> str:
        return f"{name}-{self.node.machine.revision}"

    async def claim(self, case: str = "") -> Any:
        return (await self.work("ClaimRun", case, jobs=[self.job])).run

    async def start(self, case: str = "") -> Any:
        """Trigger the job, and return the next run, which belongs to an older trigger if the job has a queue."""
        await self.operate("TriggerJob", case, name=self.job, payload=b"work")
        return await self.claim(case)

    async def report(self, method: str, run: Any, case: str = "", **fields: Any) -> Any:
        return await self.work(method, case, run_id=run.run_id, token=run.token, **fields)

    async def finish_next(self) -> None:
        if (run := await self.claim()).run_id:
            await self.report("CompleteRun", run)

    def occurrence_of(self, run: Any) -> dict[str, Any]:
        return {"job": self.job, "due_wall_ms": run.due_wall_ms, "sequence": run.sequence}


async def run_with_step(agent: Agent) -> None:
    run = await agent.start(RUN_WITH_STEP)
    await agent.report("SaveStep", run, RUN_WITH_STEP, key=f"{run.idempotency_key}-ask", result=b"answer")
    await agent.report("ReportCalls", run, RUN_WITH_STEP, calls=[{"number": 1, "kind": 1, "state": 2}])
    await agent.report("CompleteRun", run, RUN_WITH_STEP, spent={"tokens": 10})


async def run_and_retry(agent: Agent) -> None:
    run = await agent.start()
    step = f"{run.idempotency_key}-ask"
    await agent.report("SaveStep", run, key=step, result=b"answer")
    await agent.call("GetStep", run_id=run.run_id, key=step)
    await agent.report("CheckpointRun", run, state=b"state")
    await agent.report("ExtendShare", run, spent={"tokens": 10}, needed={"tokens": 10})
    await agent.call("GetRun", run_id=run.run_id)
    await agent.list("ListRuns")
    await agent.report("FailRun", run, error="broken", spent={"tokens": 20})
    await agent.operate("SettleRun", run_id=run.run_id, spent={"tokens": 10})
    await agent.call("ExplainOccurrence", "failed", job=agent.job, due_wall_ms=run.due_wall_ms)
    await agent.call("GetStory", **agent.occurrence_of(run))
    await agent.call("GetOccurrence", **agent.occurrence_of(run))
    await agent.call("GetStoredValue", **agent.occurrence_of(run), key=step)
    for dry_run in (True, False):
        await agent.operate("RetryOccurrence", **agent.occurrence_of(run), dry_run=dry_run)
    run = await agent.claim()
    await agent.operate("InterruptRun", run_id=run.run_id)
    await agent.report("AcknowledgeInterrupt", run)
    await agent.operate("RetryOccurrence", **agent.occurrence_of(run))
    await agent.operate("InterruptRun", "cancel", **agent.occurrence_of(run))
    await agent.operate("RetryOccurrence", **agent.occurrence_of(run))
    await agent.finish_next()


async def effects(agent: Agent) -> None:
    await agent.operate("TriggerJobOnce", name=agent.job, key=agent.unique("request"))
    run = await agent.claim()
    sent = f"{run.idempotency_key}-send"
    paid = f"{run.idempotency_key}-pay"
    for key in (sent, paid):
        await agent.work("BeginRecord", key=key, owner_loss="OWNER_LOSS_POLICY_UNKNOWN")
    await agent.work("CompleteRecord", key=sent, attempt=1)
    await agent.work("FailRecord", key=paid, attempt=1, in_doubt=True)
    await agent.call("GetRecord", key=paid)
    await agent.report("FailRun", run, "effect in doubt", error="no response")
    await agent.operate("ResolveRecord", key=paid, attempt=1, resolution="RESOLUTION_COMPLETED")
    await agent.finish_next()
    run = await agent.start()
    await agent.work("BeginRecord", key=f"{run.idempotency_key}-pay", owner_loss="OWNER_LOSS_POLICY_UNKNOWN")
    await agent.work("FailRecord", key=f"{run.idempotency_key}-pay", attempt=1, in_doubt=True)
    await agent.report("FailRun", run, "effect in doubt", error="no response")
    succeeded = "OCCURRENCE_RESOLUTION_SUCCEEDED"
    await agent.operate("ResolveOccurrence", **agent.occurrence_of(run), attempt=run.attempt, resolution=succeeded)


async def due_times(agent: Agent) -> None:
    node = agent.node
    node.apply(c.Tick())
    await node.command(settlement(node, agent.scope, node.clock.wall_ms()))
    await agent.finish_next()
    to_ms = node.clock.wall_ms() - node.machine.revision % 10_000 * DAY_MS
    for dry_run in (True, False):
        await agent.operate(
            "BackfillJob", name=agent.job, from_wall_ms=to_ms - DAY_MS, to_wall_ms=to_ms, dry_run=dry_run
        )
    await agent.finish_next()
    await agent.call("ExplainOccurrence", "no occurrence", job=agent.job, due_wall_ms=to_ms - 1)
    for _ in range(2):  # to replace what the two runs may have taken from the job's queue
        node.apply(c.TriggerJob(tenant=agent.tenant, name=agent.job, **WHO))
    await agent.finish_next()


async def definitions(agent: Agent) -> None:
    node = agent.node
    named = {"tenant": agent.tenant, "name": agent.job}
    spec = (await agent.call("GetJob", name=agent.job)).job.spec
    spec.description = agent.unique("changed")
    limit = {"tenant": agent.tenant, "name": LIMIT, "bounds": {"runs_at_once": 100}, **WHO}
    for dry_run in (True, False):
        await node.call("ApplyJobs", jobs=[{**named, "spec": spec}], dry_run=dry_run, **WHO)
    for dry_run in (True, False):
        await agent.operate("RollbackJob", name=agent.job, dry_run=dry_run)
    for dry_run in (True, False):
        await agent.call("ApplyFile", limits=[limit], apply={"jobs": [{**named, "spec": spec}], **WHO}, dry_run=dry_run)
    await agent.call("ListJobRevisions", name=agent.job)
    await agent.call("PreviewJob", name=agent.job, count=3)
    await agent.operate("DeleteJob", name=agent.job, dry_run=True)
    define(node, agent.scope, overlap=Overlap.CANCEL_RUNNING, history_count=spec.history_count)
    await agent.operate("TriggerJob", "cancelling others", name=agent.job, payload=b"work")
    define(node, agent.scope, history_count=spec.history_count)
    await agent.finish_next()
    coded = agent.scope._replace(job=agent.unique("coded"))
    await node.command(
        c.DefineJob(tenant=coded.tenant, name=coded.job, session=agent.session, spec=job_specification())
    )
    node.apply(settlement(node, coded))
    await agent.operate("DeleteJob", "idle", name=coded.job)


async def approvals(agent: Agent) -> None:
    node = agent.node
    gated = agent.scope._replace(job="gated")
    define(node, gated, approval=ApprovalPolicy(notify=HOOK))
    await agent.operate("TrustApprovalTarget", job=gated.job, notify=HOOK)
    for name, notify in (("pattern", HOOK), ("withdraw pattern", "")):
        await agent.operate("TrustApprovalTarget", name, job="care-*", notify=notify)
    for by_link in (True, False):
        await agent.operate("TriggerJob", "needing approval", name=gated.job)
        approval = (await agent.call("ListApprovals", "of one job", job=gated.job)).approvals[0].approval_id
        if by_link:
            link = (await agent.operate("CreateApprovalLink", approval_id=approval)).link
            await node.call("OpenApprovalLink", link=link)
            await node.call("RedeemApprovalLink", link=link, decision="DECISION_REJECT", **WHO)
        else:
            await agent.operate("DecideApproval", approval_id=approval, decision="DECISION_REJECT")


async def switches(agent: Agent) -> None:
    scopes = {"job": {"scope": "SWITCH_SCOPE_JOB", "job": agent.job}, "tenant": {"scope": "SWITCH_SCOPE_TENANT"}}
    for name, scope in scopes.items():
        await agent.operate("SetSwitch", **scope, mode="SWITCH_MODE_PAUSE", dry_run=True)
        switch = (await agent.operate("SetSwitch", f"pause {name}", **scope, mode="SWITCH_MODE_PAUSE")).switch.switch_id
        await agent.call("GetSwitch", switch_id=switch)
        await agent.operate("ClearSwitch", switch_id=switch, dry_run=True)
        await agent.operate("ClearSwitch", f"resume {name}", switch_id=switch)


async def sessions_and_leases(agent: Agent) -> None:
    node = agent.node
    tenant = agent.tenant
    other = (await agent.call("OpenSession", ttl_ms=60_000)).session.session_id
    await node.command(c.AttachSession(tenant=tenant, session=other, connection="c", node="n1"))
    await agent.call("GetSession", session_id=other)
    await node.command(c.RenewSessions(sessions=(other,)))
    token = (await agent.work("AcquireLease", name="lock", election={"owner": "bench"})).token
    await agent.call("ReportStalls", session_id=other, stalls=[{"cause": "STALL_CAUSE_BLOCKED_LOOP", "lease": "lock"}])
    await agent.work("CheckpointLease", name="lock", token=token, sequence=1, state=b"42")
    await agent.call("CheckLease", name="lock", token=token)
    await agent.call("GetLease", name="lock")
    node.apply(c.AcquireLease(tenant=tenant, name="lock", session=other, waiter="w", wait_ms=1_000))
    await node.command(c.CancelWait(tenant=tenant, name="lock", session=other, waiter="w"))
    node.apply(c.AcquireLease(tenant=tenant, name="lock", session=other, waiter="w", wait_ms=1_000))
    await node.command(c.CancelWaits(tenant=tenant, session=other, waits=(("lock", "w"),)))
    await agent.work("TransferLease", name="lock", token=token, to_session_id=other)
    token = node.machine.session_leases(other)[0][1]
    await agent.call("ReleaseLease", name="lock", token=token, session_id=other)
    await agent.operate("RetireElection", name="lock")
    await node.command(c.ReportStalls(tenant=tenant, session=other))
    await agent.operate("TriggerJob", name=agent.job, payload=b"work")
    await agent.call("ServeJobs", session_id=other, jobs=[agent.job], slots=1, plain_keys=True, follows_paths=True)
    (run,) = node.machine.session_runs(other)
    await node.command(c.DeliverRun(tenant=tenant, session=other, run=run.run, token=run.token))
    await node.command(c.SetUnreachableNodes(nodes=("n1",)))
    await node.command(c.SetUnreachableNodes(nodes=()))
    await node.command(c.DetachSession(session=other, connection="c"))
    await agent.call("CloseSession", session_id=other)
    node.clock.now_ms += CACHES_MS  # for the backoff of the run that was lost
    await agent.finish_next()


async def settings(agent: Agent) -> None:
    node = agent.node
    name = agent.unique("token")
    cap = {"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_MONTH", "amount": BUDGET_TOKENS}
    for dry_run in (True, False):
        await agent.operate("SetBudget", name=BUDGET, spec={"caps": [cap], "owner": name}, dry_run=dry_run)
        await agent.operate("SetLimit", name=LIMIT, bounds={"runs_at_once": 100}, dry_run=dry_run)
    check_blocked(node)
    await agent.operate("RaiseBudget", name=BUDGET, by={"tokens": 1}, for_ms=DAY_MS)
    check_blocked(node)
    await agent.call("TakeFromLimit", name=LIMIT, requests=1)
    await node.command(c.LeaveLimit(tenant=agent.tenant, request="none"))
    await agent.operate("HoldLimit", name="held", for_ms=1)
    await agent.operate("SetTenantShares", shares={"sessions": 1_000})
    await agent.operate("SetTenantHooks", hooks={"on_recovery": HOOK})
    digest = hashlib.sha256(name.encode()).digest()
    await agent.operate("CreateToken", name=name, role=Role.VIEWER, sha256=digest, expires_after_ms=DAY_MS)
    await agent.operate("RevokeToken", name=name)
    await node.call("CheckAccess", call="TriggerJob", job_tenant=agent.tenant, job=agent.job)


async def listings(agent: Agent) -> None:
    for method in ("ListSessions", "ListLeases", "ListRecords", "ListJobs", "ListSwitches", "ListChanges"):
        await agent.list(method)
    for method in ("ListBudgets", "ListUnsettledRuns", "ListLimits", "ListTokens", "ListApprovals"):
        await agent.call(method)
    await agent.node.call("ListTenants")
    await agent.list("ListRecords", "rare state", state="RECORD_STATE_RETRYABLE")
    await agent.list("ListRecords", "rare prefix", prefix="none")
    await agent.list("ListJobs", "rare prefix", prefix="none")
    await agent.list("ListChanges", "rare object", object="none")
    for name, scope in {"job": {"job": agent.job}, "tenant": {}}.items():
        await agent.list("ListOccurrences", name, **scope)
        await agent.list("ListOccurrences", f"held of {name}", **scope, held_only=True)
        await agent.list("ListOccurrences", f"failed of {name}", **scope, state="OCCURRENCE_STATE_FAILED")
        await agent.list("ListOccurrences", f"rare state of {name}", **scope, state="OCCURRENCE_STATE_MISSED")
        await agent.list(
            "ListOccurrences", f"recent of {name}", **scope, ended_since_wall_ms=agent.node.clock.wall_ms()
        )
    await agent.list("ListOccurrences", "across jobs", newest_first=True)
    await agent.list("ListOccurrences", "across jobs by key", trigger_key="none")
    await agent.call("ExplainOccurrence", "latest", job=agent.job)


async def monitoring(agent: Agent) -> None:
    node = agent.node
    node.clock.now_ms += CACHES_MS
    await node.call("GetStatus", "first in a minute")
    await node.call("GetStatus")
    await agent.call("GetOverview", "first in a second")
    await agent.call("GetOverview", "search", search="none")
    await node.poll("metrics sampler", node.sample_metrics)
    await node.poll("readiness check", node.sampler.check_ready)
    await node.poll("scheduler", node.scheduler.poll)
    await node.poll("notifier", node.notifier.poll)


async def cluster_commands(agent: Agent) -> None:
    node = agent.node
    for command in (
        c.Tick(),
        c.SetLimits(limits=node.machine.limits),
        c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="bench"),
        c.SetClusterName(cluster="bench"),
        c.SetClusterIdentity(identity="bench"),
        c.SetTzdata(version=node.machine.tzdata or "none"),
        c.AuditOperation(**WHO),
        c.ShortenHistory(),
        c.ReportLate(tenant=agent.tenant, name=agent.job, met_ms=0, by_ms=1),
        c.RecordDelivery(number=0, tries=0),
        c.RecordMessage(sent=((0, 0, 1),)),
        c.ReportCertificates(nodes=("n1",), reason="expires soon"),
        c.ReportCertificates(nodes=()),
        c.ReportVoter(node="n1", is_unavailable=True, reason="unreachable"),
        c.ReportVoter(node="n1", is_unavailable=False),
    ):
        await node.command(command)


async def wind_up(agent: Agent) -> None:
    """Kill the job, queue as many triggers as that has ended, and delete the job."""
    node = agent.node
    queued, _ = agent.node.machine.count_unfinished(*agent.scope)
    killed = await agent.operate(
        "SetSwitch", "kill job", scope="SWITCH_SCOPE_JOB", job=agent.job, mode="SWITCH_MODE_KILL"
    )
    await agent.operate("ClearSwitch", "after a kill", switch_id=killed.switch.switch_id)
    for _ in range(queued):
        node.apply(c.TriggerJob(tenant=agent.tenant, name=agent.job, payload=b"work", **WHO))
    await agent.operate("DeleteJob", name=agent.job)


SCENES: tuple[Callable[[Agent], Awaitable[None]], ...] = (
    cluster_commands, run_with_step, run_and_retry, effects, due_times, definitions, approvals, switches,
    sessions_and_leases, settings, listings, monitoring,
)  # fmt: skip
