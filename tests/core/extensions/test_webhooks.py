"""The notifications that the core queues for jobs."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.notifications.webhooks import BY_HOOK, Notifications
from sidecar.core.kernel.identity import Author, Role
from tests.core.job_world import World


@pytest.mark.parametrize(("by", "targets"), [(None, []), (Author("bot", Role.AGENT, "unix:", "TriggerJob"), ["pager"])])
def test_forged_notification_actor_does_not_suppress_triggers(by, targets):
    world = World(on_failure="pager")
    world.created = world.do(c.TriggerJob(tenant="t", name="j", actor=BY_HOOK, reason="test"), by)
    world.fail(retryable=False)
    assert [each.target for each in world.machine.notifications.values()] == targets


def test_delivery_marks_abandoned_notifications_of_its_target():
    world = World(level=7, on_failure="https://hooks.test/pager", on_recovery="https://hooks.test/pager")
    world.trigger()
    world.fail(retryable=False)
    notifications = world.machine.notifications
    (failed,) = notifications
    world.do(c.RecordMessage(sent=((failed, 0, 1),), trouble="410", gone=True))
    world.trigger()
    world.complete()
    assert not notifications[failed].target_recovered
    world.do(c.RecordMessage(sent=((max(notifications), 0, 1),)))
    assert notifications[failed].target_recovered


def test_schedule_behind_a_wrong_clock_notifies():
    world = World(level=8, on_missed="https://hooks.test/pager")
    job = world.machine.job("t", "j")
    at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": job.settled_ms}
    world.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", next_due_ms=0, ahead=True, **at),)))
    assert [each.target for each in world.machine.notifications.values()] == ["https://hooks.test/pager"]


def test_full_outbox_counts_its_lost_notification():
    world = World(level=8, on_failure="https://hooks.test/pager", on_recovery="https://hooks.test/chat")
    world.do(c.SetQuotas(tenant="t", most=(("notifications", 1),), actor="ann", reason="test"))
    world.trigger()
    world.fail(retryable=False)
    world.trigger()
    world.complete()
    assert [(row.tenant, row.count) for row in world.machine._context.part(Notifications).drops.values()] == [("t", 1)]
