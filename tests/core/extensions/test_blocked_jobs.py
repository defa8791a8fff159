"""The notifications that Tenure itself keeps a job from running."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import WhenSpent, Window
from sidecar.core.extensions.notifications.blocked_jobs import LONG_WAIT_MS
from sidecar.core.extensions.notifications.webhooks import BY_HOOK
from sidecar.core.jobs.specification import Overlap, WebhookTargets
from sidecar.core.kernel.costs import Cost
from tests.core.cost_world import HOUR_MS, CostWorld, usd
from tests.core.job_world import EPOCH_MS, WHO, World

URL = "https://hooks.example/missed"
HOOKS = {"on_missed": URL, "on_recovery": URL}


def sent(world):
    """Return each notification about a job, as its kind and the first word of its reason."""
    rows = world.machine.notifications.values()
    return [f"{row.what} {row.reason.partition(':')[0]}".strip() for row in rows if row.job]


def settle(world, tenant="t", **facts):
    """Let the job's next occurrence become due now."""
    job = world.machine.job(tenant, "j")
    now_ms = EPOCH_MS + world.now_ms
    at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": now_ms, "next_due_ms": 0}
    facts = facts or {"due": (c.Due(now_ms, False),)}
    world.do(c.SettleDue(settlements=(c.Settlement(tenant=tenant, name="j", **at, **facts),)))


@pytest.mark.gate
@pytest.mark.parametrize("policy", list(WhenSpent))
def test_exhausted_budget_sends_one_blocked_and_one_recovery_alert(policy):
    world = CostWorld(**HOOKS)
    world.budget("a", 10, when_spent=policy)
    world.spend(usd(10))
    for _ in range(3):
        settle(world, "a")
        assert world.start(trigger=False) is None
    assert sent(world) == ["held budget"]
    world.budget("a", 100)
    world.wait(10)
    settle(world, "a")
    world.do(c.CompleteRun(**world.start(trigger=False), spent=usd(1)))
    assert sent(world) == ["held budget", "recovered"]


def test_approval_request_is_sent_instead_of_blocked_notification():
    world = CostWorld(**HOOKS)
    world.budget("a", 10, when_spent=WhenSpent.ASK, notify=URL)
    world.spend(usd(10))
    assert world.start() is None
    assert [each.split()[0] for each in sent(world)] == ["needs_approval"]


@pytest.mark.gate
@pytest.mark.parametrize("level", [3, 4])
def test_blocked_notification_mentions_a_request_that_has_no_target(level):
    world = CostWorld(level, **HOOKS)
    world.budget("a", 10, when_spent=WhenSpent.ASK)
    world.spend(usd(10))
    assert world.start() is None
    (row,) = (each for each in world.machine.notifications.values() if each.job)
    assert ("'tenure approval ls --tenant=a'" in row.reason) == (level == 4)


@pytest.mark.gate
@pytest.mark.parametrize(("estimate", "expected"), [(1, []), (11, ["held budget"])])
def test_budget_about_to_reset_notifies_only_if_run_can_never_fit(estimate, expected):
    world = CostWorld(**HOOKS)
    world.budget("a", 10, Window.HOUR)
    world.job("a", estimated_cost_micros=usd(estimate).usd_micros, **HOOKS)
    world.wait(HOUR_MS - 30_000)
    if estimate == 1:
        world.spend(usd(10))
    assert world.start() is None
    assert sent(world) == expected


def test_missing_budget_notifies_default_target():
    world = World(budget="typo")
    world.do(c.SetWebhooks(tenant="", hooks=WebhookTargets(on_missed=URL), **WHO))
    world.trigger()
    (row,) = world.machine.notifications.values()
    assert (row.what, row.target, row.reason) == ("held", URL, "budget: there is no budget typo")


def test_blocked_notification_job_does_not_notify_recursively():
    world = World(budget="typo", on_missed="pager")
    world.do(c.TriggerJob(tenant="t", name="j", actor=BY_HOOK, reason="test"))
    assert sent(world) == []


def test_no_recovery_is_sent_while_budget_blocks_job():
    world = CostWorld(overlap=Overlap.ALLOW, concurrent_max=2, **HOOKS)
    world.budget("a", 10)
    holder = world.start()
    world.do(c.ExtendAllowance(**holder, spent=usd(10), needed=Cost(), wanted=Cost()))
    assert world.start() is None
    world.do(c.CompleteRun(**holder, spent=usd(10)))
    assert sent(world) == ["held budget"]


def test_each_auto_pause_notifies_and_success_recovers():
    world = World(pause_after_failures=1, **HOOKS)
    for _ in range(2):
        world.trigger()
        world.fail(retryable=False)
        world.trigger(despite_pause=True)
        world.complete()
        world.clear(world.machine.effective_switch("t", "j").switch)
    assert sent(world) == ["held paused"] * 2
    world.trigger()
    world.complete()
    assert sent(world)[2:] == ["recovered"]


@pytest.mark.gate
@pytest.mark.parametrize(("for_ms", "expected"), [(10_000, []), (LONG_WAIT_MS * 3, ["held limit"])])
@pytest.mark.parametrize("queued_first", [False, True])
def test_only_long_limit_backoff_sends_blocked_notification(for_ms, expected, queued_first):
    world = World(**HOOKS)
    world.leave()
    world.do(c.ApplyJobs(jobs=(_with_limit(world),), actor="ann"))
    if queued_first:
        world.trigger()
    world.do(c.HoldSharedLimit(tenant="t", name="model", for_ms=for_ms, held_by="bot", reason="429"))
    world.join()
    if not queued_first:
        world.trigger()
        assert sent(world) == expected
    for _ in range(2):
        world.wait(LONG_WAIT_MS + 10)
        assert sent(world) == expected


def _with_limit(world):
    spec = replace(world.machine.job("t", "j").spec, limits=("model",))
    return c.JobDefinition(tenant="t", name="j", spec=spec)


@pytest.mark.gate
@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.BUFFER_ONE, Overlap.CANCEL_RUNNING])
def test_repeated_overlap_skips_send_blocked_notification(overlap):
    world = World(overlap=overlap, **HOOKS)
    world.leave()
    for minute in range(12):
        settle(world)
        assert sent(world) == ([] if minute < 5 else ["held overlap"])
        world.wait(60_000)


@pytest.mark.gate
@pytest.mark.parametrize("cause", ["long run", "pause", "no worker"])
def test_ordinary_wait_sends_no_notification(cause):
    world = World(**HOOKS)
    if cause != "long run":
        world.leave()
    world.trigger()
    if cause == "pause":
        world.switch(c.SwitchMode.PAUSE)
    for _ in range(3):
        world.wait(LONG_WAIT_MS - 10)
        if cause != "no worker":
            settle(world)
    assert sent(world) == []


def test_uncomputable_schedule_notifies_once():
    world = World(**HOOKS)
    for _ in range(2):
        settle(world, failed=True)
    assert sent(world) == ["held schedule"]


def test_restore_does_not_resend_but_recreated_job_notifies_again():
    world = World(budget="typo", **HOOKS)
    world.trigger()
    world.restore()
    world.clear(world.machine.effective_switch("t", "j").switch, tenant="")
    world.trigger()
    assert sent(world).count("held budget") == 1
    world.delete()
    world.define(budget="typo", **HOOKS)
    world.trigger()
    assert sent(world).count("held budget") == 2


def test_no_blocked_notification_below_level_3():
    world = World(level=2, budget="typo", **HOOKS)
    world.trigger()
    world.wait(LONG_WAIT_MS + 10)
    assert sent(world) == []
