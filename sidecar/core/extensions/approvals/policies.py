"""Comparison of a job's approval policies before and after a change."""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy, Decision, JobSpec

# The policy that applies to a request about a budget or an action if the job has none.
DEFAULT_POLICY = ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET)


def within_ms_of(spec: JobSpec) -> int:
    return (spec.approval or DEFAULT_POLICY).within_ms


def weakenings(before: ApprovalPolicy, after: ApprovalPolicy | None) -> list[str]:
    """Describe each way in which ``after`` gives approvers less control. The texts contain no user input."""
    if after is None:
        return ["This change removes the approval. Later runs and changes will need none."]
    found = []
    is_required_less_often = after.required > before.required
    if is_required_less_often:
        found.append(f"required goes from {before.required.name.lower()} to {after.required.name.lower()}")
    if after.otherwise is Decision.APPROVE and before.otherwise is Decision.REJECT:
        found.append("a request that nobody answers will be approved")
    if after.within_ms < before.within_ms:
        found.append("approvers get less time to decide")
    if before.notify and after.notify != before.notify:
        found.append("requests go to another address" if after.notify else "nobody is notified of requests")
    return [f"This change weakens the approval: {each}." for each in found]


def policy_for_change(before: ApprovalPolicy, after: ApprovalPolicy | None) -> ApprovalPolicy:
    """Return the policy for the approval of a change, given the job's policies before and after that change."""
    if after is None or weakenings(before, after):
        # A timeout must never approve a change that removes or weakens the policy.
        return replace(before, otherwise=Decision.REJECT)
    # The new policy is at least as strict as the old one, so its deadline and its default decision apply at once.
    return replace(before, otherwise=after.otherwise, within_ms=after.within_ms)
