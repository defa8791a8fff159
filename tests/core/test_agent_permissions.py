"""An agent cannot override, obstruct or hide anything by way of the state machine."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.access import audit
from sidecar.core.jobs.limits import shared_limits
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import (
    ApprovalCondition,
    ApprovalPolicy,
    Decision,
    JobSpec,
    Retry,
    Schedule,
    ScheduleKind,
)
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import Done, JobDeleted, OccurrenceCreated, Reason, SwitchIsSet
from tests.core.job_world import DAY_MS, WHO, World

AGENT, OPERATOR, ADMIN = (Author(role.name, role, "ipv4:", "call") for role in (Role.AGENT, Role.OPERATOR, Role.ADMIN))
SPEC = JobSpec(owner="a", runbook_url="https://a.example", schedule=Schedule(kind=ScheduleKind.MANUAL))
JOB = ("t", "j")
TENANT = ("t", "")
FLEET = ("", "")


def pause(world, scope, by, mode=c.SwitchMode.PAUSE):
    return world.do(c.SetSwitch(mode=mode, tenant=scope[0], job=scope[1], **WHO), by)


def override(world, by, for_fleet=False):
    world.created = world.do(c.TriggerJob(tenant="t", name="j", despite_pause=True, for_fleet=for_fleet, **WHO), by)
    return world.created


def rows(world):
    return list(world.machine.audit_entries())


@pytest.mark.gate
@pytest.mark.parametrize(
    ("pauses", "rejected", "accepted"),
    [
        ({JOB: AGENT}, (Author("another", Role.AGENT, "ipv4:", "call"),), (AGENT,)),
        ({JOB: OPERATOR}, (AGENT,), (OPERATOR,)),
        ({JOB: None}, (AGENT,), (OPERATOR,)),  # an automatic pause has no author
        ({TENANT: OPERATOR, JOB: AGENT}, (AGENT,), (OPERATOR,)),
        ({TENANT: OPERATOR, JOB: ADMIN}, (OPERATOR,), (ADMIN,)),
        ({FLEET: OPERATOR}, (AGENT, True), (OPERATOR, True)),
        ({FLEET: OPERATOR}, (ADMIN, False), (OPERATOR, True)),
    ],
)
def test_trigger_overrides_only_pauses_its_caller_may_clear(pauses, rejected, accepted):
    world = World()
    switches = [pause(world, scope, by).switch for scope, by in pauses.items()]
    assert override(world, *rejected).reason is Reason.SWITCH_PROTECTED
    assert rows(world)[0].refusal == "SWITCH_PROTECTED"
    override(world, *accepted)
    assert world.row.state is State.RUNNING
    assert rows(world)[0].detail == f"overrode pause {', '.join(switches)}"


def test_only_fleet_operator_overrides_pause_after_restore():
    world = World()
    world.restore()
    assert override(world, AGENT, True).reason is override(world, OPERATOR).reason is Reason.SWITCH_PROTECTED
    assert isinstance(override(world, OPERATOR, True), OccurrenceCreated)


@pytest.mark.gate
@pytest.mark.parametrize("scope", [JOB, TENANT, FLEET])
def test_a_later_pause_stops_a_trigger_that_has_not_started(scope):
    world = World()
    world.leave()
    own = pause(world, JOB, AGENT)
    override(world, AGENT)
    later = pause(world, scope, OPERATOR)
    world.session = world.join()
    assert world.row.state is State.PENDING
    world.clear(own.switch)
    assert world.row.state is State.PENDING
    world.clear(later.switch, scope[0])
    assert world.row.state is State.RUNNING


@pytest.mark.parametrize(("by", "state"), [(AGENT, State.PENDING), (OPERATOR, State.RUNNING)])
def test_retry_by_agent_needs_new_approval(by, state):
    world = World(approval=ApprovalPolicy(required=ApprovalCondition.ALWAYS), retry=Retry(attempts_max=1))
    world.trigger()
    world.do(c.DecideApproval(tenant="t", approval=world.row.question.approval, decision=Decision.APPROVE, **WHO))
    world.fail()
    world.retry(by)
    assert (world.row.state, world.row.question is not None) == (state, by is AGENT)


def test_agent_cannot_retry_rejected_occurrence():
    world = World(approval=ApprovalPolicy(required=ApprovalCondition.ALWAYS))
    world.trigger()
    world.do(c.DecideApproval(tenant="t", approval=world.row.question.approval, decision=Decision.REJECT, **WHO))
    assert world.retry(AGENT).reason is Reason.OCCURRENCE_PROTECTED


def test_agent_cannot_change_record_resolved_by_operator():
    world = World()
    world.trigger()
    world.begin("mail")
    world.settle("mail", c.Resolution.FAILED)
    resolved = world.machine.record("t", world.key("mail"))
    about = {"tenant": "t", "key": resolved.key, "session": world.session, "attempt": 1}
    for command in (c.FailRecord(**about, retryable=True), c.CompleteRecord(**about)):
        assert world.do(command).reason is Reason.RECORD_NOT_RUNNING
    assert world.begin("mail").outcome.name == "FAILED"


def test_agents_cannot_use_up_an_operators_capacity_for_switches():
    world = World()
    world.do(c.SetQuotas(tenant="t", most=(("switches", 1),), **WHO))
    world.define("k")
    pause(world, JOB, AGENT)
    assert pause(world, ("t", "k"), AGENT).reason is Reason.SWITCHES_FULL
    assert isinstance(pause(world, TENANT, OPERATOR, c.SwitchMode.KILL), SwitchIsSet)
    assert pause(world, ("t", "k"), OPERATOR).reason is Reason.SWITCHES_FULL


def test_agents_cannot_use_up_an_operators_capacity_for_limits(monkeypatch):
    monkeypatch.setattr(shared_limits, "SHARED_LIMITS_MAX", 1)
    world = World()
    held = [world.do(c.HoldSharedLimit(tenant="t", name=name, for_ms=DAY_MS, held_by="a")) for name in "ab"]
    done = [world.do(c.SetSharedLimit(tenant="t", name=name, runs_max=1, actor="ann")) for name in "ca"]
    for first, second in (held, done):
        assert isinstance(first, Done) and second.reason is Reason.SHARED_LIMITS_FULL


# ---- the audit log ---------------------------------------------------------------------------------------------------


def apply(world, *names, tenant="t", **fields):
    jobs = tuple(c.JobDefinition(tenant=tenant, name=name, spec=SPEC, **fields) for name in names)
    return world.do(c.ApplyJobs(jobs=jobs, **WHO), AGENT)


def delete(world, name):
    job = world.machine.job("t", name)
    at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": job.settled_ms}
    world.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, next_due_ms=0, **at),)))
    result = world.do(c.DeleteJob(tenant="t", name=name, **WHO), Author("bot", Role.AGENT, "", "DeleteJob", name))
    assert isinstance(result, JobDeleted)


@pytest.mark.gate
def test_largest_apply_evicts_no_audit_entries():
    world = World()
    apply(world, "first")
    delete(world, "j")
    before = rows(world)
    apply(world, *(f"job{number}" for number in range(1_000)))
    assert rows(world)[1:] == before


@pytest.mark.gate
def test_audit_flood_evicts_only_entries_of_same_kind(monkeypatch):
    monkeypatch.setattr(audit, "AGENT_PARTITION_MAX", 3)
    monkeypatch.setattr(audit, "DEFINITIONS_PARTITION_MAX", 3)
    world = World()
    pause(world, JOB, AGENT)
    world.wait(1_000)
    delete(world, "j")
    before = rows(world)
    for _ in range(5):
        apply(world, "k")
        for name in ("k", "missing"):
            world.do(c.TriggerJob(tenant="t", name=name, **WHO), AGENT)
        delete(world, "k")
    assert rows(world)[-2:] == before and len(rows(world)) == 1 + 4 * 3
    world.wait(audit.DELETION_AGE_MS)
    apply(world, "k")
    delete(world, "k")
    assert before[0] not in rows(world)


def test_a_rejected_apply_is_recorded_in_its_tenant():
    world = World()
    apply(world, *(f"job{number}" for number in range(20)), expected_revision=7)
    (row,) = rows(world)
    assert (row.tenant, len(row.objects), bool(row.refusal)) == ("t", audit.REJECTED_OBJECTS_MAX, True)
