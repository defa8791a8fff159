"""The notifications that the core queues for jobs."""

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.notifications.webhooks import BY_HOOK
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
