"""Agents cannot change a protected job by any path, and cannot shed an operator's decision by redefining a job."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.specification import Schedule, ScheduleKind, WebhookTargets
from sidecar.core.kernel import results
from sidecar.core.kernel.results import JobChange, Reason
from tests.core.derived import check_derived
from tests.core.extensions.test_access import AGENT, OPERATOR, Life
from tests.core.job_specs import SPEC
from tests.core.jobs.test_definitions import NEW, NEWEST, OLD, Code

WHO = {"actor": "bot", "reason": "test"}
PROTECTED = replace(SPEC, protected=True)


def applying(name="j", source="", **fields):
    return c.ApplyJobs(
        jobs=(c.JobDefinition(tenant="t", name=name, spec=replace(SPEC, **fields), source=source),), **WHO
    )


@pytest.fixture
def life():
    life = Life()
    life.apply("j", by=OPERATOR, protected=True)
    return life


@pytest.mark.parametrize(
    "command",
    [
        applying(payload=b"other"),
        applying(payload=b"other", protected=True),
        applying("new", protected=True),
        applying("new", free=True),
        c.DeleteJob(tenant="t", name="j", **WHO),
        c.TriggerJob(tenant="t", name="j", payload=b"", **WHO),
        *(c.SetSwitch(mode=mode, tenant="t", job="j", **WHO) for mode in c.SwitchMode),
    ],
)
def test_only_operator_may_change_protected_job(life, command):
    refusal = life.do(command, AGENT)
    assert refusal.reason is Reason.JOB_PROTECTED and "sk an operator" in refusal.message
    assert (life.machine.job("t", "j").spec, life.machine.job("t", "new")) == (PROTECTED, None)
    assert not isinstance(life.do(command, OPERATOR), results.Rejected)


@pytest.mark.parametrize("protected", [False, True])
def test_unchanged_agent_apply_keeps_protection_and_source(life, protected):
    assert life.do(applying(protected=protected, source="other.yaml"), AGENT).jobs[0].change is JobChange.UNCHANGED
    job = life.machine.job("t", "j")
    assert (job.spec, job.source) == (PROTECTED, "")


def test_agent_can_change_job_after_protection_is_removed(life):
    life.apply("j", by=OPERATOR, free=True)
    life.apply("j", by=AGENT, free=True, payload=b"other")
    assert life.machine.job("t", "j").spec.payload == b"other"


def test_an_agent_cannot_evict_a_finished_job_by_creating_others():
    life = Life()
    life.do(c.SetLimits(limits=c.Limits(jobs_max=1)))
    life.apply("j", protected=True, remove_when_over=True, schedule=Schedule(kind=ScheduleKind.ONCE, at_ms=1))
    assert life.do(applying("new"), AGENT).reason is Reason.JOBS_FULL


def test_a_pause_outlasts_deleting_and_creating_the_job():
    life = Life()
    life.apply("j", by=AGENT)
    life.set(OPERATOR)
    assert isinstance(life.do(c.DeleteJob(tenant="t", name="j", **WHO), AGENT), results.JobDeleted)
    life.apply("j", by=AGENT)
    assert life.do(c.TriggerJob(tenant="t", name="j", **WHO), AGENT).reason is Reason.SWITCHED_OFF


@pytest.mark.parametrize(
    ("options", "default", "is_sent"),
    [
        ({"on_missed": "j"}, "", False),
        ({"on_missed": "j", "protected": True}, "", True),
        ({"on_missed": "j"}, "j", True),
        ({}, "j", True),
    ],
)
def test_an_agent_cannot_send_a_payload_through_a_notification(life, options, default, is_sent):
    life.do(c.SetWebhooks(tenant="t", hooks=WebhookTargets(on_missed=default), **WHO))
    life.apply("late", **options)
    life.do(c.ReportLate(tenant="t", name="late", met_ms=0, by_ms=1))
    (row,) = life.machine.notifications.values()
    assert (row.next_ms >= 0, "is protected" in row.trouble) == (is_sent, not is_sent)


@pytest.mark.gate
@pytest.mark.parametrize("replaces", [False, True])
def test_no_definition_from_code_changes_the_job(replaces):
    world = Code()
    world.send(OLD, replaces=replaces)
    world.send(NEW, replaces=replaces)
    protected = replace(NEW, protected=True)
    world.edit(protected)
    world.leave(world.last)  # OLD becomes active again
    assert world.spec == protected
    assert world.send(NEWEST, replaces=replaces).jobs[0].change is JobChange.UNCHANGED
    assert world.spec == protected
    world.edit(NEW)
    assert world.spec == NEW
    check_derived(world.machine)


def test_pending_definition_does_not_change_newly_protected_job():
    world = Code()
    protected = replace(NEW, protected=True)
    world.send(OLD)
    world.edit(protected)
    world.edit(OLD)
    world.send(NEWEST)
    world.do(c.SetLimits(limits=c.Limits(job_bytes_max=1)))
    world.leave(world.last)  # OLD waits for capacity
    assert world.spec == NEWEST
    world.do(c.RollbackJob(tenant="t", name="d", to_revision=2, **WHO))
    world.do(c.SetLimits(limits=c.Limits()))
    assert world.spec == protected


def test_code_cannot_protect_a_job():
    world = Code()
    assert world.send(replace(OLD, protected=True)).reason is Reason.JOB_PROTECTED
    assert world.spec is None
