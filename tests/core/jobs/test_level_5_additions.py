"""Additions of level 5 whose other tests do not use ``World``, or lower a threshold, so scenarios.py misses them.

scenarios_0_5.bin was recorded with this file in a checkout of release 0.5.0.
"""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy
from sidecar.core.jobs.sweeps import ROWS_PER_SLICE, SLICE_MS, SWEEPS
from sidecar.core.kernel.results import LeaseGranted, Rejected
from tests.core.job_world import WHO, World

URL = "http://127.0.0.1/chat"


@pytest.mark.gate
@pytest.mark.parametrize("mode", [c.SwitchMode.KILL, c.SwitchMode.DRAIN, c.SwitchMode.PAUSE])
@pytest.mark.parametrize("resumes_early", [False, True])
def test_long_backlog_is_swept_in_slices(mode, resumes_early):
    world = World(level=5)
    # Bypass ``do``, so that the recorded log starts with the backlog in its snapshot.
    trigger = c.Request(command=c.TriggerJob(tenant="t", name="j", payload=b"x", **WHO))
    for _ in range(ROWS_PER_SLICE + 10):
        world.machine.apply(world.machine.stamp, trigger)
    switch = world.switch(mode)
    assert world.machine.collect_state()[SWEEPS]
    if resumes_early:
        world.clear(switch)
    for _ in range(4):
        world.wait(SLICE_MS)
    assert not world.machine.collect_state()[SWEEPS]


def test_killed_lease_is_granted_only_after_resume():
    world = World(level=5)
    acquire = c.AcquireLease(tenant="t", name="x", session=world.session)
    world.do(acquire)
    switch = world.do(c.SetSwitch(mode=c.SwitchMode.KILL, tenant="t", job="x", **WHO)).switch
    world.leave()
    acquire = c.AcquireLease(tenant="t", name="x", session=world.join())
    assert isinstance(world.do(acquire), Rejected)
    world.clear(switch)
    assert isinstance(world.do(acquire), LeaseGranted)


def test_pattern_trusts_its_target_until_withdrawn():
    world = World(level=5, approval=ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET, notify=URL))
    for notify in (URL, ""):
        world.do(c.TrustApprovalPattern(tenant="t", name="j*", notify=notify, actor="ann"))
        assert world.machine.job("t", "j").trusted_notify == notify


def test_key_words_notices_and_arguments_are_stored():
    world = World(level=5)
    world.trigger(key="order", key_words=b"12345678")
    assert world.row.key_words == b"12345678"
    call = c.Call(number=1, kind=1, state=c.CallState.REUSED, notice=1)
    world.do(c.ReportCalls(**world.holder, calls=(call,)))
    assert [each.call for each in world.machine.calls_of(world.row)] == [call]
    world.begin("mail", arguments="to:1f")
    assert world.machine.record("t", world.key("mail")).effect.placement.arguments == "to:1f"


def test_incident_of_a_hold_needs_no_success():
    world = World(level=5, on_failure=URL, on_recovery=URL)
    world.trigger()
    world.effect("mail", in_doubt=True)
    world.fail()
    assert world.row.held
    incidents = world.machine._context.part(Notifications).troubles
    assert not incidents["t", "j"].needs_success
    world.settle("mail")
    world.complete()
    assert not incidents
