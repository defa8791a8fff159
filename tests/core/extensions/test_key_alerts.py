"""Notifications about keys in doubt outside jobs."""

import json

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.notifications.key_alerts import REPEAT_MS
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.kernel.levels import LEVEL
from sidecar.duties.formats import alertmanager, discord, generic, pagerduty, slack, teams
from tests.core.extensions.test_election_alerts import BAD, GOOD, PAGER, SENDER
from tests.core.job_world import WHO, World


def notifying(on_failure=BAD, level=LEVEL):
    world = World(level=level)
    world.do(c.SetWebhooks(tenant="", hooks=WebhookTargets(on_failure, "", GOOD), **WHO))
    return world


def begin(world, key):
    about = {"tenant": "t", "key": key, "session": world.session}
    return about | {"attempt": world.do(c.BeginRecord(**about, owner_loss=c.OwnerLoss.UNKNOWN)).attempt}


def doubt(world, key):
    world.do(c.FailRecord(**begin(world, key), retryable=False, in_doubt=True, error="secret error"))


def settle(world, key, resolution=c.Resolution.RETRY):
    world.do(c.ResolveRecord(tenant="t", key=key, attempt=1, resolution=resolution, **WHO))


def sent(world):
    return [(row.target, row.what) for row in world.machine.notifications.values()]


def test_further_doubts_notify_once_an_hour():
    world = notifying()
    doubt(world, "a")
    doubt(world, "b")
    world.wait(REPEAT_MS)
    settle(world, "a")
    assert sent(world) == [(BAD, "in_doubt")]
    world.session = world.join()
    doubt(world, "c")
    settle(world, "b", c.Resolution.FORGET)
    settle(world, "c", c.Resolution.COMPLETED)
    assert sent(world) == [(BAD, "in_doubt"), (BAD, "in_doubt"), (GOOD, "recovered")]
    events = [json.loads(generic.encode_payload(row)) for row in world.machine.notifications.values()]
    assert [(each["type"], each["data"]["count"]) for each in events] == [
        ("keys.in_doubt", 1),
        ("keys.in_doubt", 2),
        ("keys.recovered", 0),
    ]


def test_lost_agent_opens_one_alert_until_all_is_settled():
    world = notifying(PAGER)
    for key in "ab":
        begin(world, key)
    world.leave()
    assert world.machine.key_alerts.count("t") == 2
    for key in "ab":
        settle(world, key)
    opened, ended = (
        pagerduty.body([row], SENDER) for row in world.machine.notifications.values() if row.target == PAGER
    )
    assert (opened["event_action"], ended["event_action"]) == ("trigger", "resolve")
    assert opened["dedup_key"] == ended["dedup_key"]
    assert "Tenant t has 2 keys in doubt" in opened["payload"]["summary"]
    assert not world.machine.open_alerts


@pytest.mark.parametrize("receiver", [alertmanager, discord, pagerduty, slack, teams])
def test_message_has_a_command_but_no_key_or_error(receiver):
    world = notifying()
    doubt(world, "secret key")
    text = json.dumps(receiver.body(list(world.machine.notifications.values()), SENDER))
    assert "1 key in doubt" in text and "tenure dedup ls --state unknown --tenant t" in text
    assert "secret" not in text


def test_effect_in_doubt_is_left_to_its_job():
    world = notifying()
    world.trigger()
    world.effect("mail", in_doubt=True, error="timed out")
    assert world.machine.key_alerts.count("t") == 0
    assert (BAD, "in_doubt") not in sent(world)


def test_level_10_counts_but_sends_nothing():
    world = notifying(level=10)
    doubt(world, "a")
    assert world.machine.key_alerts.count("t") == 1
    settle(world, "a")
    assert not sent(world)
