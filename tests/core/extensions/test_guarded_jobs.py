"""An agent cannot avoid an approval, hide a change from its approver, or choose where its links go."""

from __future__ import annotations

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy, Decision, Schedule, ScheduleKind
from sidecar.core.kernel import results
from tests.core.derived import check_derived
from tests.core.extensions.test_access import AGENT, OPERATOR, SPEC, Life

DELETE = c.DeleteJob(tenant="t", name="j", actor="bot", reason="to begin again")


@pytest.mark.parametrize("required", [ApprovalCondition.AFTER_CHANGE, ApprovalCondition.ALWAYS])
def test_only_an_operator_deletes_a_job_that_needs_approvals(required):
    life = Life()
    for approval in (ApprovalPolicy(required=required), None):  # removing the policy first does not help
        life.apply("j", by=AGENT, approval=approval)
        assert life.do(DELETE, AGENT).reason is results.Reason.APPROVAL_PROTECTED
    assert isinstance(life.do(DELETE, OPERATOR), results.JobDeleted)


def test_agent_may_delete_job_with_budget_only_approval():
    life = Life()
    life.apply("j", by=AGENT, approval=ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET))
    assert isinstance(life.do(DELETE, AGENT), results.JobDeleted)


@pytest.mark.parametrize("approval", [None, ApprovalPolicy(required=ApprovalCondition.AFTER_CHANGE)])
def test_unapproved_change_cannot_enable_automatic_job_removal(approval):
    life = Life()
    life.do(c.SetLimits(limits=c.Limits(jobs_max=1)))
    life.apply("j", approval=approval)
    life.apply("j", by=AGENT, remove_when_over=True, schedule=Schedule(kind=ScheduleKind.ONCE, at_ms=1))
    life.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name="other", spec=SPEC),), actor="bot"), AGENT)
    assert (life.machine.job("t", "j") is None) == (approval is None)
    check_derived(life.machine)


def test_approval_target_set_before_upgrade_is_untrusted_until_confirmed():
    life = Life(level=2)
    policy = ApprovalPolicy(required=ApprovalCondition.AFTER_CHANGE, notify="http://127.0.0.1/hook")
    life.apply("j", by=OPERATOR, approval=policy)
    life.apply("j", by=AGENT, approval=policy, payload=b"first change")
    life.do(c.SetLevel(level=3, release="3", actor="a"))
    life.apply("j", by=OPERATOR, approval=policy, payload=b"first change", description="unrelated")
    life.do(c.TriggerJob(tenant="t", name="j", actor="ann", reason="now"), AGENT)
    (row,) = life.machine.approvals({"t"})
    facts = life.machine.approval_facts(row)
    assert ("payload", "", "first change") in facts.changes
    assert "last approved revision is not known" in facts.warnings[0]
    assert [each.identity for each in facts.changed_by] == ["", "", "operator"]
    assert not life.machine.trusted_approval_target(row)
    life.do(c.TrustApprovalTarget(tenant="t", name="j", notify=policy.notify, actor="ann"), OPERATOR)
    assert life.machine.trusted_approval_target(row) == policy.notify
    check_derived(life.machine)


def test_reapplying_stale_export_does_not_trust_agent_webhook():
    life = Life()
    for by, path in ((AGENT, "first"), (AGENT, "second"), (OPERATOR, "first")):
        life.apply(
            "j",
            by=by,
            approval=ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET, notify=f"http://127.0.0.1/{path}"),
        )
    assert not life.machine.job("t", "j").trusted_notify


def test_approved_revision_survives_revision_limit():
    life = Life()
    life.do(c.SetLimits(limits=c.Limits(job_revisions_max=1)))
    for number in range(5):
        life.apply("j", by=AGENT, approval=ApprovalPolicy(), description=str(number))
    life.do(c.TriggerJob(tenant="t", name="j", actor="ann", reason="now"), AGENT)
    facts = life.machine.approval_facts(next(life.machine.approvals({"t"})))
    assert (facts.changes, facts.revisions_omitted) == ((("description", "0", "4"),), 2)
    check_derived(life.machine)


@pytest.mark.parametrize(
    ("required", "kept"), [(ApprovalCondition.OVER_BUDGET, True), (ApprovalCondition.AFTER_CHANGE, False)]
)
def test_operator_webhook_stays_trusted_until_it_is_replaced(required, kept):
    life = Life()
    ours = "http://127.0.0.1/ours"
    life.apply("j", by=OPERATOR, approval=ApprovalPolicy(required=required, notify=ours))
    for description in ("first", "second"):
        life.apply("j", by=AGENT, approval=ApprovalPolicy(notify="http://127.0.0.1/theirs"), description=description)
    life.do(c.TriggerJob(tenant="t", name="j", actor="ann", reason="now"), AGENT)
    (row,) = life.machine.approvals({"t"})
    approve = {"approval": row.question.approval, "decision": Decision.APPROVE}
    life.do(c.DecideApproval(tenant="t", **approve, actor="ann", reason="fine"), OPERATOR)
    assert life.machine.job("t", "j").trusted_notify == (ours if kept else "")


def notifying(name):
    return ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET, notify=f"http://127.0.0.1/{name}")


def trust_pattern(life, pattern, name=""):
    notify = name and notifying(name).notify
    return life.do(c.TrustApprovalPattern(tenant="t", name=pattern, notify=notify, actor="ann"), OPERATOR)


def trusted(life):
    check_derived(life.machine)
    return {job.name: job.trusted_notify.rpartition("/")[2] for job in life.machine.all_jobs() if job.trusted_notify}


def test_pattern_covers_only_its_jobs_and_its_address():
    life = Life()
    life.apply("care-old", "other", by=AGENT, approval=notifying("chat"))
    life.apply("care-vip", by=OPERATOR, approval=notifying("boss"))
    trust_pattern(life, "care-*", "chat")
    life.apply("care-new", "care-vip", "car", by=AGENT, approval=notifying("chat"))
    life.apply("care-foreign", tenant="u", by=AGENT, approval=notifying("chat"))
    life.apply("care-own", "care-old", by=AGENT, approval=notifying("own"))
    assert trusted(life) == {"care-old": "chat", "care-new": "chat", "care-vip": "boss"}
    trust_pattern(life, "care-*", "next")
    life.apply("care-new", by=AGENT, approval=notifying("next"))
    assert trusted(life)["care-new"] == "next"


def test_withdrawn_pattern_ends_trust_unless_another_covers_it():
    life = Life()
    trust_pattern(life, "*", "chat")
    trust_pattern(life, "b*", "chat")
    life.apply("a", "b", by=AGENT, approval=notifying("chat"))
    assert trust_pattern(life, "a*").message.endswith("trusted patterns: *, b*")
    trust_pattern(life, "*")
    life.apply("c", by=AGENT, approval=notifying("chat"))
    assert trusted(life) == {"b": "chat"}
    assert not any(each.notify_trusted for each in life.machine.job_revisions("t", "a"))
