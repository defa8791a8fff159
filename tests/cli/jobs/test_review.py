"""How the commands list steps and effects, and what they advise for occurrences that need review."""

from __future__ import annotations

import shlex
import subprocess

import pytest
from tenure.v1 import job_pb2, story_pb2

from sidecar.cli import records
from sidecar.cli.jobs import explain, review
from sidecar.cli.jobs.progress import progress_lines
from sidecar.cli.terminal.target import Target
from sidecar.story import cautions, doubts
from sidecar.story.advice import SENTENCES
from sidecar.text import display
from tests.cli.test_display import stories_of, story, told

STEP = job_pb2.PROGRESS_KIND_STEP
EFFECT = job_pb2.PROGRESS_KIND_EFFECT
DONE = job_pb2.PROGRESS_STATE_DONE
IN_DOUBT = job_pb2.PROGRESS_STATE_IN_DOUBT
UNKNOWN = job_pb2.OCCURRENCE_STATE_UNKNOWN


def progress(*entries: job_pb2.ProgressEntry) -> job_pb2.Progress:
    steps = sum(each.kind == STEP for each in entries)
    doubts = sum(each.state == IN_DOUBT for each in entries)
    return job_pb2.Progress(steps=steps, effects=len(entries) - steps, effects_in_doubt=doubts, entries=entries)


def email(to: str, state: job_pb2.ProgressState.ValueType = DONE, error: str = "") -> job_pb2.ProgressEntry:
    return job_pb2.ProgressEntry(
        kind=EFFECT, state=state, name="email", detail=to, key=f"k/{to}", record_attempt=2, duration_ms=250, error=error
    )


def held(reason: str, *entries: job_pb2.ProgressEntry) -> job_pb2.ExplainOccurrenceResponse:
    response = told(state=UNKNOWN, reason=reason, held=True, attempt=1)
    response.occurrences[0].progress.CopyFrom(progress(*entries))
    return response


def commands(text: str) -> list[list[str]]:
    return [shlex.split(line) for line in text.splitlines() if line.startswith("tenure ")]


def test_a_short_list_shows_each_entry() -> None:
    draft = job_pb2.ProgressEntry(kind=STEP, state=DONE, name="draft", detail="ann", duration_ms=1_500)
    assert progress_lines(progress(draft, email("ann", IN_DOUBT, "TimeoutError"))) == [
        "progress  1 step, 1 effect, 1 in doubt",
        "  step    done           1.5 s  draft (ann)",
        "  effect  in doubt      250 ms  email (ann): TimeoutError",
    ]


def test_a_long_list_is_summarised_but_shows_every_doubt() -> None:
    many = progress(*(email(f"c{n}", IN_DOUBT if n < 8 else DONE) for n in range(200)))
    lines = progress_lines(many)
    assert len(lines) < 20
    assert "  effect  done          48.0 s  192 x email" in lines
    assert all(f"email (c{n})" in "\n".join(lines) for n in (*range(8), 199))
    assert len(progress_lines(many, complete=True)) == 201


def test_effect_in_doubt_gets_exactly_three_resolve_commands() -> None:
    response = held("effect_in_doubt", email("ann", IN_DOUBT, "TimeoutError"), email("bob"))
    response.job.workers = 1
    text = story(response)
    start = ["tenure", "dedup", "resolve", "k/ann", "--tenant", "acme", "--attempt", "2", "--as"]
    assert commands(text) == [
        [*start, "completed", "--result", "", "--reason", "checked: it happened"],
        [*start, "retry", "--reason", "checked: it did not happen"],
        [*start, "failed", "--reason", "checked: it must not be tried again"],
    ]
    assert "continues by itself" in text and "tenure job" not in text
    doubt, done = explain.as_json(response, stories_of(response), "")["occurrences"][0]["progress"]["entries"]
    assert commands("\n".join(doubt["commands"].values())) == commands(text)
    assert "commands" not in done


def test_no_backfill_is_advised_while_sibling_occurrence_is_held() -> None:
    response = held("effect_in_doubt", email("ann", IN_DOUBT))
    response.occurrences.append(told(state=job_pb2.OCCURRENCE_STATE_FAILED, sequence=1).occurrences[0])
    assert "backfill" not in story(response)


@pytest.mark.parametrize(
    "reason",
    [
        "effects_settled: at most once", "effects_settled: killed", "at most once: deferred", "at most once: stopped",
        "key_format",
    ],
)  # fmt: skip
def test_held_occurrence_gets_retry_and_give_up_commands(reason: str) -> None:
    response = held(reason)
    response.occurrences[0].can_retry = True
    retry, give_up = commands(story(response))
    start = ["tenure", "job", "resolve", "acme/bill", "2026-03-29T07:00:00Z", "--attempt", "1", "--as"]
    assert retry[:-1] == ["tenure", "job", "retry", "acme/bill", "2026-03-29T07:00:00Z", "--reason"]
    assert give_up[:-1] == [*start, "failed", "--reason"]
    assert "Warning" not in story(response)
    response.job.spec.delivery = job_pb2.DELIVERY_AT_MOST_ONCE
    assert cautions.AT_MOST_ONCE in story(response)
    response.ClearField("job")
    assert commands(story(response)) == [give_up]


def test_resolve_command_quoted_in_run_error_is_not_shown_again() -> None:
    error = "email is in doubt: tenure dedup resolve k/a"
    response = held("effect_in_doubt", email("ann", IN_DOUBT, error))
    response.occurrences[0].error = error
    response.occurrences[0].steps.add(what="run_ended", reason=error)
    assert story(response).count("tenure dedup resolve") == 3


@pytest.mark.parametrize("advice", ["tenure dedup resolve k/a --as completed`. If not, run `...`", "tenure ded"])
def test_resolve_advice_is_stripped_from_displayed_run_error(advice: str) -> None:
    cause = "email is in doubt (ann): an earlier try timed out."
    error = f"{cause} If it happened, run `{advice}"
    response = held("effect_in_doubt", email("ann", IN_DOUBT, error))
    response.occurrences[0].error = error
    response.occurrences[0].steps.add(what="run_ended", reason=error)
    lines = [line for line in story(response).splitlines() if cause in line]
    assert len(lines) == 4 and all(line.endswith(cause) for line in lines)


def test_user_text_cannot_inject_a_command() -> None:
    forged = "x\ntenure kill --fleet"
    entry = job_pb2.ProgressEntry(kind=EFFECT, state=IN_DOUBT, name=forged, detail=forged, key=forged, error=forged)
    lines = story(held("effect_in_doubt", entry)).splitlines()
    assert [line.split()[1] for line in lines if line.startswith("tenure ")] == ["dedup"] * 3


@pytest.mark.process
@pytest.mark.parametrize("key", ["a b", "it's $HOME `id` !x *", "ü\\n", "two\nlines\t'\\ \u202e!", "x" * 512, "-x"])
def test_key_in_resolve_command_survives_shell_parsing(key: str) -> None:
    occurrence = job_pb2.Occurrence(tenant="acme")
    happened = doubts.ask(occurrence, job_pb2.ProgressEntry(key=key)).actions[0]
    command = display.foreign(review.command(happened, occurrence, ""))
    script = 'tenure() { printf "%s\\0" "$@"; }; ' + command
    words = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout.decode().split("\0")[:-1]
    assert "\n" not in command
    assert words[-2:] == ["--", key] if key.startswith("-") else words[2] == key


def test_commands_include_address_only_if_environment_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_ADDRESS", "unix:/a")
    assert Target(address="unix:/a").connection_flags == ""
    assert Target(address="unix:/b c").connection_flags == " --address 'unix:/b c'"


def test_resolve_reports_that_occurrence_has_ended() -> None:
    response = told(state=job_pb2.OCCURRENCE_STATE_CANCELLED)
    (line,) = records.continuation_lines(response.occurrences[0], response.job, "")
    assert line.endswith("has ended: cancelled.")


def retryable(**fields: object) -> job_pb2.ExplainOccurrenceResponse:
    response = told(**{"can_retry": True, **fields})
    response.job.workers = 1
    return response


def test_held_work_that_never_started_can_be_retried_or_given_up() -> None:
    text = story(retryable(state=UNKNOWN, reason="starting_deadline: no worker", held=True, may_have_started=False))
    retry, give_up = commands(text)
    assert retry[:3] == ["tenure", "job", "retry"] and give_up[5:9] == ["--attempt", "0", "--as", "failed"]
    assert "never started" in text


def test_a_restored_occurrence_is_not_called_safe_to_run() -> None:
    text = story(retryable(state=UNKNOWN, reason="restored", held=True, restored=True))
    assert "the old cluster stopped before" in text and "never started" not in text


def test_every_cause_has_words_and_an_option() -> None:
    assert set(SENTENCES) == set(story_pb2.Cause.values()[1:])
    causes = job_pb2.DoubtCause.values()[1:]
    assert all(doubts.ask_group(each, "{0}").actions for each in causes)
    assert list(map(review.format_cause, causes)) == list(records.Cause)


@pytest.mark.parametrize("cause", ["superseded", "forgotten"])
def test_hold_that_cannot_continue_offers_no_retry(cause: str) -> None:
    response = told(state=UNKNOWN, reason="holder_lost", held=True, attempt=1, no_retry_cause=cause)
    assert [each[8] for each in commands(story(response))] == ["succeeded", "failed"]


def test_backfill_of_forgotten_work_warns_and_confirms() -> None:
    text = story(told(state=job_pb2.OCCURRENCE_STATE_FAILED, no_retry_cause="forgotten"))
    assert "happen twice" in text and commands(text)[0][-1] == "--repeat-forgotten"


def test_long_range_is_backfilled_from_its_end() -> None:
    (backfill,) = commands(story(told(state=job_pb2.OCCURRENCE_STATE_MISSED, count=1_001, first_due_wall_ms=1)))
    assert backfill[4:6] == ["2026-03-29T07:00:00Z", "2026-03-29T07:00:00.001Z"]


def test_a_backfill_is_advised_only_if_a_retry_cannot_work() -> None:
    failed = {"state": job_pb2.OCCURRENCE_STATE_FAILED, "attempt": 1}
    assert [each[2] for each in commands(story(retryable(**failed)))] == ["retry"]
    gone = story(retryable(**failed, can_retry=False, why_no_retry="its checkpoint is gone"))
    assert [each[2] for each in commands(gone)] == ["backfill"] and "its checkpoint is gone" in gone


@pytest.mark.parametrize(("settled", "expected"), [("mail", "tried the effect again"), ("other", "still has 1 effect")])
def test_resolved_effect_that_is_in_doubt_again_is_reported_as_new(settled, expected):
    occurrence = job_pb2.Occurrence(tenant="acme", job="bill", held=True)
    occurrence.progress.effects_in_doubt = 1
    occurrence.progress.entries.add(key="mail", kind="PROGRESS_KIND_EFFECT", state="PROGRESS_STATE_IN_DOUBT")
    assert expected in records.continuation_lines(occurrence, job_pb2.Job(), "", settled)[0]
