"""Each pattern for Tenure's own English meets the text of its real writer, or that of a release."""

import re
from unittest.mock import Mock

import pytest
from tenure._api.jobs.calls import TRIGGER_REASON
from tenure._base import errors
from tenure._durable import effects
from tenure._jobs.slot_warning import WAITS_FOR_SLOT
from tenure._session.records.older_formats import mark_interrupted
from tenure.v1 import election_pb2, job_pb2, story_pb2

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
from sidecar.services.diagnoses.explain import Explainer
from sidecar.services.translate import job_specs
from sidecar.text import clauses
from sidecar.text.frozen import api, older_sidecars, stored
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
    assert older_sidecars.is_capped_by_unconfirmed(job_pb2.Occurrence(error=text))
    assert not older_sidecars.is_capped_by_unconfirmed(job_pb2.Occurrence(error=text, capped_by_unconfirmed=False))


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
    assert stored.unwrap_doubt(mark_interrupted("TimeoutError")) == "TimeoutError"


def test_clients_store_the_released_words():
    source = ROOT / "clients/typescript/src"
    assert TRIGGER_REASON == stored.DEFAULT_TRIGGER_REASON == "triggered by a program"
    assert all(each in (source / "jobs/client/calls.ts").read_text() for each in ('"triggered"', "} by a program`"))
    assert '"because the run waits for an approval"' in (source / "session/records/evidence.ts").read_text()
    assert "AwaitingApproval" in errors.format_error(errors.AwaitingApproval())


# ---- read by other releases ------------------------------------------------------------------------------------------


def test_peers_exchange_the_released_words():
    assert (api.DRAINING, TRANSFER_TIMED_OUT) == ("draining", "has not taken over in time")


def test_wait_for_a_slot_has_the_words_that_released_clients_seek():
    world = History(LEVEL, overlap=Overlap.ALLOW, concurrent_max=2)
    explainer = Explainer(Mock(proposer=Mock(machine=world.machine, cluster_now_ms=lambda: world.now_ms)))
    for waits in (False, True):
        world.trigger()
        about = (world.machine.job("t", "j"), world.row)
        assert (
            explainer.waits_for_slot(*about) == (WAITS_FOR_SLOT in explainer.explain_occurrence(*about).full) == waits
        )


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


# ---- the sentences of release 0.6.0 ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("released", "brief"),
    [
        ("failed: its attempts are used up; the last attempt ended with 'a; b'", "its attempts are used up"),
        ("held for review: an effect is in doubt; it waits until every doubt is settled", ""),
        ("it waits for the budget: there is no budget b", "there is no budget b"),
        (
            (
                "bot deferred it with an error; no session serves the job; 0 of 3 attempts are used up, 1 deferred "
                "(not counted); it stays queued, and is held for review if it has not started in 6 d 23 h"
            ),
            "bot deferred it; no session serves the job",
        ),
    ],
)
def test_released_explanation_is_shortened_only_without_the_field(released, brief):
    response = job_pb2.ExplainOccurrenceResponse(explanation=released)
    assert older_sidecars.brief_explanation(response) == brief
    response.brief_explanation = ""
    assert older_sidecars.brief_explanation(response) == ""


@pytest.mark.parametrize("event", ["Triggered by ann: fix", "Settled: mail happened"])
def test_released_story_gets_its_brief_forms(event):
    retry = "Fix the cause, then retry. Finished steps and effects are not repeated."
    events = ("Due by its schedule", "Checkpoint saved", "Triggered by ann: triggered by a program", event)
    notes = ["cause", "detail", "hint", "Warning: the new call may have run"]
    story = story_pb2.Story(
        advice=f"{retry} A retry reuses what the step draft returned. If that was wrong, retry from that step.",
        periods=[{"kind": "PERIOD_KIND_EVENT", "text": each} for each in events],
        questions=[{"notes": notes, "actions": [{"label": "New work"}, {"label": "New path"}]}],
    )
    lost = story.periods.add(kind="PERIOD_KIND_ATTEMPT", text="Its replica was lost")
    failed = story.periods.add(kind="PERIOD_KIND_ATTEMPT", text="Failed: its attempts are used up")
    (question,) = older_sidecars.add_brief_forms(story).questions
    assert (story.brief_advice, failed.brief_text) == (retry, "Failed") and lost.replica_left > failed.replica_left
    assert [each.routine for each in story.periods] == [True] * 3 + [False] * 3
    assert question.brief_notes == [each for each in notes if each != "hint" or event.startswith("Settled")]
    assert [each.brief_text for each in question.actions] == ["New work, so run it too", ""]


def test_released_problems_are_shortened():
    cause = "it has no leader and no standby: the lease was never granted"
    unused = election_pb2.Election(explanation=f"{cause}; if it is no longer needed, run `tenure lease retire a`")
    assert older_sidecars.election_cause(unused) == cause
    assert older_sidecars.brief_election_cause(unused) == cause.replace("it has", "there is")
    failing = election_pb2.Election(explanation="bot (session s1-ab), failed; another term has lasted 1.0 s so far")
    assert older_sidecars.brief_election_cause(failing) == "bot, failed"
    sick = election_pb2.SickReplica(explanation="bot on vm (session s1-ab) is stuck", replica={"pid": 7})
    assert older_sidecars.brief_sickness(sick) == "bot on vm (pid 7) is stuck"


def test_released_facts_are_read_only_without_their_fields():
    gap = "02:30 is in the gap, moved to 03:00"
    assert older_sidecars.is_moved_from_gap(job_pb2.DueTime(clock_change=gap))
    assert not older_sidecars.is_moved_from_gap(job_pb2.DueTime(clock_change=gap, moved_from_gap=False))
    warnings = ("a certificate expires", "a write to the disk of n2 takes 500 ms", "the clock of n2 differs by 2000 ms")
    assert older_sidecars.list_host_warnings(warnings, None) == warnings[1:]
    assert older_sidecars.list_host_warnings(warnings, 2) == warnings[2:]
