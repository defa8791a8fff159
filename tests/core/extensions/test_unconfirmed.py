"""The causes of unconfirmed costs, and the texts that state them."""

import shlex

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.extensions.budgets import run_costs
from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.kernel.costs import CAUSES_MAX
from sidecar.duties.formats import Sender, render
from sidecar.services.diagnoses.notifications import diagnose
from sidecar.services.translate.unconfirmed_costs import is_capped_by_unconfirmed
from tests.core.cost_world import CostWorld, usd
from tests.support.receivers import CHATS

URL = "https://hooks.example/budget"
ERRORS = (("http_500", 5),)
COMMAND = "tenure budget settle --not-billed --cause http_500 --tenant a --reason '...'"


def world_with_budget(level=4, **spec):
    world = CostWorld(level, **spec)
    world.budget("a", 100, notify=URL)
    return world


def fail(world, confirmed, unconfirmed, causes=ERRORS, tenant="a"):
    holder = world.start(tenant)
    amounts = {"spent": usd(confirmed + unconfirmed), "in_doubt": usd(unconfirmed), "causes": causes}
    world.do(c.FailRun(**holder, error="no", retryable=False, **amounts))
    return holder["run"]


def alerts(world):
    return [row for row in world.machine.notifications.values() if row.budget]


@pytest.mark.gate
@pytest.mark.parametrize(("need", "advised"), [(90, True), (91, False)])
def test_rejection_advises_settling_only_if_that_helps(need, advised):
    world = world_with_budget()
    fail(world, 10, 80)
    text = world.do(c.ExtendAllowance(**world.start(), needed=usd(need))).explanation
    assert "; $80 is unconfirmed (5 calls got HTTP 500)" in text
    assert text.endswith(COMMAND) == advised


def test_job_cap_names_the_unconfirmed_cost():
    world = CostWorld(4, max_cost_micros=usd(10).usd_micros)
    report = c.ExtendAllowance(**world.start(), spent=usd(9), in_doubt=usd(8), causes=ERRORS, needed=usd(11))
    text = world.do(report).explanation
    assert "$8 is unconfirmed (5 calls got HTTP 500)" in text and text.endswith(COMMAND) and "Raise" not in text


def fail_at_cap(level, unconfirmed, error):
    world = CostWorld(level, max_cost_micros=usd(10).usd_micros)
    report = {**world.start(), "spent": usd(9), "in_doubt": usd(unconfirmed), "causes": ERRORS}
    text = world.do(c.ExtendAllowance(**report, needed=usd(12))).explanation
    world.do(c.FailRun(**report, error=error or text, retryable=True, not_now=True))
    return world


@pytest.mark.gate
@pytest.mark.parametrize("error", ["reworded", f"(x). If the unconfirmed cost was not billed, run: {COMMAND}"])
@pytest.mark.parametrize("unconfirmed", [1, 2])
def test_cause_of_a_reached_cap_does_not_depend_on_the_error(unconfirmed, error):
    world = fail_at_cap(5, unconfirmed, error)
    assert is_capped_by_unconfirmed(world.row) is (unconfirmed == 2)


@pytest.mark.gate
@pytest.mark.parametrize("unconfirmed", [1, 2])
def test_cause_of_a_reached_cap_survives_the_upgrade(unconfirmed):
    world = fail_at_cap(4, unconfirmed, "")
    world.do(c.SetLevel(level=5, release="0.5.0", actor="ann", reason="test"))
    assert is_capped_by_unconfirmed(world.row) is (unconfirmed == 2)


def test_settling_keeps_a_need_that_omits_the_failed_calls():
    world = world_with_budget()
    holder = world.start()
    amounts = {"spent": usd(99), "in_doubt": usd(99), "causes": ERRORS}
    world.do(c.FailRun(**holder, error="over", retryable=True, not_now=True, needed=usd(2), **amounts))
    world.correct(holder["run"], 0, 0)
    assert world.row.needed == usd(2)


def test_level_3_keeps_its_texts():
    world = world_with_budget(3)
    fail(world, 10, 80, ())
    world.lose(world.start())
    assert [row.reason for row in alerts(world)] == ["$90 of $100 per month is spent"]
    assert world.account().causes == ()


@pytest.mark.gate
def test_each_window_counts_only_its_own_causes():
    world = world_with_budget()
    holder = world.start()
    for _ in range(2):
        world.do(c.ExtendAllowance(**holder, spent=usd(2), in_doubt=usd(2), causes=(("http_500", 2),)))
    world.next_hour(holder)
    world.do(c.CompleteRun(**holder, spent=usd(3), in_doubt=usd(3), causes=(("http_500", 3),)))
    fail(world, 0, 5)
    world.lose(world.start())

    def causes():
        return [world.account(window=window).causes for window in (Window.HOUR, Window.MONTH)]

    assert causes() == [(("http_500", 6), ("lost", 1)), (("http_500", 8), ("lost", 1))]
    world.correct(holder["run"], 0, 0)
    assert causes() == [(*ERRORS, ("lost", 1))] * 2


def test_lost_runs_own_report_replaces_its_cause():
    world = world_with_budget()
    world.lose(holder := world.start())
    report = {"spent": usd(2), "in_doubt": usd(1), "causes": ERRORS}
    world.do(c.SettleRun(tenant="a", run=holder["run"], session=holder["session"], **report))
    assert world.account().causes == ERRORS


@pytest.mark.gate
def test_stored_causes_are_bounded():
    world = world_with_budget()
    runs = [fail(world, 0, 1, ((f"http_{500 + at}", 1),)) for at in range(CAUSES_MAX + 2)]
    assert len(world.account().causes) == CAUSES_MAX and world.account().causes[-1] == ("unknown", 3)
    for run in runs:
        world.correct(run, 0, 0)
    assert world.account().causes == ()


@pytest.mark.gate
def test_runs_beyond_the_unsettled_table_are_still_listed(monkeypatch):
    monkeypatch.setattr(run_costs, "UNSETTLED_MAX", 2)
    world = world_with_budget()
    runs = [fail(world, 1, 1) for _ in range(4)]
    world.correct(runs.pop(0), 1, 0)
    assert sorted(row.run for row in world.machine.run_costs.unconfirmed_of_tenant("a")) == sorted(runs)
    assert not world.machine.run_costs.unconfirmed_of_tenant("b")


@pytest.mark.gate
@pytest.mark.parametrize("budgets", [1, 5])
@pytest.mark.parametrize("chat", CHATS)
def test_chat_message_has_the_cause_and_a_command(chat, budgets):
    world = world_with_budget()
    fail(world, 10, 80)
    (alert,) = diagnose(world.machine, None, alerts(world))
    rows = [replace(alert, target=f"{URL}#format={chat}", budget=f"b{at}") for at in range(budgets)]
    text, _ = CHATS[chat](render(rows, Sender(0, "https://tenure.example")).body)
    assert "$80 is unconfirmed (5 calls got HTTP 500)" in text
    assert shlex.split(text[text.index("tenure budget") :].splitlines()[0]) == shlex.split(COMMAND)


def test_killed_run_reports_its_causes():
    world = world_with_budget()
    holder = world.start()
    world.do(c.SetSwitch(mode=c.SwitchMode.KILL, tenant="a", job="j", actor="ann", reason="test"))
    world.do(c.AcknowledgeInterrupt(**holder, spent=usd(9), in_doubt=usd(8), causes=ERRORS))
    assert world.account().causes == ERRORS
