"""Authorization: the role that each RPC method and HTTP route requires.

Rules:
1. An operation that is not in the table is rejected for every caller.
2. A role applies to one tenant or to all tenants. Fleet-wide changes (``FLEET``) and administrator operations require a
   role that applies to all tenants.
3. Some operations need a higher role for certain requests (authority.py). For example, an agent can release its own
   lease, but only an operator can release another session's lease.
"""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.descriptor import MethodDescriptor

from sidecar.core.kernel.identity import Role

_TABLE: Mapping[Role, str] = {
    Role.NOBODY: """
        AccessService.CheckAccess
        ApprovalService.OpenApprovalLink ApprovalService.RedeemApprovalLink
        Health.Check Health.List Health.Watch ServerReflection.ServerReflectionInfo
    """,
    Role.VIEWER: """
        SessionService.GetSession SessionService.ListSessions
        LeaseService.CheckLease LeaseService.GetLease LeaseService.ListLeases LeaseService.ObserveLease
        DedupService.GetRecord DedupService.ListRecords
        JobService.GetJob JobService.ListJobs JobService.ListJobRevisions JobService.PreviewJob
        JobService.ListOccurrences JobService.ExplainOccurrence JobService.GetRun JobService.ListRuns
        SwitchService.GetSwitch SwitchService.ListSwitches
        WatchService.Watch
        ClusterService.GetStatus
        AuditService.ListChanges
        OverviewService.GetOverview StoryService.GetStory
        TenantService.ListTenants
        LimitService.ListLimits
        BudgetService.ListBudgets BudgetService.ListUnsettledRuns ApprovalService.ListApprovals
    """,
    Role.AGENT: """
        SessionService.Connect SessionService.OpenSession SessionService.RenewSession SessionService.CloseSession
        SessionService.ReportStalls
        LeaseService.AcquireLease LeaseService.ReleaseLease LeaseService.TransferLease LeaseService.CheckpointLease
        LeaseService.RetireElection
        DedupService.BeginRecord DedupService.CompleteRecord DedupService.FailRecord
        JobService.ApplyJobs JobService.DeleteJob JobService.TriggerJob JobService.RetryOccurrence
        JobService.TriggerJobOnce JobService.GetOccurrence
        JobService.ServeJobs JobService.ClaimRun JobService.CheckpointRun JobService.CompleteRun JobService.FailRun
        JobService.AcknowledgeInterrupt JobService.SaveStep JobService.GetStep JobService.ReportCalls
        SwitchService.SetSwitch SwitchService.ClearSwitch
        LimitService.HoldLimit LimitService.TakeFromLimit
        BudgetService.ExtendShare BudgetService.SettleRun
    """,
    Role.OPERATOR: """
        AccessService.CreateToken AccessService.RevokeToken AccessService.ListTokens
        DedupService.ResolveRecord StoryService.GetStoredValue
        LimitService.SetLimit
        BudgetService.SetBudget BudgetService.RaiseBudget BudgetService.ApplyFile
        ApprovalService.DecideApproval ApprovalService.CreateApprovalLink ApprovalService.TrustApprovalTarget
        TenantService.SetTenantHooks TenantService.TestHooks
        JobService.RollbackJob JobService.BackfillJob JobService.ResolveOccurrence JobService.InterruptRun
    """,
    Role.ADMIN: """
        ClusterService.TransferLeadership ClusterService.TakeSnapshot ClusterService.GetDigest
        ClusterService.RaiseFeatureLevel ClusterService.SaveBackup ClusterService.ChangeMember
        TenantService.SetTenantShares
    """,
}
NEEDED: Mapping[str, Role] = {name: role for role, names in _TABLE.items() for name in names.split()}

# Calls that affect the whole fleet when the tenant is empty, with the role that they then require.
FLEET: Mapping[str, Role] = {
    "SwitchService.SetSwitch": Role.OPERATOR,
    "SwitchService.ClearSwitch": Role.OPERATOR,
    "LimitService.SetLimit": Role.OPERATOR,
    "LimitService.HoldLimit": Role.OPERATOR,
    "BudgetService.SetBudget": Role.OPERATOR,
    "BudgetService.RaiseBudget": Role.OPERATOR,
    "TenantService.SetTenantHooks": Role.OPERATOR,
    "TenantService.TestHooks": Role.OPERATOR,
    "AccessService.CreateToken": Role.OPERATOR,
    "AccessService.RevokeToken": Role.OPERATOR,
}

# Calls that create a credential. The token of a dashboard link may not make them, whatever its role, because the new
# credential would outlive the link.
CREATES_CREDENTIAL = frozenset({"AccessService.CreateToken", "ApprovalService.CreateApprovalLink"})

# These routes on ``http_listen`` need no role, because health probes and Prometheus have no identity. Each dashboard
# request needs the role of the API operation that it calls.
ROUTES: Mapping[str, Role] = {"/healthz": Role.NOBODY, "/readyz": Role.NOBODY, "/metrics": Role.NOBODY}


def name_of(method: MethodDescriptor) -> str:
    """Return a name such as ``LeaseService.GetLease``. Method names alone are not unique across services."""
    return f"{method.containing_service.name}.{method.name}"
