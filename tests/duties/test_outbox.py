"""Order and grouping, as receivers see them. The state machine and the leader's task run in virtual time."""

import json
import re

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.tenants import NOTIFICATIONS_KIND
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.extensions.notifications.notifications import FAILED, NEEDS_APPROVAL, Notification
from sidecar.core.jobs.specification import ApprovalPolicy
from sidecar.core.kernel.costs import Unit
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED
from sidecar.duties.http_client import Response
from sidecar.duties.outbox import Outbox
from sidecar.duties.webhook_responses import Attempt, interpret
from sidecar.services.translate.webhooks import describe_failure, list_undelivered
from tests.core.job_world import WHO
from tests.support.notifying import Notifying
from tests.support.receivers import ROUTING_KEY, PagerDuty, read_slack

URL = "https://hooks.test/a"
OTHER = "https://other.test/b"
CHAT = "https://chat.test/hook#format=slack"
PAGER = f"https://pager.test/#format=pagerduty&routing_key={ROUTING_KEY}"
DOWN, REJECTED = (interpret(Response(status=status, headers={}, body=b""), 0) for status in (503, 400))


def events(messages):
    return [f"{each['data']['job']} {each['type'][4:]}" for each in (json.loads(one.body) for one in messages)]


def chat(world):
    return [read_slack(each.body)[0] for each in world.delivered if each.url == CHAT]


def pager(world):
    receiver = PagerDuty()
    for each in world.delivered:
        if each.url == PAGER:
            receiver.receive(each.body)
    return receiver


def jobs(world, count, **hooks):
    names = [f"j{number}" for number in range(count)]
    for name in names:
        world.define(name, **hooks)
    return names


def end_all(world, names, error=""):
    """Run twenty jobs a second."""
    for number, name in enumerate(names, 1):
        world.end(name, error)
        if number % 5 == 0:
            world.run(0.25)


@pytest.mark.parametrize("on_recovery", [URL, OTHER])
def test_recovery_is_ordered_after_failure_per_job(on_recovery):
    world = Notifying(on_failure=URL, on_recovery=on_recovery)
    world.define("k", on_failure=URL)
    world.answer = lambda message: DOWN if events([message]) == ["j failed"] else Attempt()
    world.end(error="no")
    world.end()
    world.end("k", "no")
    world.run(10)
    world.change_leader()
    world.run(1)
    world.answer = lambda message: Attempt()
    world.run(20)
    assert events(world.delivered) == ["k failed", "j failed", "j recovered"]


def test_retry_after_delays_the_whole_target():
    world = Notifying(on_failure=URL, on_recovery=URL)
    world.define("k", on_failure=URL)
    world.answer = lambda message: Attempt("the answer was 429", retry_after_ms=20_000)
    world.end(error="no")
    world.run(1)
    world.answer = lambda message: Attempt()
    world.end()
    world.end("k", "no")
    world.change_leader()
    world.run(19)
    assert len(world.tried) == 1
    world.run(2)
    assert events(world.delivered) == ["j failed", "j recovered", "k failed"]


def test_a_message_is_not_tried_again_after_a_410_and_stays_visible():
    world = Notifying(on_failure=URL, on_recovery=OTHER)
    world.answer = lambda message: Attempt("the answer was 410", gone=True) if message.url == URL else Attempt()
    world.end(error="no")
    world.end()
    world.run(1)
    world.change_leader()
    world.run(600, 5_000)
    assert events(world.tried) == ["j failed", "j recovered"]
    (listed,) = map(describe_failure, list_undelivered(world.machine, "t", "j"))
    assert "410" in listed and "will not be retried" in listed


@pytest.mark.parametrize(("on_recovery", "answer"), [(URL, REJECTED), (OTHER, DOWN)])
def test_undeliverable_message_is_skipped_after_timeout(on_recovery, answer):
    world = Notifying(on_failure=URL, on_recovery=on_recovery)
    world.answer = lambda message: answer if events([message]) == ["j failed"] else Attempt()
    world.end(error="no")
    world.end()
    world.run(295, 1_000)
    assert not world.delivered
    world.run(10, 1_000)
    assert events(world.delivered) == ["j recovered"]
    world.answer = lambda message: Attempt()
    world.run(7_200, 60_000)
    assert events(world.delivered) == ["j recovered"] and len(list_undelivered(world.machine, "t", "j")) == 1


@pytest.mark.gate
@pytest.mark.parametrize("answer", [DOWN, REJECTED])
def test_receiver_gets_everything_in_order_after_outage(answer):
    world = Notifying(on_failure=URL, on_recovery=URL)
    world.answer = lambda message: answer
    for error in ("no", "") * 3:
        world.end(error=error)
        world.run(600, 1_000)
    world.answer = lambda message: Attempt()
    world.run(3_600, 10_000)
    assert events(world.delivered) == ["j failed", "j recovered"] * 3


@pytest.mark.gate
def test_mass_failure_and_recovery_produce_few_chat_messages():
    world = Notifying()
    names = jobs(world, 200, on_failure=CHAT, on_recovery=CHAT)
    world.end("j0", "no")
    world.run(1.25)
    assert len(chat(world)) == 1
    for _ in range(6):  # more failures than the outbox holds
        end_all(world, names, "no")
        world.run(50, 2_000)
    assert len(chat(world)) <= 4 and set(re.findall(r"t/(j\d+)", " ".join(chat(world)))) == set(names)
    assert sum(row.times for row in world.machine.notifications.values()) >= 1_000
    world.delivered.clear()
    end_all(world, names)
    world.run(60, 1_000)
    assert len(chat(world)) <= 4 and not world.machine.notifications
    assert set(re.findall(r"t/(j\d+)", " ".join(chat(world)))) == set(names)


@pytest.mark.gate
def test_failure_of_200_jobs_opens_only_four_alerts_and_resolves_them():
    world = Notifying()
    names = jobs(world, 200, on_failure=PAGER)
    for _ in range(2):
        end_all(world, names, "no")
        world.run(50, 2_000)
    assert len(pager(world).pages) == 4 and len(world.delivered) <= 8
    assert pager(world).pages[3].startswith("Many jobs of tenant t need attention")
    world.change_leader()
    end_all(world, [name for name in names if name != "j100"])
    world.run(60, 2_000)
    assert [event["payload"]["source"] for event in pager(world).open.values()] == ["tenure"]
    world.end("j100")
    world.run(60, 2_000)
    assert len(pager(world).pages) == 4 and not pager(world).open
    assert not world.machine.notifications and not world.machine.open_alerts


def test_failure_long_after_mass_outage_opens_its_own_alert():
    world = Notifying(on_failure=PAGER)
    end_all(world, jobs(world, 5, on_failure=PAGER), "no")
    world.run(601, 1_000)
    world.end(error="no")
    world.run(1)
    assert pager(world).pages[4].startswith("Job t/j failed")


def test_leader_death_before_recording_delivery_loses_nothing():
    world = Notifying()
    names = jobs(world, 10, on_failure=CHAT)
    world.answer = lambda message: None
    end_all(world, names[:5], "no")
    world.run(2)
    end_all(world, names[5:], "no")
    assert len(world.unanswered) == 1
    world.answer = lambda message: Attempt()
    world.change_leader()
    world.run(2)
    assert [text[:14] for text in chat(world)] == ["10 jobs failed"] and not world.machine.notifications


def test_an_alert_that_a_dead_leader_has_opened_is_resolved_by_the_next():
    world = Notifying()
    names = jobs(world, 10, on_failure=PAGER)
    world.answer = lambda message: None if b"Many jobs" in message.body else Attempt()
    end_all(world, names, "no")
    world.run(2)
    world.delivered.append(world.tried[-1])
    world.answer = lambda message: Attempt()
    end_all(world, names)
    world.change_leader()
    world.run(5)
    assert len(pager(world).pages) == 4 and not pager(world).open


def test_repeats_are_counted_while_message_is_in_flight():
    world = Notifying(on_failure=CHAT)
    world.answer = lambda message: None
    world.end(error="first")
    world.run(2)
    world.end(error="second")
    world.answer = lambda message: Attempt()
    world.unanswered.pop()(Attempt())
    world.end(error="ThirdError")
    world.run(1_790, 10_000)
    assert not world.delivered
    world.run(20, 10_000)
    (text,) = chat(world)
    assert text.startswith("Job t/j failed (2 times)") and "ThirdError" in text


def test_failure_after_recovery_is_counted_separately():
    world = Notifying(on_failure=CHAT, on_recovery=CHAT)
    for error in ("no", "no", "", "no"):
        world.end(error=error)
        world.change_leader()
    world.run(2)
    assert chat(world)[0].startswith("Job t/j failed (2 times), then recovered, then failed")


@pytest.mark.parametrize("how", ["recovered", "on_recovery", "deleted", "target removed", "outbox full"])
def test_an_alert_is_resolved_once(how):
    world = Notifying(on_failure=PAGER, on_recovery=PAGER if how == "on_recovery" else "")
    world.end(error="no")
    world.run(1)
    assert len(pager(world).open) == 1
    if how == "target removed":
        world.define()
    world.delete() if how == "deleted" else world.end()
    if how == "outbox full":
        world.do(c.SetQuotas(tenant="t", most=((NOTIFICATIONS_KIND, 2),), **WHO))
        for name in jobs(world, 3, on_failure=URL):
            world.end(name, "no")
    world.run(1)
    assert not pager(world).open and sum(each.url == PAGER for each in world.delivered) == 2


def test_an_alert_from_before_the_upgrade_is_resolved_by_on_recovery():
    world = Notifying(2, on_failure=PAGER, on_recovery=PAGER)
    world.end(error="no")
    world.run(1)
    world.upgrade(OLDEST_SERVED)
    world.end()
    world.run(1)
    assert len(pager(world).pages) == 1 and not pager(world).open


def test_budget_alerts_open_at_80_and_100_percent_and_both_resolve():
    world = Notifying(on_failure=URL, estimated_tokens=1)
    spec = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.MONTH, 5),), all_jobs=True, notify=PAGER)
    world.do(c.SetBudget(tenant="t", name="llm", spec=spec, actor="ann"))
    for _ in range(5):
        world.end()
    world.run(1)
    assert [event["payload"]["severity"] for event in pager(world).open.values()] == ["warning", "error"]
    world.do(c.SetBudget(tenant="t", name="llm", spec=None, actor="ann"))
    world.run(1)
    assert not pager(world).open and len(world.delivered) == 4


def test_approval_requests_are_separate_and_pager_gets_no_link():
    world = Notifying(approval=ApprovalPolicy(notify=PAGER))
    for name in ("j", *jobs(world, 2, approval=ApprovalPolicy(notify=CHAT))):
        world.do(c.TrustApprovalTarget(tenant="t", name=name, notify=PAGER if name == "j" else CHAT, **WHO))
        world.do(c.TriggerJob(tenant="t", name=name, **WHO))
    world.run(2)
    links = {read_slack(each.body)[1][0] for each in world.delivered if each.url == CHAT}
    assert len(links) == 2 and all(link.startswith("https://tenure.test/approve.html#") for link in links)
    assert "needs approval" in pager(world).pages[0] and "approve.html" not in str(pager(world).open)
    world.run(86_460, 3_600_000)
    world.do(c.Tick())
    world.run(1)
    assert not pager(world).open


def test_failure_overtakes_only_other_jobs_requests():
    def plan(*rows):
        shared = {
            "target": CHAT,
            "tenant": "t",
            "owner": "",
            "runbook_url": "",
            "wall_ms": 0,
            "since_ms": 0,
            "due_ms": 0,
        }
        outbox = {
            number: Notification(number=number, job=job, what=what, approval=f"a{number}" * (what != FAILED), **shared)
            for number, (job, what) in enumerate(rows)
        }
        return [[row.number for row in each.rows] for each in Outbox().plan(outbox, 10_000, 60_000)[CHAT]]

    ask, fail, other = ("j", NEEDS_APPROVAL), ("j", FAILED), ("k", FAILED)
    assert plan(ask, ask, other) == [[2], [0], [1]]
    assert plan(ask, fail, ask) == [[0], [1], [2]]
    assert plan(fail, ask, fail, other) == [[0, 3], [1]]
    assert plan(*[("k", NEEDS_APPROVAL)] * 600, ask, fail, ("m", FAILED))[0] == [602]


@pytest.mark.gate
def test_a_backlog_is_not_read_again_for_each_message(monkeypatch):
    world = Notifying(on_failure=URL)
    for _ in range(300):
        world.end(error="no")
        world.now_ms += 10
    plan = Outbox.plan
    sizes = []
    monkeypatch.setattr(Outbox, "plan", lambda self, rows, *rest: sizes.append(len(rows)) or plan(self, rows, *rest))
    world.answer = lambda message: None
    world.run(0.25)
    while world.unanswered:
        world.unanswered.pop()(Attempt())
        world.run(0.01, 10)
    assert len(world.tried) == 300 and sum(sizes) < 300 * 300 / 5


def give_up(world, created):
    where = {"tenant": "t", "job": "j", "due_ms": created.due_ms, "sequence": created.sequence, "attempt": 1}
    world.do(c.ResolveOccurrence(**where, resolution=c.OccurrenceResolution.FAILED, **WHO))


def pages_and_open(world):
    world.run(5)
    return len(pager(world).pages), len(pager(world).open)


def test_giving_up_all_failures_ends_their_alert_without_a_recovery():
    world = Notifying(LEVEL, on_failure=PAGER, on_recovery=URL)
    first, second = (world.end(error="no") for _ in range(2))
    assert pages_and_open(world) == (1, 1)
    give_up(world, first)
    assert pages_and_open(world) == (1, 1)
    give_up(world, second)
    world.change_leader()
    assert pages_and_open(world) == (1, 0) and all(each.url == PAGER for each in world.delivered)
    world.end(error="no")
    assert pages_and_open(world) == (2, 1)


def test_hold_alert_outlasts_successes_and_hides_no_failure():
    world = Notifying(OLDEST_SERVED, on_failure=PAGER, on_recovery=URL)
    holds = [world.end(error="no", hold=True) for _ in range(2)]
    for pages in (2, 3):
        world.end(error="no")
        assert pages_and_open(world) == (pages, 2)
        world.end()
        assert pages_and_open(world) == (pages, 1)
    world.change_leader()
    give_up(world, holds[0])
    assert pages_and_open(world) == (3, 1) and {each.url for each in world.delivered} == {PAGER}
    give_up(world, holds[1])
    assert pages_and_open(world) == (3, 0)
    assert events(each for each in world.delivered if each.url == URL) == ["j recovered"]


def test_settled_hold_resolves_at_once_and_next_one_pages():
    world = Notifying(OLDEST_SERVED, on_failure=PAGER)
    world.created = world.end(error="no", hold=True)
    assert pages_and_open(world) == (1, 1) and "held for review" in pager(world).pages[0]
    world.settle("send")
    assert pages_and_open(world) == (1, 0)
    world.session = world.join(follows_paths=True)
    world.effect("send", in_doubt=True)
    world.fail()
    assert pages_and_open(world) == (2, 1)


def test_settling_holds_is_no_recovery_from_a_failure():
    world = Notifying(OLDEST_SERVED, on_failure=URL, on_recovery=URL)
    held = world.end(error="no", hold=True)
    world.end(error="no")
    give_up(world, held)
    world.run(5)
    assert events(world.delivered) == ["j failed", "j failed"]
    world.end()
    world.run(5)
    assert events(world.delivered)[2:] == ["j recovered"]


@pytest.mark.parametrize("change", ["upgrade", "deletion"])
def test_hold_alert_survives_until_it_is_settled(change):
    world = Notifying(4 if change == "upgrade" else OLDEST_SERVED, on_failure=PAGER)
    held = world.end(error="no", hold=True)
    if change == "upgrade":
        world.upgrade(OLDEST_SERVED)
        world.end()
    else:
        world.delete()
    assert pages_and_open(world) == (1, 1)
    give_up(world, held)
    assert pages_and_open(world) == (1, 0)
