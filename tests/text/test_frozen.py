"""Each pattern for Tenure's own English meets the text of its real writer, or that of a release."""

import re
from unittest.mock import Mock

import pytest
from tenure._api.jobs.calls import TRIGGER_REASON
from tenure._base import errors
from tenure._durable import effects

from sidecar.consensus.ports import TRANSFER_TIMED_OUT
from sidecar.core import commands as c
from sidecar.core.extensions.budgets import run_caps
from sidecar.core.extensions.budgets.budgets import Account, Budget, Cap, Shortage, Window
from sidecar.core.extensions.notifications import budget_alerts
from sidecar.core.jobs.specification import JobSpec, Misfire, Overlap, Schedule, ScheduleKind
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.levels import LEVEL
from sidecar.files.job_files import to_file_notation
from sidecar.scheduling import schedules
from sidecar.services.calls import fields
from sidecar.services.calls.access.secret_text import conceal, mark_stored
from sidecar.services.calls.errors import ApiError
from sidecar.services.translate import job_specs
from sidecar.text import clauses
from sidecar.text.frozen import api, stored
from sidecar.text.money import round_quoted
from sidecar.text.reasons import in_words
from tests.core.jobs.test_repeats import History
from tests.support.sidecars import ROOT

USD = Unit.USD_MICROS
ODD = Cost(123_457)
BOOKED = run_caps.Booked(ODD, ODD, (("http_500", 1),))
HOURLY = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=3_600_000)

# ---- stored by the core ----------------------------------------------------------------------------------------------


def test_every_stored_amount_is_rounded():
    cap = Cap(USD, Window.HOUR, 765_432)
    account = Account(window=cap.window, start_ms=0, end_ms=1, opened=0).rebooked(run_caps.Booked(), BOOKED)
    budget = Budget(tenant="t", name="b", accounts=(account.with_overrun("t", ODD),))
    spec = Mock(max_cost_micros=234_567, max_tokens=0)
    for text in (
        Shortage(budget, cap, 612_345, ODD).text,
        budget_alerts._describe(Mock(cap=cap), 123_457),
        run_caps.describe_refusal(USD, ODD, Cost(234_567), "t", BOOKED),
        run_caps.describe_exhaustion(USD, spec, Mock(cost=ODD, lost_allowance=ODD, tenant="t"), BOOKED),
    ):
        assert re.search(r"\.\d{6}", text) and not re.search(r"\.\d{4}", round_quoted(text))


def test_advice_to_settle_is_recognized_and_removed():
    text = run_caps.describe_refusal(USD, ODD, Cost(234_567), "t", BOOKED)
    assert stored.without_advice(f"{text}; more").endswith("(1 call got HTTP 500); more")


def test_agents_texts_in_stored_reasons_are_concealed():
    paused, limited, large = History(LEVEL, pause_after_failures=1), History(LEVEL), History(LEVEL)
    paused.trigger()
    paused.do(c.FailRun(**paused.holder, error="s3cret", retryable=False))
    limited.define(limits=("model",))
    limited.do(c.HoldSharedLimit(tenant="t", name="model", for_ms=60_000, held_by="bot", reason="s3cret"))
    limited.trigger()
    large.trigger()
    large.do(c.CompleteRun(**large.holder, not_kept="s3cret"))
    switch = paused.machine.effective_switch("t", "j")
    for text in (switch.reason, str(limited.machine.waits_for(limited.row)), large.row.reason):
        assert "s3cret" in text and "s3cret" not in conceal(mark_stored(text))


def test_deferral_past_the_deadline_names_its_agent():
    world = History(LEVEL, schedule=HOURLY, starting_deadline_ms=5_000)
    world.schedule()
    world.fail(not_now=True, retry_after_ms=60_000)
    world.wait(10_000)
    assert "(deferred by " in in_words(world.row.reason)


# ---- stored by the clients -------------------------------------------------------------------------------------------


def test_doubt_loses_its_commands_and_its_code():
    effect = Mock()
    effect._state.message.tenant = "t"
    doubt = effects.Effect._explain_doubt(effect, Mock(facts={}), Mock(hold="", key="k"))
    error = errors.format_error(doubt)
    assert stored.is_about_doubt(error) and stored.without_code(error).endswith(doubt.message)
    assert "`" in error and "`" not in stored.without_command(error)
    assert stored.cut_command(error, "…").endswith("`…")
    assert stored.unwrap_doubt("interrupted (TimeoutError)") == "TimeoutError"


def test_clients_store_the_released_words():
    source = ROOT / "clients/typescript/src"
    assert TRIGGER_REASON == stored.DEFAULT_TRIGGER_REASON == "triggered by a program"
    assert '"triggered"' in (source / "jobs/client/calls.ts").read_text()
    assert "} by a program`" in (source / "base/audit.ts").read_text()
    assert '"because the run waits for an approval"' in (source / "session/records/evidence.ts").read_text()
    assert "AwaitingApproval" in errors.format_error(errors.AwaitingApproval())


# ---- read by other releases ------------------------------------------------------------------------------------------


def test_peers_exchange_the_released_words():
    assert (api.DRAINING, TRANSFER_TIMED_OUT) == ("draining", "has not taken over in time")


def test_invalid_field_is_the_subject_of_its_error():
    with pytest.raises(ApiError) as raised:
        fields.number(5, "timeout_ms", 1_000, 2_000)
    assert api.after_field(raised.value.message, "timeout_ms")
    assert "1s to 2s" in to_file_notation(raised.value.message)


@pytest.mark.parametrize(
    "wrong",
    [
        {"kind": ScheduleKind.INTERVAL, "interval_ms": 1, "anchor_ms": -1, "start_ms": -1},
        {"kind": ScheduleKind.ONCE, "at_ms": -1},
        {"kind": ScheduleKind.ONCE, "after_ms": 2**60},
    ],
)
def test_file_notation_drops_the_units_of_the_api(wrong):
    texts = [to_file_notation(f"{each.field} is 1{each.explanation}") for each in schedules.problems(Schedule(**wrong))]
    assert texts and not re.search(r"milli|\bms\b|since", " ".join(texts))


@pytest.mark.parametrize("overlap", Overlap)
def test_no_clause_of_a_schedule_contains_the_separator(overlap):
    for misfire in Misfire:
        spec = JobSpec(owner="a", runbook_url="", schedule=HOURLY, overlap=overlap, misfire=misfire, jitter_ms=1_000)
        summary, *policies = clauses.split(job_specs.text_of(spec))
        assert (summary, len(policies)) == (job_specs.brief(HOURLY), 3)
